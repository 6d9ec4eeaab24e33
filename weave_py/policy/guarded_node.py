"""Gives the policies for nodes what the watched objects lack: all addresses of the nodes, and those of the API."""

import asyncio
import logging
import random
import socket
from http import HTTPStatus
from ipaddress import ip_address

from weave_py.policy import problems
from weave_py.policy.controller import Controller
from weave_py.policy.kernel import bridge
from weave_py.policy.kinds import Kind
from weave_py.policy.model.objects import MAX_OTHER_ADDRESSES, format_addresses
from weave_py.shared.kube_api.api_servers import list_api_servers
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.pod_subnet import read_control_plane_endpoint
from weave_py.shared.kube_api.resource import ENDPOINT_SLICES, NODES, OTHER_ADDRESSES
from weave_py.shared.runtime.component import Component, Tasks
from weave_py.shared.runtime.problems import Problem

_ADDRESS_INTERVAL_S = 2.0
# weave-npc may not watch EndpointSlices, so it lists the API servers after one to two times these values.
_LIST_INTERVAL_S, _RETRY_S = 30.0, 2.0
_LOOKUP_TIMEOUT_S = 3.0
# The first commit waits for this list, since it might otherwise close the port that a retry needs.
_API_SERVERS: Kind[object, object] = Kind(
    "EndpointSlice", ENDPOINT_SLICES, trim=id, parse=id, put=lambda *_: None, delete=lambda *_: None
)


class GuardedNode(Component):
    """Reads and publishes this node's addresses, and reads the API's. After a failure, the last ones stay."""

    def __init__(self, controller: Controller, client: KubeClient, log: logging.Logger) -> None:
        self._controller = controller
        self._model = controller.model
        self._client = client
        self._log = log
        self._unpublished = Problem(problems.HOST_ADDRESSES_UNPUBLISHED, log, threshold=3)
        controller.expect_kind(_API_SERVERS)

    async def start(self) -> None:
        """Raises OSError."""
        await self._read_addresses()

    def list_tasks(self) -> Tasks:
        return {"own-addresses": self._follow_addresses, "api-servers": self._follow_api_servers}

    async def _follow_addresses(self) -> None:
        await self._controller.all_listed.wait()
        while True:
            with self._unpublished.catch_errors(OSError, KubeError):
                await self._read_addresses()
                await self._publish_addresses()
            await asyncio.sleep(_ADDRESS_INTERVAL_S)

    async def _read_addresses(self) -> None:
        addresses = await asyncio.to_thread(bridge.list_host_addresses)
        if addresses != self._model.own_addresses:
            self._model.own_addresses = addresses
            self._controller.schedule_commit()

    async def _publish_addresses(self) -> None:
        """Name the addresses that the Node lacks. Other nodes must judge their pods before they masquerade them."""
        model, node = self._model, self._controller.own_node
        unlisted = model.own_addresses - model.node_addresses(model.node)
        others = sorted(one for one in unlisted if not (ip_address(one).is_link_local or model.in_pod_networks(one)))
        if node and node.other_addresses != frozenset(others := others[:MAX_OTHER_ADDRESSES]):
            annotations = {OTHER_ADDRESSES: ",".join(format_addresses(tuple(others))) or None}
            await self._client.patch(NODES, node.name, {"metadata": {"annotations": annotations}}, subresource="status")

    async def _follow_api_servers(self) -> None:
        model, is_listed = self._model, False
        while True:
            before = model.api_servers, model.api_balancers
            try:
                # The only API server removes its endpoint while it restarts.
                model.api_servers = await self._list_servers() or model.api_servers
                model.api_balancers = await self._resolve_balancer()
            except KubeError as error:
                self._log.debug("unable to list the API servers: %s", error)
            else:
                if not is_listed:
                    self._controller.mark_listed(_API_SERVERS)
                is_listed = True
            if before != (model.api_servers, model.api_balancers):
                model.policy_version += 1
                self._controller.schedule_commit()
            is_known = is_listed and model.api_servers
            await asyncio.sleep((_LIST_INTERVAL_S if is_known else _RETRY_S) * (1 + random.random()))

    async def _list_servers(self) -> frozenset[tuple[bytes, int]]:
        """Raises KubeError if a retry may succeed."""
        try:
            listed = await list_api_servers(self._client)
        except KubeError as error:
            if error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                raise
            return frozenset()
        return frozenset((address.packed, port) for address, ports in listed.items() for port in ports)

    async def _resolve_balancer(self) -> frozenset[tuple[bytes, int]]:
        """Return the addresses of kubeadm's `controlPlaneEndpoint`, which may be on the nodes. Raises KubeError."""
        if not (endpoint := await read_control_plane_endpoint(self._client)):
            return frozenset()
        try:
            async with asyncio.timeout(_LOOKUP_TIMEOUT_S):
                found = await asyncio.get_running_loop().getaddrinfo(*endpoint, type=socket.SOCK_STREAM)
        except (OSError, ValueError) as error:
            self._log.debug("unable to resolve the controlPlaneEndpoint %s: %r", endpoint[0], error)
            return self._model.api_balancers
        return frozenset((ip_address(one[4][0]).packed, endpoint[1]) for one in found)
