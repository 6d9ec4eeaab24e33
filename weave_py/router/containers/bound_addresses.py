"""Shows the allocator which free addresses containers are using, according to the bindings of the mesh.

A floating address has no lease for a while after it has appeared, and after its first holder's lease has ended.
A binding outlasts a detached container by a moment. So one of this host counts only if its port has another address
with a lease: a container that has lost all its leases is on its way out, and its address can be used again at once.

Bindings end with either router, while containers keep running. So those of other hosts in our ranges are stored, and
count until their host withdraws them or leaves the ring. An address may also have appeared while this router was away,
so after a restart allocations wait for the bindings of the ring's other owners, at most for `bindings_converge`.

A stored binding also ends when its host has been reachable for 60 s without sending any.
"""

import asyncio
import logging
from collections.abc import Callable, Mapping
from ipaddress import ip_address, ip_interface
from typing import Protocol

from mesh.base.names import PeerName
from mesh.overlay.bindings import BindingTable
from weave_py.router.containers.problems import ADDRESSES_UNSTORED
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import Address
from weave_py.shared.ipam.ranges import Range
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.store import Store, StoreError


class _Bindings(Protocol):
    """The part of `weave_py.router.containers.bindings.Bindings` that is used here."""

    table: BindingTable
    ports: dict[bytes, int]
    observers: list[Callable[[bytes], None]]


class BoundAddresses(Component):
    """Connects the allocator to the bindings."""

    name = "bound-addresses"

    def __init__(
        self,
        ipam: Ipam,
        families: Callable[[], Families],
        bindings: _Bindings,
        store: Store,
        is_reachable: Callable[[PeerName], bool],
        log: logging.Logger,
    ) -> None:
        self._ipam = ipam
        self._families = families
        self._bindings = bindings
        self._store = store
        self._is_reachable = is_reachable
        self._unstored = Problem(ADDRESSES_UNSTORED, log, "floating", threshold=3)
        self._loop = asyncio.get_running_loop()
        # The other hosts that have had each address of our ranges, and the same as it is stored.
        self._floating: dict[Address, set[PeerName]] = {}
        self._stored: dict[str, list[int]] = {}
        # Since when each of them has been reachable without sending bindings.
        self._silent_since: dict[PeerName, float] = {}
        self._ranges: list[Range] = []
        self._reconciler = Reconciler(self.name, self._apply_bindings, log, interval=TIMING.container_scan)
        self._wait_timer: asyncio.TimerHandle | None = None
        ipam.is_bound = self._is_bound
        bindings.observers.append(self._on_binding_changed)

    async def load(self) -> None:
        try:
            self._stored = self._store.floating_addresses()
        except StoreError as error:
            raise StartError(str(error)) from error
        self._floating = {ip_address(text): set(map(PeerName, hosts)) for text, hosts in self._stored.items()}

    async def start(self) -> None:
        if not self._has_all_bindings():
            self._ipam.await_bindings()
            self._wait_timer = self._loop.call_later(TIMING.bindings_converge, self._end_wait)

    async def run(self) -> None:
        await self._reconciler.run()

    async def _apply_bindings(self) -> None:
        if self._wait_timer is not None and self._has_all_bindings():
            self._end_wait()
        self._update_floating()
        await self._store_floating()
        await asyncio.sleep(TIMING.binding_settle)

    async def stop(self) -> None:
        if self._wait_timer is not None:
            self._wait_timer.cancel()
        await self._store_floating()

    def _has_all_bindings(self) -> bool:
        table = self._bindings.table
        return all(owner in table.hosts for owner in self._ipam.owners - {table.ourself})

    def _end_wait(self) -> None:
        if self._wait_timer is not None:
            self._wait_timer.cancel()
        self._wait_timer = None
        self._ipam.resume_allocations()

    def _update_floating(self) -> None:
        """Add the bindings in ranges that have become ours, and forget those that no longer count."""
        table, now = self._bindings.table, self._loop.time()
        previous, self._ranges = self._ranges, self._ipam.ring.ranges_of(table.ourself)
        if self._ranges != previous:
            for host in table.hosts:
                for packed in table.full_state(host):
                    self._note_binding(packed)
        silent = {host for hosts in self._floating.values() for host in hosts if host not in table.hosts}
        self._silent_since = {host: self._silent_since.get(host, now) for host in filter(self._is_reachable, silent)}
        self._floating = {
            address: hosts
            for address in self._floating
            if self._is_ours(address) and (hosts := self._find_hosts(address))
        }

    async def _store_floating(self) -> None:
        floating: dict[str, list[int]] = {str(address): sorted(hosts) for address, hosts in self._floating.items()}
        with self._unstored.catch_errors(StoreError):
            if floating != self._stored:
                await asyncio.to_thread(self._store.set_floating_addresses, floating)
                self._stored = floating

    def _is_ours(self, address: Address) -> bool:
        ring, ourself = self._ipam.ring, self._bindings.table.ourself
        return bool(ring) and self._ipam.universe.contains(address) and ring.owner(int(address)) == ourself

    def _list_forms(self, address: Address) -> list[bytes]:
        derived = self._families().derive_ipv6(ip_interface(address))
        return [address.packed] if derived is None else [address.packed, derived.packed]

    def _find_hosts(self, address: Address) -> set[PeerName]:
        """Return the other hosts that advertise an address, or did so when we last had their bindings."""
        table, now = self._bindings.table, self._loop.time()
        unheard = {
            host
            for host in self._floating.get(address, set()) & self._ipam.owners
            if host not in table.hosts and now - self._silent_since.get(host, now) < TIMING.bindings_overdue
        }
        return unheard.union(*map(table.claims, self._list_forms(address))) - {table.ourself}

    def _is_bound(self, address: Address, requester: str | None) -> bool:
        if self._find_hosts(address):
            return True
        ports, forms = self._bindings.ports, self._list_forms(address)
        # Port 0 is the bridge, which is no container.
        return any(self._list_holders(ports, ports[packed]) - {requester} for packed in forms if ports.get(packed))

    def _list_holders(self, ports: Mapping[bytes, int], port: int) -> set[str]:
        """Return the identifiers that hold the leases of a port's addresses."""
        families = self._families()
        addresses = (families.ring_address(ip_address(packed)) for packed, index in ports.items() if index == port)
        return {holder for holder in map(self._ipam.find_holder, addresses) if holder is not None}

    def _note_binding(self, packed: bytes) -> Address:
        """Remember the other hosts that have an address, if it is in our ranges. Return it as the ring has it."""
        table, address = self._bindings.table, ip_address(packed)
        if address.version == 6:
            address = self._families().ring_address(address)
        if (hosts := set(table.claims(packed)) - {table.ourself}) and self._is_ours(address):
            self._floating.setdefault(address, set()).update(hosts)
        return address

    def _on_binding_changed(self, packed: bytes) -> None:
        address = self._note_binding(packed)
        if address in self._floating or self._wait_timer is not None:
            self._reconciler.wake()
        is_wanted = self._ipam.has_pending_allocations and not self._bindings.table.claims(packed)
        if is_wanted and self._ipam.universe.contains(address) and self._ipam.is_free(int(address)):
            # Only after the whole update does the table tell a withdrawal from the loss of a host's bindings.
            self._loop.call_soon(self._ipam.retry_pending)
