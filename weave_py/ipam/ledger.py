"""The durable state of allocation: ring, free and used addresses of our part, their holders, and disputes.

Changes are made in memory and can be undone until the journal has stored them. All changes of one turn of the event
loop become one `Record`; peers are sent only `committed` state. Counts of free addresses are mere hints and change
often: they are stored with the next tick.
"""

import logging
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from mesh.base.names import UNKNOWN, PeerName, format_peer_name
from mesh.gob import GobError
from weave_py.ipam import wire
from weave_py.ipam.interfaces import Address, Change, Cidr, IpamError, JournalError, Saved
from weave_py.ipam.leases import Leases
from weave_py.ipam.merge import Dispute, Merge, merge
from weave_py.ipam.ranges import MIN_SUBNET_ADDRESSES, Range, Subnet
from weave_py.ipam.ring import Copy, Ring, RingError
from weave_py.ipam.space import Space

ANONYMOUS = "_"
_CLAIMS_PER_TICK = 16


class Record(NamedTuple):
    """The changes of one turn, and the ring they lead to."""

    ring: Ring
    change: Change


class Ledger:
    """The allocation state that outlives the process, and what follows from it."""

    def __init__(self, ourself: PeerName, universe: Subnet, saved: Saved | None, log: logging.Logger) -> None:
        self._ourself = ourself
        self.universe = universe
        self._log = log
        # Identifiers whose stored entry may differ from ours, and with them the ring: the journal was another peer's,
        # or a commit failed halfway. The next record contains them all.
        self._rewrite: set[str] | None = None
        self._due = self._rejoins = False
        self.ring = self.committed = Ring(universe)
        self.leases = Leases({})
        self.space = Space()
        # By the token of our entry: the dispute, and the copy of the ring that caused it.
        self._disputes: dict[int, tuple[Dispute, Copy]] = {}
        if saved is not None:
            self._load(saved)

    # --- start ---

    def _load(self, saved: Saved) -> None:
        """Load the journal if it belongs to this peer and range. Raises JournalError if it is unreadable."""
        problem = None
        if saved.ring is not None:
            try:
                copy = wire.decode_ring(saved.ring)
                ring = copy.over(self.universe).clamped()
                if copy.bounds == self.universe.range:
                    ring.check()
            except (GobError, RingError) as error:
                raise JournalError(f"the stored ring cannot be read: {error}") from error
            if copy.bounds != self.universe.range:
                bounds = wire.bounds_text(copy.bounds)
                problem = f"Deleting persisted data for IPAM range {bounds}; our range is {self.universe}"
            elif copy.holder not in (UNKNOWN, self._ourself):
                problem = f"Deleting persisted data for peername {format_peer_name(copy.holder)}"
            else:
                self.ring = self.committed = ring
        if problem is not None:
            self._log.warning("%s", problem)
            self._rewrite = set(saved.owned)
            return
        self.leases = Leases(saved.owned)
        self._rebuild()

    def _rebuild(self) -> None:
        """Compute free and used addresses from ring and holders.

        Holders of addresses that other peers own are dropped.
        """
        self.space = Space()
        self._follow()
        for ident, each in list(self.leases.owned.items()):
            for cidr in each.cidrs:
                inside = self.universe.holds(cidr.addr)
                if inside and not self.space.claim(int(cidr.addr), withheld=True):
                    self._log.warning("%s no longer holds %s: it is not of our part of the ring", ident, cidr)
                    self.leases.remove(ident, cidr.addr)

    def _follow(self) -> None:
        self.space.update(self.ring.ranges_of(self._ourself), self.withheld())

    # --- the ring ---

    def seed(self, names: Iterable[PeerName]) -> None:
        """Create the first ring."""
        self.ring = self.ring.seeded(names)
        self._follow()

    def merge(self, copy: Copy) -> bool:
        """Merge a peer's copy; returns whether anything was new. Raises RingError and changes nothing."""
        updated = self._apply(merge(self.ring, copy, self._ourself, self.space.used_in), copy)
        for token, (dispute, said) in self._disputes.items():
            if said.holder == copy.holder:
                # This copy replaces the one that the peer sent before.
                self._disputes[token] = (dispute, copy)
        return self.settle() or updated

    def _apply(self, result: Merge, copy: Copy) -> bool:
        new = [dispute for dispute in result.disputes if dispute.ours.token not in self._disputes]
        for dispute in result.disputes:
            self._disputes[dispute.ours.token] = (dispute, copy)
        self.ring = result.ring
        if result.updated or new:
            self._follow()
        for dispute in new:
            self._log.warning("%s", self.explain(dispute))
        return result.updated

    def settle(self) -> bool:
        """End disputes that are resolved; returns whether the ring changed."""
        updated = False
        for token, (_, copy) in list(self._disputes.items()):
            result = merge(self.ring, copy, self._ourself, self.space.used_in)
            updated |= self._apply(result, copy)
            if all(dispute.ours.token != token for dispute in result.disputes):
                del self._disputes[token]
                self._follow()
                self._log.info("the dispute about %s is settled", self.universe.address(token))
        return updated

    def disputes(self) -> list[Dispute]:
        return [dispute for dispute, _ in self._disputes.values()]

    def withheld(self) -> list[Range]:
        return [part for dispute in self.disputes() for part in dispute.lost]

    def wanted_back(self) -> Iterator[tuple[PeerName, int]]:
        """(peer, address) pairs to claim back: in use here, in a part that a peer took."""
        for dispute, copy in self._disputes.values():
            theirs = copy.over(self.universe)
            for number in dispute.used[:_CLAIMS_PER_TICK]:
                owner = theirs.owner(number)
                if owner != self._ourself:
                    yield owner, number

    def _is_claimed(self, number: int, peer: PeerName) -> bool:
        """Whether a peer is among those that dispute an address."""
        return any(
            any(part.holds(number) for part in dispute.lost) and any(entry.peer == peer for entry in dispute.claims)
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
        return (
            f"{parts} belongs to this host, but {owners} claims it: no address of it is allocated. "
            f"In use here: {names}{more}; restart these containers, so that they get other addresses"
        )

    def give(self, wanted: Range, peer: PeerName) -> bool:
        """Grant a peer a part of a range; False if nothing there is free.

        A subnet's first and last address alone are not granted: they are no host addresses, so two peers that own
        nothing else would send them back and forth. A part beside the peer's own is preferred, since it needs no new
        token.
        """
        if wanted.size == 1 and self._is_claimed(wanted.start, peer):
            self.space.settle(wanted.start)
        beside = self.ring.ranges_of(peer)
        given = self.space.spare(wanted, beside)
        hosts = Range(wanted.start + 1, wanted.end - 1)
        if given is not None and wanted.size >= MIN_SUBNET_ADDRESSES and not given.clip(hosts).size:
            given = self.space.spare(hosts, beside)
        if given is None:
            return False
        self.grant(given, peer)
        return True

    def grant(self, given: Range, peer: PeerName) -> None:
        """Make a free range of ours a peer's."""
        self.space.donate(given)
        self.ring = self.ring.granted(given, peer, self._ourself)

    def transfer(self, source: PeerName, heir: PeerName) -> int:
        """Transfer all ranges of one peer to another; returns the number of addresses.

        Disputes with the first are dropped.
        """
        self._disputes = {token: each for token, each in self._disputes.items() if each[1].holder != source}
        count = sum(each.size for each in self.ring.ranges_of(source))
        self.ring = self.ring.transferred(source, heir)
        self._follow()
        return count

    def leave(self, heir: PeerName | None) -> None:
        """Transfer all our ranges to an heir, if there is one, and forget all holders."""
        for ident in list(self.leases.owned):
            self.drop(ident)
        self._disputes.clear()
        if heir is not None:
            self.transfer(self._ourself, heir)

    def drop_ring(self, spare: str | None) -> None:
        """Forget the ring and the addresses of `spare`. Raises IpamError if any other holder has an address."""
        held = [
            f"{cidr.addr} ({ident})"
            for ident, each in self.leases.owned.items()
            for cidr in each.cidrs
            if ident != spare and self.universe.holds(cidr.addr)
        ]
        if held:
            more = f" and {len(held) - 8} more" if len(held) > 8 else ""
            raise IpamError(f"the ring cannot be discarded, its addresses are in use: {', '.join(held[:8])}{more}")
        if spare is not None:
            self.drop(spare)
        self._disputes.clear()
        self.ring, self._rejoins = Ring(self.universe), True
        self._follow()

    # --- addresses ---

    def take(self, ident: str, subnet: Subnet, *, is_container: bool) -> Cidr | None:
        """The lowest free host address of a subnet, now held by an identifier; None if there is none."""
        number = self.space.allocate(subnet.hosts)
        if number is None:
            return None
        cidr = Cidr(self.universe.address(number), subnet.prefix_len)
        self.record(ident, cidr, is_container=is_container)
        return cidr

    def record(self, ident: str, cidr: Cidr, *, is_container: bool) -> None:
        """Record a holder. An anonymous one is stored with the address as its identifier."""
        self.leases.add(str(cidr.addr) if ident == ANONYMOUS else ident, cidr, is_container=is_container)

    def release(self, ident: str, address: Address) -> bool:
        """Free one address; False where the identifier does not hold it."""
        if not self.leases.remove(ident, address):
            return False
        self._free(address)
        return True

    def drop(self, ident: str) -> bool:
        """Free all addresses of an identifier; False where it has none."""
        held = self.leases.drop(ident)
        for cidr in held:
            self._free(cidr.addr)
        return bool(held)

    def _free(self, address: Address) -> None:
        if self.universe.holds(address):
            self.space.release(int(address), self.withheld())

    # --- synchronisation with the journal ---

    def report_free(self) -> None:
        """Update the counts of free addresses in the ring; the next record then includes hints that were put off."""
        self._due = True

    def record_turn(self) -> Record:
        """The changes since the last record."""
        due, self._due = self._due, False
        rejoins, self._rejoins = self._rejoins, False
        rewrite = self._rewrite
        moved = self.ring is not self.committed and _shape(self.ring) != _shape(self.committed)
        ring = self.committed
        if due or moved or rewrite is not None:
            self.ring = self.ring.reporting(self._ourself, self.space.free.count)
            ring = self.ring if self.ring != self.committed else self.committed
        changed = ring is not self.committed or rewrite is not None
        stored = wire.encode_ring(ring, self._ourself) if changed else None
        again = {ident: self.leases.owned.get(ident) for ident in rewrite or ()}
        return Record(ring, Change(stored, {**again, **self.leases.unsaved()}, rejoins, self.leases.released()))

    def commit(self, record: Record) -> None:
        """The journal has stored the record."""
        self.committed = record.ring
        self._rewrite = None
        self.leases.saved(record.change.owned)

    def roll_back(self) -> None:
        """The commit failed: go back to the journal's state."""
        self.ring = self.committed
        self._rewrite = (self._rewrite or set()) | self.leases.restore()
        self._disputes.clear()
        self._rebuild()


def _shape(ring: Ring) -> tuple[object, ...]:
    """A ring's owners and versions, without the counts of free addresses."""
    return (ring.seeds, [(entry.token, entry.peer) for entry in ring.entries])
