"""Attaches containers that request a mesh address after they have started, without a proxy in front of the engine.

A request is served once for each start of a container. From then on the interface is the user's, as after `weave
attach`, so an address that has been detached does not return. The interface ends with its container, as
Docker's own do, even if a sidecar (`--network container:NAME`) keeps the namespace alive.
"""

import asyncio
import contextlib
import json
import logging
import os
from collections.abc import Callable, Mapping, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import lru_cache, partial
from ipaddress import ip_interface
from typing import Any, NamedTuple

from linux.errors import HostError
from weave_py.bridge.ports.attach import Attachment, attach, list_addresses
from weave_py.containers.holder_lock import HolderLockError, await_holder_lock
from weave_py.docker.endpoint import KernelEndpoints
from weave_py.docker.engine import Engine, ObjectNotFoundError
from weave_py.docker.errors import AddressUnavailableError
from weave_py.docker.interfaces import FlagStore
from weave_py.docker.requested_cidrs import MarkError, find_requested_addresses, is_marked
from weave_py.docker.stored import load_rows
from weave_py.ipam.inet6 import Families
from weave_py.ipam.interfaces import Cidr, IpamError
from weave_py.ipam.ranges import Range, Subnet
from weave_py.ipam.service import Ipam
from weave_py.store.store import StoreError

_ATTACH_TIMEOUT_S = 60.0  # for an address of a container that is attached after its start
_DEFAULT = "default"
_REMEMBERED_WARNINGS = 256
_PARALLEL_ATTACHES = 64
_SERVED_KEY = "docker attachments"


class _ServedRequest(NamedTuple):
    """The addresses that a container got for one start, which its process and the engine's time identify."""

    pid: int
    started_at: str
    cidrs: Sequence[str]


def _parse_served(row: Any) -> _ServedRequest:
    pid, started_at, cidrs = row
    return _ServedRequest(int(pid), str(started_at), [str(ip_interface(cidr)) for cidr in cidrs])


class _ServedRequests:
    """The served requests in the state file, by container ID. Methods raise StoreError."""

    def __init__(self, store: FlagStore, log: logging.Logger) -> None:
        self._store = store
        self._lock = asyncio.Lock()
        self._requests = load_rows(store, _SERVED_KEY, _parse_served, log)

    def find_addresses(self, ident: str, pid: int, started_at: str) -> Sequence[str] | None:
        """Return the addresses that a container got for this start; None if it has not been attached."""
        served = self._requests.get(ident)
        return served.cidrs if served and (served.pid, served.started_at) == (pid, started_at) else None

    def list_ended(self) -> list[_ServedRequest]:
        return [served for served in self._requests.values() if not os.path.exists(f"/proc/{served.pid}")]

    def forget(self, request: _ServedRequest) -> None:
        """The state file follows with the next `add`."""
        self._requests = {ident: served for ident, served in self._requests.items() if served != request}

    async def add(self, ident: str, request: _ServedRequest) -> None:
        self._requests[ident] = request
        async with self._lock:
            await asyncio.to_thread(self._store.set_flag, _SERVED_KEY, json.dumps(self._requests))


class Attacher:
    """Attaches containers to one bridge. With `attach_all`, it includes those that do not request an address."""

    def __init__(
        self,
        addresses: Ipam,
        store: FlagStore,
        bridge: str,
        log: logging.Logger,
        *,
        attach_all: bool = False,
        connect: Callable[..., Attachment] = attach,
        read_addresses: Callable[[str], Sequence[str]] = list_addresses,
        families: Callable[[], Families] = Families,
        list_avoided: Callable[[Subnet], tuple[Range, ...]] = lambda subnet: (),
    ) -> None:
        self._addresses = addresses
        self._served = _ServedRequests(store, log)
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
        served, existing = self._served.find_addresses(ident, pid, started_at), self._addresses.owned().get(ident)
        try:
            if served is None:
                if not (wanted := await self._find_requests(engine, container, None)):
                    return ()
                await self.detach_ended_containers()
                # The wait for an address must not block the container's commands. Under the lock, the repeated
                # requests return at once.
                for request in wanted:
                    await self._allocate_address(ident, request)
            async with await_holder_lock(ident):
                if served is not None and not (wanted := await self._find_requests(engine, container, served)):
                    return ()
                return await self._serve_requests(ident, pid, started_at, wanted, had_lease=existing is not None)
        except (HolderLockError, IpamError) as error:
            # Its other addresses stay leased for the next attempt, and end with the container.
            raise AddressUnavailableError(f"unable to attach container {ident[:12]}: {error}") from error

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
        self, ident: str, pid: int, started_at: str, wanted: Sequence[Subnet | Cidr], *, had_lease: bool
    ) -> tuple[str, ...]:
        """Lease and add the addresses, under the holder's lock. Raises IpamError."""
        cidrs = [await self._allocate_address(ident, request) for request in wanted]
        try:
            families = self._families()
            addresses = [address for cidr in cidrs for address in families.interfaces(ip_interface(str(cidr)))]
            connect = partial(self._connect, str(pid), addresses, bridge=self._bridge)
            attachment = await asyncio.get_running_loop().run_in_executor(self._threads, connect)
        except (IpamError, HostError, ValueError) as error:
            self._log.warning("unable to attach container %s: %s", ident[:12], error)
            if not had_lease:
                await self._free_unused_addresses(ident, pid, cidrs)
            return ()
        if attachment.added:
            self._log.info("Attached container %s: %s", ident[:12], " ".join(attachment.added))
        if self._served.find_addresses(ident, pid, started_at) is None:
            try:
                await self._served.add(ident, _ServedRequest(pid, started_at, list(map(str, cidrs))))
            except StoreError as error:
                self._warn_once(ident, pid, f"the next router may undo its 'weave detach': {error}")
        return tuple(str(address.ip) for address in addresses)

    async def _free_unused_addresses(self, ident: str, pid: int, cidrs: Sequence[Cidr]) -> None:
        """End the leases of a failed attach, except those that `weave attach` has put to use meanwhile."""
        for cidr in cidrs:
            # Without a namespace, the container has ended.
            with contextlib.suppress(HostError):
                if await self._find_remaining_addresses(pid, [str(cidr)]):
                    continue
            with contextlib.suppress(IpamError):
                await self._addresses.free(ident, cidr.addr)

    async def detach_ended_containers(self) -> None:
        """Remove the interfaces that have outlived their containers, whose addresses will be used again."""
        for served in self._served.list_ended():
            derive = self._families().interfaces
            cidrs = {*served.cidrs, *(str(address) for cidr in served.cidrs for address in derive(ip_interface(cidr)))}
            delete = partial(KernelEndpoints(self._bridge).delete_attached, served.pid, cidrs)
            try:
                await asyncio.get_running_loop().run_in_executor(self._threads, delete)
            except HostError as error:
                self._log.warning("unable to detach a container that has ended: %s", error)
            else:
                self._served.forget(served)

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
