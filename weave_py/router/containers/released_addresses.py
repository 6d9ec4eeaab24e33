"""Has an address's conntrack entries deleted on every host, between the end of one owner and the start of the next.

An entry keeps its translation and its verdict, and so would pass both on. Each router therefore replicates its
*released addresses*: those that it has freed recently, and that are still free. All routers clean them up
(`weave_py.router.containers.conntrack_cleanup`), and do so again a little later, since a Service's rules outlive their
endpoint.

A pod usually gets an address that has long been free, and waits for nothing. In two cases it waits for a cleanup on all
hosts: if the release is recent, and if this router does not know the address's past, as after a crash or in the range
of a dead node. That cleanup covers the unknown addresses of its subnet, so the following pods do not wait. Other
containers wait only for this host, and only if a cleanup of their address is outstanding. A router that stops stores
which addresses are clean, since each restart would otherwise make every host read its whole table.

A router that was away finds the list when it returns. Bindings cannot serve here, since they also end with their
router or with a link, while the container's connections go on.

An address leaves the list when it is leased again or passes to another peer, when its router ends, or by age or number.
One that another peer has a binding for is never listed. A pod does not wait for a peer that missed the previous
request. Since other containers wait only for this host, its peers may keep the entries of an address that is reused
within 30 s.
Source: docs/protocol/extensions.md, "Vacancies".
"""

import asyncio
import contextlib
import itertools
import json
import logging
import time
from collections.abc import Callable, Collection
from ipaddress import IPv4Address, ip_network
from typing import Any, NamedTuple

from mesh.base.names import PeerName
from mesh.gossip.replication import Replica
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import BindingCodec
from weave_py.router.containers.conntrack_cleanup import MAX_PAUSE_S, ConntrackCleaner, collect_ranges
from weave_py.shared.ipam.inet6 import Families
from weave_py.shared.ipam.interfaces import Address, Cidr
from weave_py.shared.ipam.ranges import Range, RangeSet, Subnet
from weave_py.shared.ipam.ring import Ring
from weave_py.shared.ipam.service import Ipam
from weave_py.shared.runtime.component import Component, OpenChannel, Tasks
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.store.store import Store, StoreError

CHANNEL = "vacancies"
# A host's oldest releases are forgotten early beyond this number.
MAX_RELEASES = 256
_RELEASE_S = 600.0  # a router that returns within this time still deletes their conntrack entries
_RELEASE_CHECK_S = 60.0  # between expiries
_SECOND_CLEANUP_S = 30.0  # by then, kube-proxy has removed the endpoint
_RECENT_S = _SECOND_CLEANUP_S + 2 * MAX_PAUSE_S  # by then, all hosts have made both cleanups
# Routers of 0.4.0 send queries only to a host whose serial numbers begin with the byte 2.
_FIRST_SERIAL = 0x02 << 40
# The stored value is a JSON object. `At` is the Unix time of the stop, `Ranges` has the first and the end of each run
# of free addresses that no host has entries of, and `Peers` has the UIDs of the routers that were asked.
_STORE_KEY = "clean addresses"


class _Release(NamedTuple):
    """The serial number of a release, in the place of a binding's MAC address, and its monotonic time."""

    serial: bytes
    since: float


