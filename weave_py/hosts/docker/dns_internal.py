"""Serves DNS to Docker containers on internal networks, which have no route to the DNS server.

As Docker's own resolver does, the router listens inside such a container's network namespace;
`weave_py.hosts.docker.dns_redirect` sends the queries there. No packet leaves the container, and other domains are
not forwarded, so the network stays internal. The sockets keep the namespace alive, so they are closed as soon as its
ports or its process are gone.
"""

import asyncio
import contextlib
import logging
import os
import socket
from collections.abc import Callable
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, ip_address
from typing import TYPE_CHECKING

from dns.udp import open_server_sockets
from linux import netns
from linux.errors import HostError
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.rtnetlink.events import is_interface_change
from linux.netlink.session import Notification
from linux.nft.wire import NftError
from mesh.base.notices import Notices
from weave_py.hosts.docker import dns_redirect
from weave_py.hosts.docker.engine import Engine, EngineError
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.ports.discovery import list_containers
from weave_py.router.bridge.ports.docker_port import DockerPort, derive_port_name, parse_docker_alias
from weave_py.router.bridge.ports.owners import DOCKER_PORT_PREFIX
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING

if TYPE_CHECKING:
    from dns.service import NameService

_DNS_ENGINE_TIMEOUT_S = 0.5  # Docker's API does not answer while the engine restarts its containers
_DNS_PORT = 53
_PORT_PREFIX = DOCKER_PORT_PREFIX.encode()
_ERRORS = (HostError, NftError, OSError)


@dataclass(slots=True)
class _Container:
    """A container whose networks in the mesh are all internal."""

    path: str
    inode: int
    client: IPv4Address
    errors: Notices
    close: Callable[[], None] | None = None  # set while the router listens in the container

    def exists(self) -> bool:
        try:
            return os.stat(self.path).st_ino == self.inode
        except OSError:
            return False

    def stop_listening(self) -> None:
        if self.close is not None:
            self.close()
            self.close = None


