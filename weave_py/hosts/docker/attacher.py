"""Attaches containers that request a mesh address after they have started, without a proxy in front of the engine.

A request is served once for each start of a container. From then on the interface is the user's, as after `weave
attach`, so an address that has been detached does not return. The interface ends with its container, as
Docker's own do, even if a sidecar (`--network container:NAME`) keeps the namespace alive.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from ipaddress import ip_interface
from typing import Any

from linux.errors import HostError
from weave_py.hosts.docker.engine import Engine, ObjectNotFoundError
from weave_py.hosts.docker.errors import AddressUnavailableError
from weave_py.hosts.docker.requested_cidrs import MarkError, find_requested_addresses, is_marked
from weave_py.hosts.docker.running import RunningContainers
from weave_py.router.bridge.ports.attach import Attachment, attach, list_addresses
from weave_py.router.bridge.ports.identity import Identity, read_cookie, read_process
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.inet6 import Families, Interface
from weave_py.shared.ipam.interfaces import Cidr, IpamError
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.store.endpoint import NO_PORT, Kind, Served

_ATTACH_TIMEOUT_S = 60.0  # for an address of a container that is attached after its start
_DEFAULT = "default"
_REMEMBERED_WARNINGS = 256
_PARALLEL_ATTACHES = 64
_attach_filtered = partial(attach, filters_sources=True)


class Attacher:
    """Attaches containers to one bridge. With `attach_all`, it includes those that do not request an address."""

    def __init__(
        self,
        addresses: Ipam,
        table: EndpointTable,
        bridge: str,
        log: logging.Logger,
        *,
        attach_all: bool = False,
        connect: Callable[..., Attachment] = _attach_filtered,
        read_addresses: Callable[[str], Sequence[str]] = list_addresses,
        families: Callable[[], Families] = Families,
        list_avoided: Callable[[Subnet], tuple[Range, ...]] = lambda subnet: (),
    ) -> None:
        self._addresses = addresses
        self._table = table
        self._running = RunningContainers(table)
        self._bridge = bridge
        self._log = log
        self._attach_all = attach_all
        self._connect = connect
        self._read_addresses = read_addresses
        self._families = families
        self._list_avoided = list_avoided
        # A container can block its attach by locking its namespace, and must not exhaust the plugin's threads that way.
        self._threads = ThreadPoolExecutor(_PARALLEL_ATTACHES, "docker-attach")
        # One start causes several events, but its warning is logged only once.
        self._warn_once = lru_cache(_REMEMBERED_WARNINGS)(self._log_warning)

    async def attach_container(self, engine: Engine, container: Mapping[str, Any]) -> tuple[str, ...]:
        """Attach a running container if it requests that. Returns its mesh IP addresses.

        Raises EngineError and AddressUnavailableError, after which the caller tries again.
        """
        ident, state = str(container.get("Id") or ""), container.get("State") or {}
        pid, started_at = state.get("Pid"), str(state.get("StartedAt"))
        if not pid:
            return ()
        last = record.served if (record := self._running.find(ident)) else None
        served = last.cidrs if last and (last.pid, last.started_at) == (pid, started_at) else None
        if not (wanted := await self._find_requests(engine, container, served)):
            return ()
        try:
            cidrs = await self._serve_requests(ident, pid, wanted, is_repeated=served is not None)
        except IpamError as error:
            # Its other addresses stay leased for the next attempt, and end with the container.
            raise AddressUnavailableError(f"unable to attach container {ident[:12]}: {error}") from error
        if cidrs and served is None:
            await self._running.set_served(ident, Served(pid, started_at, tuple(map(str, cidrs))))
        return tuple(str(address.ip) for address in self._list_interface_addresses(cidrs))

    async def _find_requests(
        self, engine: Engine, container: Mapping[str, Any], served: Sequence[str] | None
    ) -> list[Subnet | Cidr]:
        """Return what a container's mark requests, or what remains of its `served` addresses. Raises EngineError."""
        pid = container["State"]["Pid"]
        warn = partial(self._warn_once, str(container.get("Id") or ""), pid)
        try:
            if served is None:
                image = await engine.inspect_image(container) if is_marked(container) else {}
                requests = find_requested_addresses(container, image, attach_all=self._attach_all, warn=warn)
            else:
                requests = await self._find_remaining_addresses(pid, served)
            return list(map(self._parse_request, requests))
        except (MarkError, IpamError, ObjectNotFoundError, HostError) as error:
            warn(f"it is not attached: {error}")
            return []

    async def _serve_requests(
        self, ident: str, pid: int, wanted: Sequence[Subnet | Cidr], *, is_repeated: bool
    ) -> list[Cidr]:
        """Lease and add the addresses, and return those that the container has got. Raises IpamError."""
        table, held, port = self._table, self._table.leases.list_leased(ident), NO_PORT
        cookie = await asyncio.get_running_loop().run_in_executor(self._threads, read_cookie, f"/proc/{pid}/ns/net")
        number = table.open_request(Kind.WEAVE_CIDR, Identity(ident, cookie, read_process(pid, table.host.proc)))
        leased: list[Cidr] = []
        try:
            cidrs = leased = [await self._allocate_address(ident, request) for request in wanted]
            if is_repeated:
                # `weave detach` may have run during the wait for the leases.
                remaining = await self._find_remaining_addresses(pid, list(map(str, leased)))
                cidrs = [cidr for cidr in leased if f"ip:{cidr}" in remaining]
            if cidrs:
                connect = partial(self._connect, str(pid), self._list_interface_addresses(cidrs), bridge=self._bridge)
                attachment = await asyncio.get_running_loop().run_in_executor(self._threads, connect)
                port = attachment.host_index
                if attachment.added:
                    self._log.info("Attached container %s: %s", ident[:12], " ".join(attachment.added))
        except (HostError, ValueError) as error:
            self._log.warning("unable to attach container %s: %s", ident[:12], error)
            cidrs = []
        finally:
            table.close_request(ident, number, port)
        if unused := {cidr.addr for cidr in leased if cidr not in cidrs and (is_repeated or cidr.addr not in held)}:
            await table.release(ident, unused)
        return cidrs

    def _list_interface_addresses(self, cidrs: Sequence[Cidr]) -> list[Interface]:
        return [address for cidr in cidrs for address in self._families().interfaces(ip_interface(str(cidr)))]

    async def _find_remaining_addresses(self, pid: int, cidrs: Sequence[str]) -> tuple[str, ...]:
        """Return a request for each address that is not detached, to renew its lease and IPv6. Raises HostError."""
        texts = await asyncio.get_running_loop().run_in_executor(self._threads, self._read_addresses, str(pid))
        families, served = self._families(), [ip_interface(cidr) for cidr in cidrs]
        # The user may have attached an address again with another prefix.
        remaining = (
            f"ip:{present}"
            for address in served
            for text in texts
            if (present := families.ring_interface(ip_interface(text), address.network.prefixlen)).ip == address.ip
        )
        return tuple(dict.fromkeys(remaining))

    def _log_warning(self, ident: str, pid: int, text: str) -> None:
        self._log.warning("Docker's container %.12s: %s", ident, text)

    def _parse_request(self, request: str) -> Subnet | Cidr:
        """Parse one request, such as `net:default`. Raises IpamError."""
        kind, _, text = request.partition(":")
        if kind == "net":
            return self._addresses.default_subnet if text == _DEFAULT else self._addresses.parse_subnet(text)
        return self._addresses.parse_cidr(text)

    async def _allocate_address(self, ident: str, request: Subnet | Cidr) -> Cidr:
        """Allocate any address of a subnet, or claim a given one. Raises IpamError."""
        if isinstance(request, Subnet):
            return await self._addresses.allocate(
                ident, request, is_container=True, avoid=self._list_avoided(request), timeout=_ATTACH_TIMEOUT_S
            )
        await self._addresses.claim(ident, request, is_container=True, timeout=_ATTACH_TIMEOUT_S)
        return request
