"""The durable state of allocation: the ring, our free and used addresses, their holders, and disputes.

Changes are made in memory, and can be rolled back until the journal has stored them. All changes of one turn of the
event loop become one `Transaction`, and peers are sent only `committed` state. Free counts are only hints and change
often, so they are stored with the next tick.
"""

import logging
from collections.abc import Callable, Iterable, Iterator, Sequence
from typing import NamedTuple

from mesh.base.names import UNKNOWN, PeerName, format_peer_name
from mesh.gob import GobError
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.interfaces import (
    DISPUTE_REMEDY,
    EXPOSED,
    HOST_DISPUTE_REMEDY,
    Address,
    Cidr,
    IpamError,
    JournalChange,
    JournalError,
    StoredState,
)
from weave_py.shared.ipam.leases import Leases
from weave_py.shared.ipam.merge import Dispute, MergeOutcome, merge
from weave_py.shared.ipam.ranges import MIN_SUBNET_ADDRESSES, Range, Subnet
from weave_py.shared.ipam.ring import Ring, RingCopy, RingError
from weave_py.shared.ipam.space import AddressSpace, RecentReleases

ANONYMOUS = "_"
_CLAIMS_PER_TICK = 16
# Whether a container is known to use a free address, other than the one with this identifier.
IsBound = Callable[[Address, str | None], bool]


class Transaction(NamedTuple):
    """The changes of one turn, and the ring they lead to."""

    ring: Ring
    change: JournalChange


