"""Keeps the cluster's settings as the chart's values declare them (docs/clusters/operating.md).

The values are planned as the options of `invite` or `join` are. What these would refuse changes nothing, and is shown
in the status.
"""

import asyncio
import base64
import contextlib
import os
from dataclasses import replace

from weave_py.kubernetes.clusters.commands.changes import plan_declaration
from weave_py.kubernetes.clusters.commands.request import StepRequest
from weave_py.kubernetes.clusters.gateway.context import ReplicaContext
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, LABEL, NAMESPACE, OBJECT_NAME, ClusterError
from weave_py.kubernetes.clusters.secret import MEMBERS_KEY, SETTINGS_KEY, encode_settings, has_settings, read_settings
from weave_py.kubernetes.clusters.state import (
    STATUS_KEY,
    ClusterSetStatus,
    ClusterStatus,
    GatewayProblem,
    State,
    encode_status,
)
from weave_py.kubernetes.node.subcommand import find_object
from weave_py.kubernetes.plugin.plugin_input import PluginInput
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import ApiError, KubeError
from weave_py.shared.kube_api.resource import CONFIG_MAPS, NODES, SECRETS, SERVICE_CIDRS, SERVICES, Object

_INTERVAL_S = 5.0
_REMEDY = "see the chart's values under 'clusters', which stand for the options"


async def create_secret(client: KubeClient) -> None:
    """Create the empty Secret for the cluster's key, unless it exists. Raises KubeError."""
    metadata = {"name": OBJECT_NAME, "labels": LABEL}
    try:
        await client.create(SECRETS, {"apiVersion": "v1", "kind": "Secret", "metadata": metadata}, NAMESPACE)
    except ApiError as error:
        if not error.conflict:
            raise


class Declaration:
    """Applies the chart's values, whose types its schema has checked."""

    def __init__(self, context: ReplicaContext, values: Object) -> None:
        self._client, self._namespace, self._log, self._pod = context
        self._name, self._token_secret = values["name"], values.get("tokenSecret")
        lists = {"--alias": "aliases", "--accept": "accept", "--address": "addresses"}
        self._options = {"--name": [self._name]} | {option: values.get(key) or [] for option, key in lists.items()}
        self._networks: list[Object] = []
        self._pending: Object = {}
        self.problem: GatewayProblem | None = None  # why the values cannot be applied

    async def follow_values(self, *, until_stored: bool = False) -> None:
        """Write each change. Returns if the cluster needs a new identity, which a running mesh cannot take."""
        while not self._pending:
            try:
                secret = await self._client.get(SECRETS, OBJECT_NAME, self._namespace)
                if until_stored and has_settings(secret):
                    # A backup or a command has supplied the identity.
                    return
                await self._apply_values(secret)
                await self._align_ports()
            except KubeError as error:
                self._log.warning("[kube] applying the chart's values: %s", error)
            await asyncio.sleep(0 if self._pending else _INTERVAL_S)

    async def store_identity(self) -> None:
        """Write the identity for which `follow_values` has returned, if it has. Raises KubeError."""
        if self._pending:
            await self._client.merge(SECRETS, OBJECT_NAME, self._pending, namespace=self._namespace)
            self._pending = {}

    async def _apply_values(self, secret: Object) -> None:
        try:
            old = read_settings(secret) if has_settings(secret) else None
            new = plan_declaration(await self._build_request(secret), lambda: self._pod.ranges, os.urandom)
        except ClusterError as error:
            self.problem = GatewayProblem("values", str(error), _REMEDY)
            if not has_settings(secret):
                local = ClusterStatus(self._name, State.JOINING, problem=self.problem)
                status = {STATUS_KEY: encode_status(ClusterSetStatus(local, gateway_pod=self._pod.name))}
                await self._client.merge(CONFIG_MAPS, OBJECT_NAME, {"data": status}, namespace=self._namespace)
            return
        self.problem, version = None, secret["metadata"]["resourceVersion"]
        patch: Object = {"metadata": {"resourceVersion": version}, "data": {SETTINGS_KEY: encode_settings(new)}}
        if old is None or new.private_key != old.private_key:
            patch["data"][MEMBERS_KEY] = None
            self._pending = patch
        elif replace(new, revision=old.revision) != old:
            await self._client.merge(SECRETS, OBJECT_NAME, patch, namespace=self._namespace)

    async def _align_ports(self) -> None:
        """Give the UDP port of the Service the numbers of its TCP port.

        Client-side apply merges ports by number, so Helm 3 changes only the first, which is TCP.
        """
        for service in await self._list_service(self._namespace, GATEWAY_NAME):
            tcp, *others = service["spec"]["ports"]
            udp = tcp | {"name": "mesh-udp", "protocol": "UDP"}
            if tcp["protocol"] == "TCP" and udp not in others:
                metadata = {"resourceVersion": service["metadata"]["resourceVersion"]}
                patch = {"metadata": metadata, "spec": {"ports": [tcp, udp]}}
                await self._client.merge(SERVICES, GATEWAY_NAME, patch, namespace=self._namespace)

    async def _build_request(self, secret: Object) -> StepRequest:
        """Collect what the plugin would send. A member needs its token no longer. Raises ClusterError and KubeError."""
        token = ""
        if self._token_secret:
            found = await find_object(self._client, SECRETS, self._token_secret, self._namespace) or {}
            token = base64.b64decode((found.get("data") or {}).get("token", "")).decode(errors="replace")
            if not token and not has_settings(secret):
                raise ClusterError(f"no Secret {self._namespace}/{self._token_secret} has the key 'token': create it")
        self._networks = self._networks or await self._list_networks()
        objects = secret | {"kind": "Secret"}, *self._networks, *await self._list_service(self._namespace, GATEWAY_NAME)
        return StepRequest("join" if token else "invite", token, self._options, PluginInput(objects, ()))

    async def _list_networks(self) -> list[Object]:
        nodes = await self._client.list_all(NODES)
        objects = [{"kind": "Node", "status": {"addresses": node["status"].get("addresses")}} for node in nodes]
        # Kubernetes has ServiceCIDRs from 1.33 on.
        with contextlib.suppress(ApiError):
            objects += [item | {"kind": "ServiceCIDR"} for item in await self._client.list_all(SERVICE_CIDRS)]
        return objects + await self._list_service("default", "kubernetes")

    async def _list_service(self, namespace: str, name: str) -> list[Object]:
        page = await self._client.list(SERVICES, namespace, query={"fieldSelector": f"metadata.name={name}"})
        return [item | {"kind": "Service"} for item in page.get("items") or ()]
