"""Deletes an address's conntrack entries on every host when its owner changes.

An entry keeps its translation and its verdict, and so would pass both on to the address's next owner. Each router
therefore replicates its *vacancies*: the addresses that it has released recently, and that are still free.

    a vacancy begins    all entries of the address are deleted
    a vacancy ends      those are deleted that DNAT leads to it, since a Service's rules outlive their endpoint

Both events also end the connections that kube-proxy's IPVS still leads to the address as a former endpoint.

Nobody has released the addresses of a node that died or lost its state. So an address also gets a momentary vacancy
before a router first gives it to a pod, together with the next ones, since each such event costs every host a dump.

A router that was away finds the vacancies when it returns. Bindings cannot serve here, since they also end with their
router or with a link, while the container's connections go on. Source: docs/protocol/extensions.md, "Vacancies".
"""

import asyncio
import contextlib
import itertools
import logging
import time
from collections.abc import Callable, Collection, Set
from ipaddress import IPv4Address, ip_address, ip_interface
from typing import Any, NamedTuple

from linux.netlink import ipvs
from linux.netlink.conntrack import Conntrack, ConntrackEntry, is_active
from linux.netlink.links import link_exists
from mesh.base.names import PeerName
from mesh.gossip.replication import Replica
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import WITHDRAWN, BindingCodec, Macs
from weave_py.ipam.inet6 import Families
from weave_py.ipam.interfaces import Address
from weave_py.ipam.ranges import Range
from weave_py.ipam.ring import Ring
from weave_py.ipam.service import Ipam
from weave_py.runtime.component import Component, OpenChannel, Tasks
from weave_py.runtime.reconciler import Reconciler
from weave_py.runtime.waiting import wait_for_event

_KUBE_PROXY_DEVICE = "kube-ipvs0"

_VACANCY_S = 600.0  # a router that returns within this time still deletes their conntrack entries
_VACANCY_CHECK_S = 60.0  # between expiries, each of which makes every host dump its conntrack table
CHANNEL = "vacancies"
# A host's oldest vacancies end early beyond this number.
MAX_VACANCIES = 256
_CLEARED_AHEAD = 64
# The serial number of a momentary vacancy, which stands for no release.
_PRECAUTION = bytes.fromhex("feffffffffff")
# After a dump of the conntrack table, the next one waits this many times as long as it took.
_PAUSE_FACTOR = 10


def delete_former_endpoints(addresses: Set[bytes]) -> None:
    """Delete the draining IPVS destinations with connections at these packed addresses. Blocks. Raises OSError.

    kube-proxy deletes a former UDP or SCTP endpoint at once. A TCP endpoint stays with the weight 0 until its
    connections have timed out, and their segments would reach the next owner. The kernel cannot delete single
    connections, but it forwards nothing to a deleted destination, and expires them (`expire_nodest_conn`, which kube-
    proxy sets).

    Deleting is the only change that is safe beside kube-proxy: each of its syncs adds the live endpoints that are
    missing, but none corrects a weight.
    """
    if not link_exists(_KUBE_PROXY_DEVICE):
        return
    for destination, connections in ipvs.list_draining().items():
        if connections and destination.address in addresses:
            # kube-proxy may have deleted it, or its service.
            with contextlib.suppress(FileNotFoundError, ProcessLookupError):
                ipvs.delete_destination(destination)


def delete_entries(endpoints: Set[bytes], targets: Set[bytes]) -> int:
    """Delete the entries with one of the `endpoints` at either end, and those that DNAT leads to one of the `targets`.

    Addresses are packed. Returns the number of entries. Blocks for a dump of the table. Raises OSError.
    """

    def is_stale(entry: ConntrackEntry) -> bool:
        client, server = entry.original.source, entry.reply.source
        return (
            client in endpoints or server in endpoints or (server in targets and server != entry.original.destination)
        )

    if not is_active():
        return 0
    with Conntrack() as conntrack:
        return sum(map(conntrack.delete_entry, filter(is_stale, conntrack.list_entries(endpoints | targets))))


class _Vacancy(NamedTuple):
    """The serial number of a release, in the place of a binding's MAC address, and its monotonic time."""

    serial: bytes
    since: float


