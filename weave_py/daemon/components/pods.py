"""Connects the CNI service with the router, on the unix socket that also serves the HTTP API.

Addresses come from the ring. A pod's gateway is this host's own address on the bridge, which is exposed when the first
pod needs it.
"""

import asyncio
import logging
import os
import socket
from collections.abc import Callable
from ipaddress import IPv4Address, IPv4Interface, IPv4Network
from pathlib import Path
from typing import Any

from weave_py.cni.errors import TRY_AGAIN_LATER, CniError
from weave_py.cni.interfaces import Policy
from weave_py.cni.server import CniServer
from weave_py.cni.service import CniService
from weave_py.cni.spool import DIRECTORY, Spool
from weave_py.daemon.components.anti_spoofing import SourceGuard
from weave_py.daemon.components.exposure import ExposeError, Exposure
from weave_py.host.bridge.expose import on_bridge
from weave_py.host.containers.discovery import EXPOSED
from weave_py.http.listeners import unix_listener
from weave_py.http.server import HttpServer
from weave_py.ipam.interfaces import IpamError
from weave_py.ipam.service import Ipam

# Seconds for allocating the host's own address.
_ADDRESS_LIMIT_S = 60.0


class Pods:
    """Serves `path`. `store`: where releases are stored, beside the router's state."""

    def __init__(
        self,
        path: str,
        store: str,
        bridge: str,
        ipam: Ipam | None,
        exposure: Exposure,
        log: logging.Logger,
        policy: Policy | None = None,
        find_mac_owner: Callable[[bytes], str] | None = None,
    ) -> None:
        self._path = path
        self._bridge = bridge
        self._ipam = ipam
        self._exposure = exposure
        self._log = log
        self._one = asyncio.Lock()
        spool = Spool(Path(os.path.abspath(store)).parent / DIRECTORY)
        self._guard = SourceGuard(bridge, log, find_mac_owner, lambda: exposure.families())
        self._service = CniService(
            bridge, ipam, self._gateway, spool, log, self._guard, policy, lambda: exposure.families()
        )
        self.restore_guards = self._guard.restore
        self._server: CniServer | None = None
        self._http: HttpServer | None = None
        self._following: asyncio.Task[None] | None = None

    async def start(self, http: HttpServer) -> None:
        """Guard existing pods, and listen for the plugin and the HTTP API. Raises OSError."""
        await self._guard.cover()
        loop = asyncio.get_running_loop()
        self._http = http
        listener = unix_listener(self._path)
        self._server = CniServer(listener, self._service.answer, self._hand_on, self._log)
        self._server.start()
        self._following = loop.create_task(self._service.follow())

    async def stop(self) -> None:
        """Accept no more calls, and carry out the releases that were answered."""
        if self._following is not None:
            self._following.cancel()
        if self._server is not None:
            # The socket's file stays: it tells the plugin that a router ran here and will return.
            await self._server.stop()
        await self._service.stop()
        if self._http is not None:
            await self._http.cleanup()

    def report(self) -> dict[str, Any]:
        """The report's object `CNI`: the socket, calls by verb and result, and dropped packets of pods."""
        calls: dict[str, dict[str, int]] = {}
        for (verb, outcome), count in self._service.calls.items():
            calls.setdefault(verb, {})[outcome] = count
        return {"Socket": self._path, "Calls": calls, "Guards": self._guard.report()}

    async def _hand_on(self, connection: socket.socket) -> None:
        assert self._http is not None, "set up before anybody is listened to"
        await asyncio.get_running_loop().connect_accepted_socket(self._http, connection)

    async def _gateway(self, bridge: str, network: IPv4Network) -> IPv4Address:
        """This host's address for a pod: preferably one in the pod's network. Raises CniError."""
        if bridge != self._bridge:
            found = await asyncio.to_thread(on_bridge, bridge)
            return _nearest(found, network, bridge)
        async with self._one:
            await self._follow_families()
            return _nearest(self._exposure.exposed() or (await self._expose(),), network, bridge)

    async def _follow_families(self) -> None:
        """Add the bridge's IPv6 addresses now: the first pod may start as soon as the ring determines the prefix."""
        try:
            await self._exposure.follow_families()
        except ExposeError as error:
            raise CniError(str(error)) from error

    async def _expose(self) -> IPv4Interface:
        assert self._ipam is not None, "without addresses there is no pod"
        try:
            cidrs = self._ipam.lookup(EXPOSED)
            cidr = cidrs[0] if cidrs else await self._ipam.allocate(EXPOSED, timeout=_ADDRESS_LIMIT_S)
            await self._exposure.expose(str(cidr), masquerade=True)
        except IpamError as error:
            raise CniError(f"unable to allocate IP address for bridge: {error}", TRY_AGAIN_LATER) from error
        except ExposeError as error:
            raise CniError(str(error)) from error
        return IPv4Interface(str(cidr))


def _nearest(addresses: tuple[IPv4Interface, ...], network: IPv4Network, bridge: str) -> IPv4Address:
    inside = [each.ip for each in addresses if each.ip in network]
    if not addresses:
        raise CniError(f'bridge "{bridge}" has no address to be the gateway: give it one, or set ipam.gateway')
    return inside[0] if inside else addresses[0].ip
