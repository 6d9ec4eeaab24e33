"""Finds the machines that a node routes to pods without a flag: the cluster's Nodes and API servers.

Those that run no router, such as a separate control plane, reach pods and webhooks by a route through a node.
"""

import logging
import random
import time
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from ipaddress import IPv4Address, IPv6Address, ip_address

from weave_py.kubernetes.node.peers import list_node_addresses, name_of
from weave_py.shared.kube_api.api_servers import list_api_servers
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.informer import Applied, Change, Deleted
from weave_py.shared.runtime.reconciler import Reconciler

_Addresses = frozenset[IPv4Address | IPv6Address]
# Routers may not watch EndpointSlices, so each lists those of the API servers after one to two times this value.
_LIST_INTERVAL_S = 60.0
_RETRY_S = 5.0
_SETTLE_S = 0.5


class RoutedNodes:
    """Passes the addresses to `apply`, which raises ExposeError. A part of them would cut the other machines off."""

    def __init__(self, apply: Callable[[_Addresses], Awaitable[None]], log: logging.Logger) -> None:
        self._apply = apply
        self._log = log
        self._api: KubeClient | None = None
        self._nodes: dict[str, _Addresses] = {}
        self._are_nodes_listed = False
        self._api_servers: _Addresses | None = None
        # The same as `host:port`.
        self.api_endpoints: list[str] = []
        self._next_list = 0.0
        self._applied: _Addresses | None = None
        self._reconciler = Reconciler("kube-routed-nodes", self._update, log, settle=_SETTLE_S, retry=_RETRY_S)

    async def run(self, api: KubeClient | None) -> None:
        """Run until cancelled. Without an API server, there are no such machines."""
        self._api = api
        await self._reconciler.run()

    def on_node_changed(self, change: Change) -> None:
        if isinstance(change, Applied):
            name, addresses = name_of(change.object), frozenset(map(ip_address, list_node_addresses(change.object)))
            if self._nodes.get(name) == addresses:
                return
            self._nodes[name] = addresses
        elif isinstance(change, Deleted):
            self._nodes.pop(name_of(change.object), None)
        else:
            self._are_nodes_listed = True
        self._reconciler.wake()

    async def _update(self) -> None:
        addresses: _Addresses = frozenset()
        if self._api is not None:
            if not self._are_nodes_listed:
                return
            if time.monotonic() >= self._next_list:
                await self._list_api_servers(self._api)
            self._reconciler.wake(self._next_list - time.monotonic())
            if self._api_servers is None:
                return
            addresses = self._api_servers.union(*self._nodes.values())
        if addresses != self._applied:
            await self._apply(addresses)
            self._applied = addresses

    async def _list_api_servers(self, api: KubeClient) -> None:
        """Read the API servers' addresses. While that fails, which `NodeSync` reports, the last ones stay."""
        try:
            servers = await list_api_servers(api)
        except KubeError as error:
            self._log.debug("[kube] listing the API servers: %s", error)
            if error.status not in (HTTPStatus.FORBIDDEN, HTTPStatus.NOT_FOUND):
                self._next_list = time.monotonic() + _RETRY_S * (1 + random.random())
                return
            servers = {}
        self.api_endpoints = [
            f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"
            for address, ports in servers.items()
            for port in ports
        ]
        self._api_servers = frozenset(servers)
        self._next_list = time.monotonic() + _LIST_INTERVAL_S * (1 + random.random())