class InternalNetworks(Component):
    """Watches the ports of Docker's containers on `bridge`. `engine` is the path of the engine's socket."""

    name = "dns-internal"

    def __init__(
        self, dns: NameService, host: HostModel, bridge: str, proc: str, engine: str, log: logging.Logger
    ) -> None:
        self._dns = dns
        self._host = host
        self._bridge = bridge
        self._proc = proc
        self._engine = engine
        self._log = log
        self._server: IPv4Address | None = None
        # Whether each network is internal, by its id; and the containers, by the number of their namespace.
        self._internal: dict[str, bool] = {}
        self._containers: dict[int, _Container] = {}
        self._has_candidates = False
        self._have_ports_changed = False
        self._reconciler = Reconciler(self.name, self._reconcile_containers, log, interval=TIMING.dns_internal_check)

    async def run(self) -> None:
        """Run until cancelled. The redirect rules stay in the containers; the next router replaces them."""
        with self._host.observe(self._on_ports_changed, _is_port_change, prompt=True):
            try:
                await self._reconciler.run()
            finally:
                for container in self._containers.values():
                    container.stop_listening()

    def _on_ports_changed(self, events: list[Notification]) -> None:
        self._have_ports_changed = True
        self._reconciler.wake()

    def _find_server(self) -> IPv4Address | None:
        """Return the address that `weave dns-args` prints, if containers can use it."""
        host, port = self._dns.address or ("0.0.0.0", 0)
        address = ip_address(host)
        usable = port == _DNS_PORT and not address.is_unspecified and not address.is_loopback
        return address if usable and isinstance(address, IPv4Address) else None

    async def _reconcile_containers(self) -> None:
        previous, self._server = self._server, self._find_server()
        if not (self._have_ports_changed or self._has_candidates or previous != self._server):
            return
        self._have_ports_changed = False
        # If this pass fails, the next interval repeats it.
        self._has_candidates = True
        try:
            candidates = {} if self._server is None else await self._find_candidates()
            for number, container in list(self._containers.items()):
                if number not in candidates or previous != self._server or not container.exists():
                    del self._containers[number]
                    await self._update_container(container, previous, internal=False)
            if new := {number: port for number, port in candidates.items() if number not in self._containers}:
                self._containers |= await asyncio.to_thread(self._locate_containers, new)
        except _ERRORS as error:
            self._log.warning("unable to find the containers of internal networks: %s", error)
            return
        self._has_candidates = bool(candidates)
        # The newest container is about to start its program, so it comes first.
        for container in reversed(self._containers.values()):
            await self._update_container(container, self._server, internal=True)

    async def _find_candidates(self) -> dict[int, DockerPort]:
        """Return one port of each namespace whose ports all belong to internal networks."""
        ports = await asyncio.to_thread(_list_ports)
        networks = {port.network for namespace_ports in ports.values() for port in namespace_ports}
        self._internal = {network: self._internal[network] for network in networks & self._internal.keys()}
        if unknown := networks - self._internal.keys():
            # A network that stays unknown counts as internal, and the container's routes decide.
            with contextlib.suppress(EngineError, TimeoutError):
                async with asyncio.timeout(_DNS_ENGINE_TIMEOUT_S):
                    engine = Engine(self._engine)
                    await engine.connect()
                    for network in unknown:
                        self._internal[network] = bool((await engine.inspect_network(network)).get("Internal"))
        return {
            number: namespace_ports[0]
            for number, namespace_ports in ports.items()
            if all(self._internal.get(port.network, True) for port in namespace_ports)
        }

    def _locate_containers(self, ports: dict[int, DockerPort]) -> dict[int, _Container]:
        numbers = {derive_port_name(port.endpoint): number for number, port in ports.items()}
        located = {}
        for attached in list_containers(self._bridge, self._proc, lambda link: link.name in numbers):
            number = numbers[attached.port]
            with contextlib.suppress(OSError, ValueError):
                client = IPv4Address(ports[number].address)
                errors = Notices(self._log, logging.WARNING)
                located[number] = _Container(attached.namespace, os.stat(attached.namespace).st_ino, client, errors)
        return located

    async def _update_container(self, container: _Container, server: IPv4Address | None, *, internal: bool) -> None:
        """Listen in the container if it is `internal` and has no route to the server; otherwise stop."""
        if server is None:
            return
        try:
            if internal and not await _run_inside(container, partial(dns_redirect.has_route, server)):
                if container.close is None:
                    sockets = await _run_inside(container, partial(_open_redirected, server))
                    container.close = await self._dns.serve_isolated(*sockets, container.client)
            elif container.close is not None:
                container.stop_listening()
                await _run_inside(container, partial(dns_redirect.remove_redirect, server))
        except _ERRORS as error:
            if container.exists():
                container.errors.replace(f"unable to serve DNS to {container.client} on an internal network: {error}")


def _is_port_change(event: Notification) -> bool:
    return is_interface_change(event) and _PORT_PREFIX in event.payload


def _list_ports() -> dict[int, list[DockerPort]]:
    """Return the plugin's ports, by the number of their container's namespace."""
    ports: dict[int, list[DockerPort]] = {}
    with Rtnetlink() as host:
        for link in host.list_links():
            if link.peer_nsid is not None and (port := parse_docker_alias(link.alias)) is not None:
                ports.setdefault(link.peer_nsid, []).append(port)
    return ports


async def _run_inside[Result](container: _Container, work: Callable[[], Result]) -> Result:
    """Run `work` in the container's namespace. Raises HostError if its path now leads to another one."""

    def enter() -> Result:
        with open(container.path, "rb") as namespace:
            if os.fstat(namespace.fileno()).st_ino != container.inode:
                raise HostError("the container has ended")
            return netns.run_in_namespace(namespace.fileno(), work)

    return await asyncio.to_thread(enter)


def _open_redirected(server: IPv4Address) -> tuple[socket.socket, socket.socket]:
    """In a container: open a UDP and a TCP socket, and redirect the queries for `server` to them."""
    with contextlib.ExitStack() as opened:
        udp, tcp = map(opened.enter_context, open_server_sockets("127.0.0.1", 0))
        dns_redirect.add_redirect(server, udp.getsockname()[1])
        opened.pop_all()
    return udp, tcp