def delete_connections(begun: set[bytes], ended: set[bytes]) -> int:
    """Clear addresses whose vacancy has begun or ended, and count their conntrack entries. Blocks. Raises OSError."""
    # IPVS comes first, since its connections would create conntrack entries again.
    try:
        delete_former_endpoints(begun | ended)
    finally:
        count = delete_entries(begun, ended)
    return count


class Vacancies(Component):
    """The vacancies of the whole mesh, and the deletions that they call for. `bindings` are those of containers."""

    _replica: "Replica[Any]"

    def __init__(
        self,
        ourself: PeerName,
        ipam: Ipam,
        families: Callable[[], Families],
        bindings: BindingTable,
        log: logging.Logger,
    ) -> None:
        self._ourself = ourself
        self._bindings = bindings
        self._ipam = ipam
        self._families = families
        self._log = log
        self._table = BindingTable(ourself, self._on_vacancy_changed)
        self._own: dict[bytes, _Vacancy] = {}
        # The addresses whose every owner this router has seen, while it has had these peers and these ranges.
        self._known: set[Address] = set()
        self._ring: Ring | None = None
        self._ranges: list[Range] = []
        self._serials = itertools.count(1)
        # The addresses whose vacancy has begun or ended since their last deletion.
        self._begun: set[bytes] = set()
        self._ended: set[bytes] = set()
        self._deleting: set[bytes] = set()
        # The addresses that a host has released, until the deletion after their vacancy has succeeded.
        self._released: set[bytes] = set()
        self._deletion_lock = asyncio.Lock()
        self._reused = asyncio.Event()
        self._deletions = Reconciler("conntrack-deletion", self._delete_and_pause, log)
        self._expiry = Reconciler("vacancies", self._expire_own, log, settle=_VACANCY_CHECK_S)
        ipam.on_commit = self._on_commit

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._replica = Replica(CHANNEL, open_channel, BindingCodec(), self._table, on_skipped=self._on_skipped)
        self._replica.channel.membership.subscribe(CHANNEL, self)

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        """A router that was away has missed the momentary vacancies."""
        if appeared:
            self._known.clear()

    def on_heartbeat(self) -> None:
        """Vacancies expire by a timer of their own."""

    async def start(self) -> None:
        """Begin the vacancies again that the previous router may have had."""
        released = [address for address in self._ipam.list_released() if self._ipam.is_free(int(address))]
        self._update_own(released[-MAX_VACANCIES:])

    def list_tasks(self) -> Tasks:
        return {"vacancies": self._expiry.run, "conntrack-deletion": self._deletions.run}

    async def clear_address(self, address: Address) -> None:
        """Delete now what a recent owner has left on this host, before a new one uses the address.

        Raises OSError only if such an owner is known, so that a host that cannot dump its table still starts pods.
        """
        packed = address.packed
        if address not in self._known:
            self._clear_ahead(address)
        if self._awaits_deletion(packed) or packed in self._deleting:
            self._begun.add(packed)
            try:
                await self._delete_pending()
            except OSError as error:
                if packed in self._released:
                    raise
                # A later attempt would hit the new owner's connections.
                self._begun.discard(packed)
                self._ended.discard(packed)
                self._log.warning(
                    "unable to delete the conntrack entries of %s before its first use: %s; "
                    "check that the kernel has the module nf_conntrack_netlink",
                    address,
                    error,
                )

    # --- this host's vacancies ---

    def _on_commit(self, vacated: Collection[Address]) -> None:
        if self._ipam.ring is not self._ring:
            previous, self._ring, self._ranges = self._ranges, self._ipam.ring, self._ipam.ring.ranges_of(self._ourself)
            if self._ranges != previous:
                self._known.clear()
        self._update_own(vacated)

    def _clear_ahead(self, first: Address) -> None:
        """Begin and end the vacancies of a new pod's address, and of the unused ones that follow it."""
        free = map(IPv4Address, filter(self._ipam.is_free, range(int(first) + 1, int(first) + _CLEARED_AHEAD)))
        unused = {address for address in (first, *free) if not self._bindings.claims(address.packed)} - self._known
        # A floating address has no binding while its host's router is away, but IPAM remembers it.
        unused = {address for address in unused if address == first or not self._ipam.is_bound(address, None)}
        self._known |= unused
        self._publish_own(momentary=unused)
        self._publish_own()

    def _update_own(self, vacated: Collection[Address]) -> None:
        """Begin the vacancies of these addresses, and end those of the addresses that are no longer free here."""
        now = time.monotonic()
        for address in filter(self._ipam.universe.contains, vacated):
            if any(host != self._ourself for host in self._bindings.claims(address.packed)):
                # A floating address has moved before its lease ended, and its connections are those of its new host.
                continue
            self._own.pop(address.packed, None)
            self._own[address.packed] = _Vacancy(next(self._serials).to_bytes(6, "big"), now)
            self._expiry.wake()
        if vacated:
            # Peers must also learn of an address that has gone straight to its next owner.
            self._publish_own()
        lasting = {
            address: vacancy
            for address, vacancy in list(self._own.items())[-MAX_VACANCIES:]
            if now - vacancy.since < _VACANCY_S and self._ipam.is_free(int.from_bytes(address, "big"))
        }
        if len(lasting) < len(self._own):
            self._own = lasting
            self._publish_own()

    def _publish_own(self, momentary: Collection[Address] = ()) -> None:
        serials = {address.packed: _PRECAUTION for address in momentary}
        serials |= {address: vacancy.serial for address, vacancy in self._own.items()}
        if changes := self._table.set_own(serials):
            self._replica.publish(changes)

    async def _expire_own(self) -> None:
        self._update_own(())
        if self._own:
            self._expiry.wake()

    # --- deletions ---

    def _awaits_deletion(self, address: bytes) -> bool:
        return bool(self._table.claims(address)) or address in self._begun or address in self._ended

    def _on_vacancy_changed(self, address: bytes) -> None:
        self._queue_deletion(address, [self._table.full_state(host)[address] for host in self._table.claims(address)])

    def _on_skipped(self, changes: Macs) -> None:
        """A vacancy that begins and ends between two versions of the table needs its deletions too."""
        for address, serial in changes.items():
            self._queue_deletion(address, [] if serial == WITHDRAWN else [serial])

    def _queue_deletion(self, address: bytes, serials: Collection[bytes]) -> None:
        """`serials` are those of the address's vacancies; there are none if the last one has ended."""
        if not self._ipam.universe.contains(ip_address(address)):
            return
        if serials:
            self._begun.add(address)
            if any(serial != _PRECAUTION for serial in serials):
                self._released.add(address)
        else:
            self._ended.add(address)
            if address in self._begun:
                # A later deletion would also hit the new owner's connections.
                self._reused.set()
        self._deletions.wake()

    async def _delete_and_pause(self) -> None:
        started = time.monotonic()
        try:
            await self._delete_pending()
            pause = _PAUSE_FACTOR * (time.monotonic() - started)
        except OSError as error:
            self._log.warning("unable to delete the conntrack entries of released addresses: %s", error)
            pause = _VACANCY_CHECK_S
        await wait_for_event(self._reused, pause)

    async def _delete_pending(self) -> None:
        async with self._deletion_lock:
            self._reused.clear()
            begun, ended, self._begun, self._ended = self._begun, self._ended, set(), set()
            self._deleting = begun | ended
            try:
                if self._deleting:
                    count = await asyncio.to_thread(delete_connections, self._add_ipv6(begun), self._add_ipv6(ended))
                    self._log.debug("deleted %d conntrack entries of %d addresses", count, len(self._deleting))
                    self._released -= {address for address in self._deleting if not self._awaits_deletion(address)}
            except BaseException:
                self._begun |= begun
                self._ended |= ended
                self._deletions.wake()
                raise
            finally:
                self._deleting = set()

    def _add_ipv6(self, addresses: set[bytes]) -> set[bytes]:
        """The ring's addresses, with those that are derived from them."""
        families = self._families()
        derived = (families.derive_ipv6(ip_interface(address)) for address in addresses)
        return {*addresses, *(interface.ip.packed for interface in derived if interface is not None)}
