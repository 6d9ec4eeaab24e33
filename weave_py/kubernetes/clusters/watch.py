"""Watches the gateway to other clusters: its pods, and the ConfigMap that the active one writes.

A cluster without a gateway grants no right to that ConfigMap. So only the pods are watched at first, which is silent
and needs no further right, and the first of them starts the watch of the ConfigMap. That watch ends when it is
forbidden and no gateway is left. Source: docs/clusters/operating.md.
"""

import asyncio
import logging
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from random import Random
from typing import TYPE_CHECKING, NamedTuple

from weave_py.kubernetes.clusters.names import GATEWAY_NAME, NAMESPACE, OBJECT_NAME, ClusterError
from weave_py.kubernetes.node.peers import condition_of
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import ApiError
from weave_py.shared.kube_api.informer import Change, Informer
from weave_py.shared.kube_api.resource import CONFIG_MAPS, PODS, Object
from weave_py.shared.kube_api.timing import retry_delay

if TYPE_CHECKING:
    from weave_py.kubernetes.clusters.state import ClusterSetStatus


class GatewayPod(NamedTuple):
    name: str
    node: str
    addresses: tuple[str, ...]
    is_ready: bool


def trim_gateway_pod(pod: Object) -> GatewayPod | None:
    """Reduce a Pod with the gateway's label; None if it cannot be a gateway, or has ended and lost its addresses."""
    spec, status = pod.get("spec") or {}, pod.get("status") or {}
    has_ended = status.get("phase") in ("Succeeded", "Failed")
    if has_ended or spec.get("hostNetwork") or spec.get("serviceAccountName") != GATEWAY_NAME:
        return None
    addresses = tuple(entry.get("ip", "") for entry in status.get("podIPs") or ())
    is_ready = (condition_of(pod, "Ready") or {}).get("status") == "True"
    return GatewayPod(pod["metadata"]["name"], spec.get("nodeName", ""), addresses, is_ready)


class GatewayWatch:
    """Watches the gateways' pods and their ConfigMap.

    It calls `on_change` after each change, once `is_synced`. `was_joined` starts the watch of the ConfigMap even
    without a pod, since all of them may be away.
    """

    def __init__(
        self,
        on_change: Callable[[], None],
        log: logging.Logger,
        *,
        was_joined: bool = False,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
    ) -> None:
        self._on_change = on_change
        self._log = log
        self._was_joined = was_joined
        self._sleep = sleep
        self._rng = Random()
        query = {"labelSelector": f"name={GATEWAY_NAME}"}
        # The watch of the nodes already logs an outage of the API server.
        quiet = logging.Logger(log.name, logging.ERROR)
        self._pods = Informer(PODS, trim_gateway_pod, namespace=NAMESPACE, query=query, sleep=sleep, log=quiet)
        self._config_maps: Informer | None = None
        self._pods_changed = asyncio.Event()
        self._refusal = ""
        self._format_error = ""
        # Whether `pods` and `status` have been read from the cluster.
        self.is_synced = False
        # The last content of the ConfigMap that could be read; None if no gateway has written one.
        self.status: ClusterSetStatus | None = None

    @property
    def pods(self) -> list[GatewayPod]:
        return list(self._pods.objects.values())

    @property
    def shared_node(self) -> str:
        """The node of all replicas, if there are several; empty otherwise."""
        nodes = [pod.node for pod in self.pods]
        return nodes[0] if len(nodes) > len(set(nodes)) == 1 else ""

    @property
    def last_error(self) -> str:
        """Why the ConfigMap is needed and cannot be followed; empty otherwise."""
        return "" if self._config_maps is None else str(self._refusal or self._config_maps.error or self._format_error)

    @property
    def remedy(self) -> str:
        """What to do about `last_error`."""
        if self._refusal:
            return "repeat 'kubectl weave cluster invite' or 'join', which grants that right"
        if self.last_error == self._format_error:
            return f"let the gateway write it again: kubectl -n {NAMESPACE} rollout restart deployment/{GATEWAY_NAME}"
        return "check the API server and the node's connection to it: kubectl get --raw /readyz"

    async def run(self, client: KubeClient) -> None:
        """Run until cancelled; errors of the API server do not end it."""
        async with asyncio.TaskGroup() as tasks:
            tasks.create_task(self._pods.run(client, self._on_pod_changed))
            await self._pods_changed.wait()
            while True:
                if self._was_joined or self.pods:
                    await self._watch_until_left(client)
                self._config_maps, self._was_joined = None, False
                self._publish(None)
                while not self.pods:
                    self._pods_changed.clear()
                    await self._pods_changed.wait()

    def _on_pod_changed(self, change: Change) -> None:
        if self._pods.synced:
            self._pods_changed.set()
            if self.is_synced:
                self._on_change()

    async def _watch_until_left(self, client: KubeClient) -> None:
        failures = 0
        while True:
            try:
                await self._watch_config_map(client)
            except ApiError:
                if not self.pods:
                    return
            failures = failures + 1 if self._refusal else 1
            self._refusal = f"the ConfigMap {NAMESPACE}/{OBJECT_NAME} may not be read"
            # The first refusal is ordinary: the right may follow the pods by a moment.
            if failures == 2:
                self._log.warning("[clusters] %s: %s", self._refusal, self.remedy)
            await self._sleep(retry_delay(failures, self._rng))

    async def _watch_config_map(self, client: KubeClient) -> None:
        """Raises ApiError if that is forbidden."""
        informer = self._config_maps = Informer(
            CONFIG_MAPS,
            _trim_config_map,
            namespace=NAMESPACE,
            name=OBJECT_NAME,
            sleep=self._sleep,
            log=self._log,
            raises=(HTTPStatus.FORBIDDEN,),
        )

        def on_change(change: Change) -> None:
            if informer.synced:
                self._refusal = ""
                self._publish(informer.objects.get((NAMESPACE, OBJECT_NAME)))

        await informer.run(client, on_change)

    def _publish(self, config_map: Object | None) -> None:
        try:
            self.status = None if config_map is None else _read_status(config_map)
        except ClusterError as error:
            if str(error) != self._format_error:
                self._log.error("[clusters] %s; its previous content stays in force", error)
            self._format_error = str(error)
        else:
            self._format_error, self.is_synced = "", True
        if self.is_synced:
            self._on_change()


def _read_status(config_map: Object) -> ClusterSetStatus | None:
    # Imported late, since most clusters have no gateway.
    from weave_py.kubernetes.clusters.state import read_status

    return read_status(config_map)


def _trim_config_map(config_map: Object) -> Object:
    return {"data": config_map.get("data")}