class ReleasedAddresses(Component):
    """The released addresses of the whole mesh, and the cleanups that they call for.

    `bindings` are those of containers.
    """

    _replica: Replica[Any]

    def __init__(
        self,
        ourself: PeerName,
        ipam: Ipam,
        families: Callable[[], Families],
        bindings: BindingTable,
        store: Store,
        log: logging.Logger,
    ) -> None:
        self._ourself = ourself
        self._bindings = bindings
        self._ipam = ipam
        self._store = store
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._table = BindingTable(ourself, self._on_release_changed)
        self._own: dict[bytes, _Release] = {}
        self._serials = itertools.count(_FIRST_SERIAL)
        self._ring: Ring | None = None
        # Our addresses that all hosts were asked to clean up after their last owner, and those that they clean up now.
        self._cleaned, self._cleaning = RangeSet(), RangeSet()
        # The UIDs of the routers that the previous router has asked, until they appear.
        self._asked: set[int] = set()
        self._released_at: dict[int, float] = {}
        # The addresses whose pods wait for a cleanup. They are leased, but still unused.
        self._waiting: set[int] = set()
        self._cleanup_lock = asyncio.Lock()
        self._cleaner = ConntrackCleaner(ourself, ipam.universe.range, families, self._select_unused, log)
        self._expiry = Reconciler("vacancies", self._expire_own, log, settle=_RELEASE_CHECK_S)
        ipam.on_commit = self._on_commit
        ipam.prepare_address = self._finish_cleanup

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._replica = Replica(CHANNEL, open_channel, BindingCodec(), self._table, self._cleaner.on_unicast)
        self._cleaner.channel = self._replica.channel
        self._replica.channel.incarnations.subscribe(CHANNEL, self)

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        self._cleaner.forget_peers(ended)
        incarnations = self._replica.channel.incarnations
        unasked = [peer for peer in appeared if incarnations.incarnation_of(peer) not in self._asked]
        self._asked.difference_update(map(incarnations.incarnation_of, appeared))
        if unasked and self._cleaned:
            self._loop.call_later(incarnations.convergence_time, self._repeat_cleanups, unasked)

    def on_heartbeat(self) -> None:
        """Releases expire by a timer of their own."""

    async def load(self) -> None:
        """Take over the previous router's record. It is deleted, since it would be outdated after a crash."""
        # Without it, the first pod only waits for a cleanup.
        with contextlib.suppress(StoreError):
            if record := json.loads(self._store.flag(_STORE_KEY) or "null"):
                await asyncio.to_thread(self._store.remove_flag, _STORE_KEY)
                # An older record may be from a backup, or from before a rollback.
                if 0 <= time.time() - record["At"] < _RELEASE_S:
                    self._cleaned, self._asked = RangeSet(map(Range._make, record["Ranges"])), set(record["Peers"])

    async def start(self) -> None:
        """List the released addresses again that the previous router may have listed."""
        free = (address for address in self._ipam.list_released() if self._ipam.is_free(int(address)))
        self._on_commit([address for address in free if int(address) not in self._cleaned][-MAX_RELEASES:])

    async def stop(self) -> None:
        recent = collect_ranges((*self._released_at, *map(int.from_bytes, self._own)))
        if self._cleaned and (clean := self._omit_leases(self._cleaned).minus(recent)):
            incarnations = self._replica.channel.incarnations
            uids = [*self._asked, *map(incarnations.incarnation_of, incarnations.peers)]
            record = json.dumps({"At": time.time(), "Ranges": list(clean), "Peers": uids})
            with contextlib.suppress(StoreError):
                await asyncio.to_thread(self._store.set_flag, _STORE_KEY, record)

    def list_tasks(self) -> Tasks:
        return {"vacancies": self._expiry.run, "conntrack-deletion": self._cleaner.reconciler.run}

    # --- new owners ---

    async def _finish_cleanup(self, address: Address) -> None:
        """Make this host's outstanding cleanup of a newly leased address now, since a later one would spare it."""
        number = int(address)
        is_outstanding = self._cleaner.is_due(number) or number not in self._cleaned
        if number not in self._released_at or not is_outstanding or self._has_moved(address):
            return
        self._waiting.add(number)
        try:
            await self._cleaner.clean_here(collect_ranges([number]))
        except OSError as error:
            self._log.warning("unable to delete the conntrack entries of the previous owner of %s: %s", address, error)
        finally:
            self._waiting.discard(number)

    async def clear_address(self, cidr: Cidr) -> None:
        """Return once no host has entries of an earlier owner of a newly leased address.

        Raises OSError only if such an owner is known, so that a host that cannot dump its table still starts pods.
        """
        address, number = cidr.addr, int(cidr.addr)
        if not self._ipam.universe.contains(address) or (self._is_clear(number) and not self._cleaner.is_due(number)):
            return
        self._waiting.add(number)
        self._cleaned.discard(Range(number, number + 1))
        try:
            async with self._cleanup_lock:
                if not self._is_clear(number):
                    first = ip_network(str(cidr), strict=False).network_address
                    await self._clean_everywhere(Subnet(first, cidr.prefix_len))
        except OSError as error:
            if address in self._ipam.list_released():
                raise
            self._log.warning(
                "unable to delete the conntrack entries of %s before its first use: %s; "
                "check that the kernel has the module nf_conntrack_netlink",
                address,
                error,
            )
        finally:
            self._waiting.discard(number)

    def _is_clear(self, number: int) -> bool:
        released_at = self._released_at.get(number)
        return number in self._cleaned and (released_at is None or time.monotonic() - released_at >= _RECENT_S)

    async def _clean_everywhere(self, subnet: Subnet) -> None:
        waiting = list(self._waiting)
        unknown = self._omit_leases(RangeSet(self._ipam.ring.ranges_of(self._ourself))).minus(self._cleaned)
        self._cleaning = RangeSet((*unknown.within(subnet.range), *collect_ranges(waiting)))
        await self._cleaner.clean_everywhere(RangeSet(self._cleaning))
        self._cleaned = RangeSet((*self._cleaned, *self._cleaning))
        for number in self._waiting.intersection(waiting):
            self._released_at.pop(number, None)

    def _repeat_cleanups(self, peers: Collection[PeerName]) -> None:
        """Ask peers that have just appeared to delete the conntrack entries of our free addresses again.

        They may have missed the request.
        """
        addresses = self._omit_leases(self._cleaned)
        for peer in peers:
            self._cleaner.schedule_at(peer, addresses)

    def _omit_leases(self, addresses: RangeSet) -> RangeSet:
        return addresses.minus(
            collect_ranges(int(one.addr) for lease in self._ipam.owned().values() for one in lease.cidrs)
        )

    def _select_unused(self, host: PeerName, numbers: Collection[int]) -> RangeSet | None:
        if host != self._ourself:
            return None
        unused = collect_ranges(filter(self._is_unused, numbers))
        # The others keep their entries.
        for run in collect_ranges(numbers).minus(unused):
            self._cleaned.discard(run)
            self._cleaning.discard(run)
        return unused

    def _is_unused(self, number: int) -> bool:
        address = IPv4Address(number)
        if number in self._waiting:
            return True
        if not self._ipam.is_free(number) or self._has_moved(address):
            return False
        # A floating address has no binding while its host's router is away, but IPAM remembers it.
        is_bound = bool(self._bindings.claims(address.packed)) or self._ipam.is_bound(address, None)
        # Our own binding outlasts a release for a moment.
        return address.packed in self._own or not is_bound

    def _has_moved(self, address: Address) -> bool:
        """Whether it is a floating address whose connections are those of another host's container."""
        return any(host != self._ourself for host in self._bindings.claims(address.packed))

    # --- releases ---

    def _on_commit(self, released: Collection[Address]) -> None:
        if self._ipam.ring is not self._ring:
            self._ring = self._ipam.ring
            ours = RangeSet(self._ring.ranges_of(self._ourself))
            self._cleaned, self._cleaning = self._cleaned.intersection(ours), self._cleaning.intersection(ours)
        self._update_own(released)

    def _update_own(self, released: Collection[Address]) -> None:
        """List these addresses as released, and drop the listed ones that are no longer free here."""
        now, previous = time.monotonic(), dict(self._own)
        for address in filter(self._ipam.universe.contains, released):
            number = int(address)
            if self._has_moved(address) or not self._ipam.is_free(number):
                self._cleaned.discard(Range(number, number + 1))
                continue
            self._cleaned.add(Range(number, number + 1))
            self._released_at[number] = now
            self._own.pop(address.packed, None)
            self._own[address.packed] = _Release(next(self._serials).to_bytes(6), now)
            self._expiry.wake()
        self._own = {
            address: release
            for address, release in list(self._own.items())[-MAX_RELEASES:]
            if now - release.since < _RELEASE_S and self._ipam.is_free(int.from_bytes(address))
        }
        if self._own != previous:
            self._replica.publish(self._table.set_own({address: one.serial for address, one in self._own.items()}))

    async def _expire_own(self) -> None:
        self._update_own(())
        self._released_at = {one: at for one, at in self._released_at.items() if time.monotonic() - at < _RECENT_S}
        if self._own or self._released_at:
            self._expiry.wake()

    def _on_release_changed(self, address: bytes) -> None:
        number = int.from_bytes(address)
        for host in self._table.claims(address):
            runs = [Range(number, number + 1)]
            self._cleaner.schedule(host, runs)
            self._loop.call_later(_SECOND_CLEANUP_S, self._cleaner.schedule, host, runs)