class Ledger:
    """The allocation state that outlives the process, and what follows from it."""

    def __init__(self, ourself: PeerName, universe: Subnet, saved: StoredState | None, log: logging.Logger) -> None:
        self._ourself = ourself
        self.universe = universe
        self._log = log
        # The identifiers whose stored entries, like the stored ring, may differ from ours, because the journal was
        # another peer's or a commit failed halfway. The next transaction contains them all.
        self._stale_idents: set[str] | None = None
        self._report_counts = self._rejoins = False
        self.ring = self.committed = Ring(universe)
        self.leases = Leases({})
        self.space = AddressSpace()
        self.is_bound: IsBound = lambda address, requester: False
        self.awaits_bindings = False
        # The state may be a copy of another host's. Its leases are served, but none is added, and our entries stay.
        self.is_frozen = False
        # The ring is from a backup, and may lack later grants. It is neither used nor sent until a peer's is merged.
        self.is_outdated = False
        # Grants proceed downwards from this fraction of the requested range.
        self.grant_top = 1.0
        self.recent = RecentReleases(() if saved is None else saved.released)
        # Each dispute with the copy of the ring that caused it, by the token of our entry.
        self._disputes: dict[int, tuple[Dispute, RingCopy]] = {}
        # The claims of `addresses_to_claim_back` that the peer has denied, since it uses the address too.
        self._denied: set[tuple[PeerName, int]] = set()
        if saved is not None:
            self._load_saved(saved)

    # --- start ---

    def _load_saved(self, saved: StoredState) -> None:
        """Load the journal if it belongs to this peer and range. Raises JournalError if it is unreadable."""
        problem = None
        if saved.ring is not None:
            try:
                copy = wire.decode_ring(saved.ring)
                ring = copy.to_ring(self.universe).clamped()
                if copy.bounds == self.universe.range:
                    ring.check()
            except (GobError, RingError) as error:
                raise JournalError(f"the stored ring cannot be read: {error}") from error
            if copy.bounds != self.universe.range:
                bounds = wire.format_bounds(copy.bounds)
                problem = f"Deleting persisted data for IPAM range {bounds}; our range is {self.universe}"
            elif copy.holder not in (UNKNOWN, self._ourself):
                problem = f"Deleting persisted data for peername {format_peer_name(copy.holder)}"
            else:
                self.ring = self.committed = ring
        if problem is not None:
            self._log.warning("%s", problem)
            self._stale_idents = set(saved.owned)
            return
        self.leases = Leases(saved.owned)
        self._rebuild_space()

    def _rebuild_space(self) -> None:
        """Compute free and used addresses from ring and leases. Leases in the ranges of other peers are dropped."""
        self.space = AddressSpace()
        self._sync_space()
        for ident, lease in list(self.leases.owned.items()):
            for cidr in lease.cidrs:
                inside = self.universe.contains(cidr.addr)
                if inside and not self.space.claim(int(cidr.addr), withheld=True):
                    self._log.warning("%s no longer holds %s: it is not of our part of the ring", ident, cidr)
                    self.leases.remove(ident, cidr.addr)

    def _sync_space(self) -> None:
        self.space.update(self.ring.ranges_of(self._ourself), self.withheld())

    # --- the ring ---

    @property
    def may_change_ring(self) -> bool:
        return not (self.is_frozen or self.is_outdated)

    @property
    def published(self) -> Ring:
        """The ring that peers are sent; empty if there is none."""
        return Ring(self.universe) if self.is_outdated else self.committed

    def seed(self, names: Iterable[PeerName]) -> None:
        """Create the first ring."""
        self.ring = self.ring.seeded(names)
        self._sync_space()

    def merge(self, copy: RingCopy) -> bool:
        """Merge a peer's copy; returns whether it changed our ring. Raises RingError and changes nothing."""
        updated = self._apply_merge(merge(self.ring, copy, self._ourself, self.space.used_in), copy)
        for token, (dispute, previous) in self._disputes.items():
            if previous.holder == copy.holder:
                # This copy replaces the one that the peer sent before.
                self._disputes[token] = (dispute, copy)
        was_outdated, self.is_outdated = self.is_outdated, False
        return self.settle() or updated or was_outdated

    def _apply_merge(self, result: MergeOutcome, copy: RingCopy) -> bool:
        new = [dispute for dispute in result.disputes if dispute.ours.token not in self._disputes]
        for dispute in result.disputes:
            self._disputes[dispute.ours.token] = (dispute, copy)
        self.ring = result.ring
        if result.updated or new:
            self._sync_space()
        for dispute in new:
            self._log.warning("%s", self.explain(dispute))
        return result.updated

    def settle(self) -> bool:
        """End disputes that are resolved; returns whether the ring changed."""
        updated = False
        for token, (_, copy) in list(self._disputes.items()):
            result = merge(self.ring, copy, self._ourself, self.space.used_in)
            updated |= self._apply_merge(result, copy)
            if all(dispute.ours.token != token for dispute in result.disputes):
                del self._disputes[token]
                self._denied.clear()
                self._sync_space()
                self._log.info("the dispute about %s is settled", self.universe.address(token))
        return updated

    def disputes(self) -> list[Dispute]:
        return [dispute for dispute, _ in self._disputes.values()]

    def withheld(self) -> list[Range]:
        return [part for dispute in self.disputes() for part in dispute.lost]

    def addresses_to_claim_back(self) -> Iterator[tuple[PeerName, int]]:
        """The (peer, address) pairs to claim back: addresses that we use in a range that the peer took."""
        for dispute, copy in self._disputes.values():
            theirs = copy.to_ring(self.universe)
            for number in dispute.used[:_CLAIMS_PER_TICK]:
                owner = theirs.owner(number)
                if owner != self._ourself:
                    yield owner, number

    def record_denial(self, peer: PeerName, number: int) -> None:
        if (peer, number) in self.addresses_to_claim_back():
            self._denied.add((peer, number))

    def list_duplicates(self) -> set[int]:
        """The disputed addresses that are in use both here and on another peer."""
        return {number for _, number in self._denied.intersection(self.addresses_to_claim_back())}

    def _is_claimed(self, number: int, peer: PeerName) -> bool:
        """Whether a peer is among those that dispute an address."""
        return any(
            any(part.contains(number) for part in dispute.lost) and any(entry.peer == peer for entry in dispute.claims)
            for dispute in self.disputes()
        )

    def explain(self, dispute: Dispute) -> str:
        """Describe a dispute and how to end it in one line."""
        text = self.universe.address
        parts = ", ".join(f"{text(part.start)}-{text(part.end - 1)}" for part in dispute.lost)
        owners = ", ".join(sorted({format_peer_name(entry.peer) for entry in dispute.claims}))
        used = [text(number) for number in dispute.used]
        names = ", ".join(f"{address} ({self.leases.holder(address)})" for address in used[:8])
        more = f" and {len(used) - 8} more" if len(used) > 8 else ""
        own = " ".join(str(cidr) for cidr in self.leases.get(EXPOSED) if cidr.addr in used)
        remedies = [HOST_DISPUTE_REMEDY.format(own)] if own else []
        if not own or any(self.leases.holder(address) != EXPOSED for address in used):
            remedies.append(DISPUTE_REMEDY)
        return (
            f"{parts} belongs to this host, but {owners} claims it: no address of it is allocated. "
            f"In use here: {names}{more}; {', and '.join(remedies)}"
        )

    def donate(self, requested: Range, peer: PeerName) -> bool:
        """Grant a peer a part of a range, beside its own if possible (that needs no token); False if nothing is free.

        A subnet's first and last address alone are not granted: they are no host addresses, so two peers that own
        nothing else would send them back and forth. The same holds for bound addresses, unless one is claimed.
        """
        if not self.may_change_ring:
            return False
        if requested.size == 1 and self._is_claimed(requested.start, peer):
            self.space.settle(requested.start)
        beside = self.ring.ranges_of(peer)
        limit = self.space.limit_grant(requested, beside)
        given = self.space.select_donation(requested, beside, limit=limit, top=self.grant_top)
        hosts = Range(requested.start + 1, requested.end - 1)
        if given is not None and requested.size >= MIN_SUBNET_ADDRESSES:
            bound: list[Range] = []
            while given is not None and self._is_all_bound(part := given.clip(hosts)):
                bound += [part] if part.size else []
                given = self.space.select_donation(hosts, beside, bound, limit, self.grant_top)
        if given is None:
            return False
        self.grant(given, peer)
        return True

    def _is_all_bound(self, part: Range) -> bool:
        return all(self.is_bound(self.universe.address(number), None) for number in range(part.start, part.end))

    def grant(self, given: Range, peer: PeerName) -> None:
        """Grant a free range of ours to a peer."""
        self.space.donate(given)
        self.ring = self.ring.granted(given, peer, self._ourself)

    def transfer(self, source: PeerName, heir: PeerName) -> int:
        """Transfer all ranges of a peer to an heir and drop its disputes; returns the number of addresses."""
        self._disputes = {token: pair for token, pair in self._disputes.items() if pair[1].holder != source}
        count = sum(span.size for span in self.ring.ranges_of(source))
        self.ring = self.ring.transferred(source, heir)
        self._sync_space()
        return count

    def leave(self, heir: PeerName | None) -> None:
        """Transfer all our ranges to an heir, if there is one, and forget all holders."""
        for ident in list(self.leases.owned):
            self.drop(ident)
        self._disputes.clear()
        if heir is not None:
            self.transfer(self._ourself, heir)

    def drop_ring(self, spare: str | None) -> None:
        """Forget the ring and the addresses that `spare` has in it. Raises IpamError if another holder has one."""
        in_use = [
            f"{cidr.addr} ({ident})"
            for ident, lease in self.leases.owned.items()
            for cidr in lease.cidrs
            if ident != spare and self.universe.contains(cidr.addr)
        ]
        if in_use:
            more = f" and {len(in_use) - 8} more" if len(in_use) > 8 else ""
            raise IpamError(f"the ring cannot be discarded, its addresses are in use: {', '.join(in_use[:8])}{more}")
        if spare is not None:
            for cidr in self.leases.get(spare):
                if self.universe.contains(cidr.addr):
                    self.release(spare, cidr.addr)
        self._disputes.clear()
        self.ring, self._rejoins, self.is_outdated = Ring(self.universe), True, False
        self._sync_space()

    # --- addresses ---

    def allocate(
        self, ident: str, subnet: Subnet, *, is_container: bool, avoid: Sequence[Range] = (), longest_free: bool = False
    ) -> Cidr | None:
        """Lease the lowest free host address of a subnet, or the `longest_free` one; None if there is none.

        The ranges `avoid` come last. So does an address that has a ring entry to itself: it was claimed from another
        peer, and its holder may claim it again after a restart or a move. A bound address is never leased.
        """
        candidates = self._list_candidates(ident, subnet.hosts, avoid, longest_free)
        number = next((number for number in candidates if not self.ring.is_single(number)), None)
        if number is None:
            number = next(self._list_candidates(ident, subnet.hosts, (), longest_free), None)
        if number is None:
            return None
        self.space.claim(number)
        cidr = Cidr(self.universe.address(number), subnet.prefix_len)
        self.add_lease(ident, cidr, is_container=is_container)
        return cidr

    def _list_candidates(self, ident: str, hosts: Range, avoid: Sequence[Range], longest_free: bool) -> Iterator[int]:
        numbers = self._list_free(hosts, avoid, longest_free)
        return (number for number in numbers if not self.is_bound(self.universe.address(number), ident))

    def _list_free(self, hosts: Range, avoid: Sequence[Range], longest_free: bool) -> Iterator[int]:
        """The free addresses among `hosts` and outside `avoid`, the best first."""
        free = self.space.free.minus(avoid)
        for run in free.minus(self.recent.numbers if longest_free else ()).within(hosts):
            yield from range(run.start, run.end)
        if longest_free:
            yield from (number for number in self.recent if hosts.contains(number) and number in free)

    def add_lease(self, ident: str, cidr: Cidr, *, is_container: bool) -> None:
        """Record a lease. An anonymous one is stored with the address as its identifier."""
        self.leases.add(str(cidr.addr) if ident == ANONYMOUS else ident, cidr, is_container=is_container)

    def release(self, ident: str, address: Address) -> bool:
        """Free one address; False if the identifier does not hold it."""
        if not self.leases.remove(ident, address):
            return False
        self._free_address(address)
        return True

    def drop(self, ident: str) -> bool:
        """Free all addresses of an identifier; False if it has none."""
        cidrs = self.leases.drop(ident)
        for cidr in cidrs:
            self._free_address(cidr.addr)
        return bool(cidrs)

    def _free_address(self, address: Address) -> None:
        if self.universe.contains(address):
            self.space.release(int(address), self.withheld())
            self.recent.add(int(address))

    # --- synchronisation with the journal ---

    def report_free(self) -> None:
        """Make the next transaction include the current free counts."""
        self._report_counts = True

    def take_transaction(self) -> Transaction:
        """Take the changes since the last transaction."""
        report_counts, self._report_counts = self._report_counts, False
        rejoins, self._rejoins = self._rejoins, False
        stale_idents = self._stale_idents
        moved = self.ring is not self.committed and _get_owners(self.ring) != _get_owners(self.committed)
        ring = self.committed
        if report_counts or moved or stale_idents is not None:
            if self.may_change_ring:
                self.ring = self.ring.reporting(self._ourself, self.space.free.count)
            ring = self.ring if self.ring != self.committed else self.committed
        changed = ring is not self.committed or stale_idents is not None
        stored = wire.encode_ring(ring, self._ourself) if changed else None
        leases = {ident: self.leases.owned.get(ident) for ident in stale_idents or ()} | self.leases.take_unsaved()
        return Transaction(ring, JournalChange(stored, leases, rejoins, self.leases.released()))

    def commit(self, transaction: Transaction) -> None:
        """Mark a transaction as stored by the journal."""
        self.committed = transaction.ring
        self._stale_idents = None
        self.leases.saved(transaction.change.owned)

    def roll_back(self) -> None:
        """Return to the journal's state after a failed commit."""
        self.ring = self.committed
        self._stale_idents = (self._stale_idents or set()) | self.leases.restore()
        self._disputes.clear()
        self._rebuild_space()


def _get_owners(ring: Ring) -> tuple[object, ...]:
    """A ring's seeds, tokens and owners, without versions and free counts."""
    return (ring.seeds, [(entry.token, entry.peer) for entry in ring.entries])
