"""Merge another peer's copy of the ring into ours.

Token by token the higher version wins. Then what we would lose is compared with what we have in use. A loss that takes
no used address is accepted, and our space shrinks. Where it would take one, the whole part stays ours in our copy, with
its old version, which other peers ignore: that is a dispute. No connection ends for it. Until it is settled, no address
of the disputed part is given out; all other parts are merged.

`weave rmpeer` may take over the part of an owner that still runs. That owner's own copy then has an older version: it
gets back the addresses it uses, unless we use addresses of the same part, which is a dispute as well.

Weave Net 2.8 refuses whole rings for less, accepts some losses of used addresses, and keeps two owners at equal
versions. The rules are the same otherwise: docs/protocol/ipam.md, "Merge".
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.ipam.ranges import Range, RangeSet
from weave_py.ipam.ring import Copy, Entry, Ring, RingError

# `rmpeer` adds 100 versions. An entry that is older by fewer may date from before its owner gave us that part.
_TAKEN_OVER_VERSIONS = 8
# Parts and seeds of the largest ring. Every peer sends all of it, and must stay below the largest message.
MAX_PARTS = 65_536


class SeedsDifferError(RingError):
    """The other ring was divided among other seeds: two clusters, which must not be merged."""


class RingFullError(RingError):
    """The merged ring would have too many parts."""


class RangeDiffersError(RingError):
    """The other ring has another address range."""


class Dispute(NamedTuple):
    """Used addresses of ours lie in a part that another peer claims.

    `ours` is the entry we keep, `claims` the entries against it, `lost` what they would take, `used` the used addresses
    there.
    """

    ours: Entry
    claims: tuple[Entry, ...]
    lost: tuple[Range, ...]
    used: tuple[int, ...]


class Merge(NamedTuple):
    """The ring after a merge. `updated`: the other ring changed ours."""

    ring: Ring
    updated: bool
    disputes: tuple[Dispute, ...] = ()


Used = Callable[[Range], Iterable[int]]


def merge(ours: Ring, copy: Copy, ourself: PeerName, used: Used) -> Merge:
    """Merge a peer's copy into our ring. Raises RingError and changes nothing.

    `used` gives the used addresses of a range. Counts of free addresses that are too high are reduced.
    """
    same_universe = copy.bounds == ours.universe.range
    theirs = copy.over(ours.universe)
    if same_universe:
        theirs.check(hints=False)
    if ours.seeds and copy.seeds and ours.seeds != copy.seeds:
        raise SeedsDifferError("Received ring was seeded differently from ours")
    if not same_universe:
        raise RangeDiffersError("Received range differs from ours")
    return _Merging(ours, theirs.clamped(), ourself, copy.holder, used).result()


class _Merging:
    """One merge: `entries`, by token, become those of the merged ring."""

    def __init__(self, ours: Ring, theirs: Ring, ourself: PeerName, holder: PeerName, used: Used) -> None:
        self._ours = ours
        self._theirs = theirs
        self._ourself = ourself
        self._holder = holder
        self._used = used
        self._entries = {entry.token: entry for entry in ours.entries}
        self._contested: list[Dispute] = []
        tokens = sorted({*self._entries, *(entry.token for entry in theirs.entries)})
        # The size of each entry's part after the merge, which limits its count of free addresses.
        self._lengths = {
            token: ours.distance(token, following)
            for token, following in zip(tokens, tokens[1:] + tokens[:1], strict=True)
        }

    def result(self) -> Merge:
        for index, entry in enumerate(self._theirs.entries):
            mine = self._entries.get(entry.token)
            if mine is None:
                self._entries[entry.token] = entry
            elif mine != entry:
                self._entries[entry.token] = self._standing(mine, entry, index)
        joined = self._joined()
        if len(joined.entries) + len(joined.seeds) > max(MAX_PARTS, len(self._ours.entries) + len(self._ours.seeds)):
            raise RingFullError(f"a ring of {len(joined.entries)} parts is ignored: more than {MAX_PARTS}")
        lost = RangeSet(self._ours.ranges_of(self._ourself)).minus(joined.ranges_of(self._ourself))
        disputes = tuple(self._kept(lost)) if any(map(self._in_use, lost)) else ()
        if disputes:
            joined = self._joined()
        kept = {dispute.ours.token for dispute in disputes}
        contested = tuple(each for each in self._contested if each.ours.token not in kept)
        return Merge(joined, self._is_update(joined), disputes + contested)

    def _joined(self) -> Ring:
        ordered = tuple(self._entries[token] for token in sorted(self._entries))
        return self._ours._replace(entries=ordered, seeds=self._ours.seeds or self._theirs.seeds).clamped()

    def _in_use(self, part: Range) -> bool:
        return any(True for _ in self._used(part))

    def _standing(self, mine: Entry, entry: Entry, index: int) -> Entry:
        """Which of two entries with one token wins; `index` is that of the peer's entry."""
        ourself = self._ourself
        if entry.version != mine.version:
            if entry.version < mine.version:
                return self._older(mine, entry, index)
            # A peer may remember a higher version of our entry than we do, but only we change it.
            return entry.changed(free=mine.free) if mine.peer == ourself == entry.peer else entry
        if entry.peer == mine.peer:
            return mine
        if mine.peer == ourself:
            return self._between_owners(mine, entry, index)
        if entry.peer == ourself:
            # A part that we gave away is ours again only if its new owner says so.
            return entry.changed() if self._holder == mine.peer else mine
        return self._preferred(mine, entry)

    def _older(self, mine: Entry, entry: Entry, index: int) -> Entry:
        """The winner if the peer's entry is older. A peer that was taken over while alive gets back what it uses.

        If we use addresses there as well, that is a dispute.
        """
        taken = mine.peer == self._ourself and mine.version - entry.version >= _TAKEN_OVER_VERSIONS
        lives = entry.peer == self._holder != self._ourself
        if not (taken and lives and entry.free < self._theirs.length(index)):
            return mine
        spans = self._ours.spans(self._ours.entries.index(mine))
        used = tuple(number for span in spans for number in self._used(span))
        if not used:
            return mine.changed(peer=entry.peer, free=entry.free)
        self._contested.append(Dispute(mine, (entry,), spans, used))
        return mine

    def _between_owners(self, mine: Entry, entry: Entry, index: int) -> Entry:
        """Equal versions with two owners, one of them us: the owner with used addresses wins, with a higher version."""
        at = self._ours.entries.index(mine)
        we_use = any(map(self._in_use, self._ours.spans(at)))
        they_use = entry.free < self._theirs.length(index)
        wins = self._preferred(mine, entry) is mine if we_use == they_use else we_use
        return mine.changed() if wins else entry

    def _preferred(self, one: Entry, other: Entry) -> Entry:
        length = self._lengths[one.token]
        return min(one, other, key=lambda entry: (-min(entry.free, length), entry.peer))

    def _kept(self, lost: RangeSet) -> Iterable[Dispute]:
        """Keep each part of ours that has used addresses, and record a dispute."""
        for index, mine in enumerate(self._ours.entries):
            if mine.peer != self._ourself:
                continue
            spans = self._ours.spans(index)
            taken = tuple(part for span in spans for part in lost.within(span))
            in_use = tuple(number for part in taken for number in self._used(part))
            if not in_use:
                continue
            inside = sorted(token for token in self._entries if any(span.holds(token) for span in spans))
            claims = tuple(self._entries[token] for token in inside if self._entries[token].peer != self._ourself)
            for token in inside:
                del self._entries[token]
            self._entries[mine.token] = mine
            yield Dispute(mine, claims, taken, in_use)

    def _is_update(self, joined: Ring) -> bool:
        """Whether more changed than the version of entries that were and stay ours."""
        ours, ourself = self._ours, self._ourself
        if len(ours.entries) != len(joined.entries):
            return True
        return any(
            before != after and not before.peer == after.peer == ourself
            for before, after in zip(ours.entries, joined.entries, strict=True)
        )
