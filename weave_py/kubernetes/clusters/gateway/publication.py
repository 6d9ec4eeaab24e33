"""What the active gateway keeps up to date: its Service, its Secret's owners, and its Deployment's image."""

import asyncio
import itertools
import logging
from collections.abc import Awaitable, Callable
from functools import partial

from mesh.base.timers import Backoff
from weave_py.kubernetes.clusters.gateway.context import ReplicaContext
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, LABEL, MESH_PORT, OBJECT_NAME
from weave_py.kubernetes.clusters.networks import choose_addresses, list_serving_nodes
from weave_py.kubernetes.clusters.services.objects import MANAGED_BY, SERVICE_NAME
from weave_py.kubernetes.plugin.objects import DAEMONSET, find_container
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.informer import Applied, Change, Informer, Synced, Trim
from weave_py.shared.kube_api.resource import (
    CONFIG_MAPS,
    DAEMON_SETS,
    DEPLOYMENTS,
    ENDPOINT_SLICES,
    NODES,
    SECRETS,
    SERVICES,
    Object,
    Resource,
)
from weave_py.shared.runtime.component import Component, Tasks
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.waiting import run_until_first_ends

# The pause after a failed write, in seconds.
_WRITE_RETRY = Backoff(0.25, 10.0)
# The nodes among which addresses are chosen, and the interval at which they are listed.
_LISTED_NODES, _NODES_INTERVAL_S = 20, 60.0
_REPLICAS = {"labelSelector": f"{SERVICE_NAME}=weave-clusterset-dns"}
_SLICE_LABELS = LABEL | {SERVICE_NAME: GATEWAY_NAME, MANAGED_BY: "gateway.weave.works"}
_PORTS = [{"name": f"mesh-{protocol.lower()}", "protocol": protocol, "port": MESH_PORT} for protocol in ("TCP", "UDP")]


class Publication(Component):
    """Publishes the active gateway as the endpoint of the gateways' Service.

    The Service has no selector, since both replicas are ready, and a dead node's pods stay so for a minute.
    """

    def __init__(self, context: ReplicaContext, *, follows_image: bool) -> None:
        self._follows_image = follows_image
        self._client, self._namespace, self._log, self._pod = context

    def list_tasks(self) -> Tasks:
        tasks = {f"endpoints-ipv{version}": partial(self._publish_endpoint, version) for version in (4, 6)}
        image = {"image": self._follow_image} if self._follows_image else {}
        owners = partial(self._handle_events, SECRETS, OBJECT_NAME, lambda secret: secret["metadata"], self._disown)
        return {**tasks, **image, "secret-owner": owners}

    async def _disown(self, change: Change) -> None:
        """Remove the owner that 0.2.0 gave the Secret, with which Kubernetes would delete a restored backup."""
        owners = change.object.get("ownerReferences", []) if isinstance(change, Applied) else []
        if (kept := [one for one in owners if (one["kind"], one["name"]) != ("ClusterRole", DAEMONSET)]) != owners:
            patch = {"metadata": {"ownerReferences": kept}}
            await self._client.merge(SECRETS, OBJECT_NAME, patch, namespace=self._namespace)

    async def _publish_endpoint(self, version: int) -> None:
        endpoints = [
            {"addresses": [str(address)], "conditions": {"ready": True}, "nodeName": self._pod.node}
            for address in self._pod.addresses
            if address.version == version
        ]
        name = f"{GATEWAY_NAME}-ipv{version}"
        wanted = {"addressType": f"IPv{version}", "ports": _PORTS, "endpoints": endpoints}

        async def write_slice(change: Change | None) -> None:
            if change == Applied(endpoints):
                return
            try:
                await self._client.merge(ENDPOINT_SLICES, name, {"endpoints": endpoints}, namespace=self._namespace)
            except ApiError as error:
                if error.status != 404:
                    raise
                uid = (await self._client.get(CONFIG_MAPS, OBJECT_NAME, self._namespace))["metadata"]["uid"]
                owner = {"apiVersion": "v1", "kind": "ConfigMap", "name": OBJECT_NAME, "uid": uid}
                metadata = {"name": name, "labels": _SLICE_LABELS, "ownerReferences": [owner]}
                await self._client.create(ENDPOINT_SLICES, wanted | {"metadata": metadata}, self._namespace)

        # The first write does not wait for the list.
        await retry_write(name, partial(write_slice, None), self._log)
        await self._handle_events(ENDPOINT_SLICES, name, lambda found: found.get("endpoints") or [], write_slice)

    async def _follow_image(self) -> None:
        async def write_image(change: Change) -> None:
            if isinstance(change, Applied):
                patch = {"spec": {"template": {"spec": {"containers": [{"name": "gateway", "image": change.object}]}}}}
                await self._client.patch(DEPLOYMENTS, GATEWAY_NAME, patch, namespace=self._namespace)

        await self._handle_events(DAEMON_SETS, DAEMONSET, _read_image, write_image)

    async def _handle_events(
        self, resource: Resource, name: str, trim: Trim, write: Callable[[Change], Awaitable[None]]
    ) -> None:
        """Write after each change. A newer change ends the retries, since the older write may be refused for good."""
        writing: asyncio.Task[None] | None = None

        def on_change(change: Change) -> None:
            nonlocal writing
            if not isinstance(change, Synced):
                if writing is not None:
                    writing.cancel()
                writing = tasks.create_task(retry_write(name, partial(write, change), self._log))

        informer = Informer(resource, trim, namespace=self._namespace, name=name, log=self._log)
        async with asyncio.TaskGroup() as tasks:
            await informer.run(self._client, on_change)


async def follow_addresses(context: ReplicaContext, publish: Callable[[tuple[str, ...]], None]) -> None:
    """Publish where the gateways' Service is reached, since nodes and load balancers are replaced in time."""
    client, namespace, log, _ = context
    services = Informer(SERVICES, dict, namespace=namespace, name=GATEWAY_NAME, log=log)
    slices = Informer(ENDPOINT_SLICES, dict, namespace=namespace, query=_REPLICAS, log=log)

    async def publish_addresses() -> None:
        if slices.synced and (service := services.objects.get((namespace, GATEWAY_NAME))):
            serving = list_serving_nodes(service, slices.objects.values())
            queries = [{"fieldSelector": f"metadata.name={name}"} for name in serving] or [{}]
            pages = [await client.list(NODES, query=query, limit=_LISTED_NODES) for query in queries]
            publish(choose_addresses(service, [node for page in pages for node in page.get("items") or ()]))

    step = partial(retry_write, "listing the nodes", publish_addresses, log)
    loop = Reconciler("addresses", step, log, interval=_NODES_INTERVAL_S)
    await run_until_first_ends(loop.run(), *(one.run(client, lambda change: loop.wake()) for one in (services, slices)))


async def retry_write(subject: str, write: Callable[[], Awaitable[None]], log: logging.Logger) -> None:
    """Repeat a write until it succeeds. Only its first failure is a warning."""
    for failures in itertools.count(1):
        try:
            await write()
            return
        except KubeError as error:
            log.log(logging.WARNING if failures == 1 else logging.DEBUG, "[kube] %s: %s", subject, error)
        await asyncio.sleep(_WRITE_RETRY.delay(failures))


def _read_image(daemonset: Object) -> str | None:
    return find_container(daemonset).get("image")
