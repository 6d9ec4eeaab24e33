"""Merges another peer's copy of the ring into ours.

The ring is a state-based CRDT: a map from tokens to (owner, version), to which tokens are only added, and in which the
higher version wins. Normally only its owner changes an entry, so copies converge in any order of messages. A takeover
(`weave rmpeer`) is a second writer, and its victim may still run. These rules keep an address from being used twice:

1. For equal versions with two owners, the one that uses addresses wins, then the one with more free addresses, then the
   lower name. If we win, we raise the version, so that all peers follow.
2. If we lose a range in which we use no address, we accept that, and our space shrinks.
3. If we would lose a used address, we keep the whole entry with its old version, which other peers ignore. That is a
   *dispute*. Nothing is allocated from the disputed range until it is settled; all other entries are merged, and the
   connection stays up.
4. If we took over a peer that turns out to run, it gets back each entry that it uses. If we use it too, that is a
   dispute as well.

Weave Net 2.8 rejects whole rings for less, accepts some losses of used addresses, and keeps two owners at equal
versions. Otherwise its rules are the same. Source: docs/protocol/ipam.md, "Merge".
"""

from collections.abc import Callable, Iterable
from typing import NamedTuple

from mesh.base.names import PeerName
from weave_py.shared.ipam.ranges import Range, RangeSet
from weave_py.shared.ipam.ring import Ring, RingCopy, RingError, TokenEntry

# A takeover adds 100 versions. An entry that is older by less than this may date from before its owner donated it.
_TAKEOVER_THRESHOLD = 8
# The limit of entries and seeds. Every peer sends the whole ring, which must fit in one message.
MAX_RING_ENTRIES = 65_536


class SeedsDifferError(RingError):
    """The other ring was divided among other seeds: two clusters, which must not be merged."""


class RingFullError(RingError):
    """The merged ring would have too many entries."""


class RangeDiffersError(RingError):
    """The other ring has another address range."""


class Dispute(NamedTuple):
    """Addresses that we use lie in a range that another peer claims."""

    ours: TokenEntry  # the entry that we keep
    claims: tuple[TokenEntry, ...]  # the rival entries
    lost: tuple[Range, ...]  # what they would take
    used: tuple[int, ...]  # what we use of that


class MergeOutcome(NamedTuple):
    """The result of a merge."""

    ring: Ring
    updated: bool  # the other ring changed ours
    disputes: tuple[Dispute, ...] = ()


UsedAddresses = Callable[[Range], Iterable[int]]


def merge(ours: Ring, copy: RingCopy, ourself: PeerName, used: UsedAddresses) -> MergeOutcome:
    """Merge a peer's copy into our ring, and clamp its free counts. Raises RingError and changes nothing.

    `used` returns the addresses that we use in a range.
    """
    same_universe = copy.bounds == ours.universe.range
    theirs = copy.to_ring(ours.universe)
    if same_universe:
        theirs.check(hints=False)
    if ours.seeds and copy.seeds and ours.seeds != copy.seeds:
        raise SeedsDifferError("Received ring was seeded differently from ours")
    if not same_universe:
        raise RangeDiffersError("Received range differs from ours")
    return _RingMerger(ours, theirs.clamped(), ourself, copy.holder, used).run()


class _RingMerger:
    """One merge in progress. `_entries`, by token, become those of the merged ring."""

    def __init__(self, ours: Ring, theirs: Ring, ourself: PeerName, holder: PeerName, used: UsedAddresses) -> None:
        self._ours = ours
        self._theirs = theirs
        self._ourself = ourself
        self._holder = holder
        self._used = used
        self._entries = {entry.token: entry for entry in ours.entries}
        self._contested: list[Dispute] = []
        tokens = sorted({*self._entries, *(entry.token for entry in theirs.entries)})
        # The size of each entry's range after the merge, which limits its free count.
        self._lengths = {
            token: ours.distance(token, following)
            for token, following in zip(tokens, tokens[1:] + tokens[:1], strict=True)
        }

    def run(self) -> MergeOutcome:
        for index, entry in enumerate(self._theirs.entries):
            mine = self._entries.get(entry.token)
            if mine is None:
                self._entries[entry.token] = entry
            elif mine != entry:
                self._entries[entry.token] = self._choose_entry(mine, entry, index)
        merged = self._build_ring()
        if len(merged.entries) + len(merged.seeds) > max(
            MAX_RING_ENTRIES, len(self._ours.entries) + len(self._ours.seeds)
        ):
            raise RingFullError(f"a ring of {len(merged.entries)} parts is ignored: more than {MAX_RING_ENTRIES}")
        lost = RangeSet(self._ours.ranges_of(self._ourself)).minus(merged.ranges_of(self._ourself))
        disputes = tuple(self._keep_used_entries(lost)) if any(map(self._is_in_use, lost)) else ()
        if disputes:
            merged = self._build_ring()
        kept_tokens = {dispute.ours.token for dispute in disputes}
        contested = tuple(dispute for dispute in self._contested if dispute.ours.token not in kept_tokens)
        return MergeOutcome(merged, self._is_update(merged), disputes + contested)

    def _build_ring(self) -> Ring:
        ordered = tuple(self._entries[token] for token in sorted(self._entries))
        return self._ours._replace(entries=ordered, seeds=self._ours.seeds or self._theirs.seeds).clamped()

    def _is_in_use(self, part: Range) -> bool:
        return any(True for _ in self._used(part))

    def _choose_entry(self, mine: TokenEntry, entry: TokenEntry, index: int) -> TokenEntry:
        """The winner of two entries with the same token; `index` is that of the peer's entry."""
        ourself = self._ourself
        if entry.version != mine.version:
            if entry.version < mine.version:
                return self._resolve_older_entry(mine, entry, index)
            # A peer may remember a higher version of our entry than we do, but only we change it.
            return entry.changed(free=mine.free) if mine.peer == ourself == entry.peer else entry
        if entry.peer == mine.peer:
            return mine
        if mine.peer == ourself:
            return self._resolve_equal_versions(mine, entry, index)
        if entry.peer == ourself:
            # A range that we donated is ours again only if its new owner reports that itself.
            return entry.changed() if self._holder == mine.peer else mine
        return self._break_tie(mine, entry)

    def _resolve_older_entry(self, mine: TokenEntry, entry: TokenEntry, index: int) -> TokenEntry:
        """The winner if the peer's entry is older: ours, unless we took over a peer that still runs (rule 4)."""
        taken_over = mine.peer == self._ourself and mine.version - entry.version >= _TAKEOVER_THRESHOLD
        sent_by_owner = entry.peer == self._holder != self._ourself
        if not (taken_over and sent_by_owner and entry.free < self._theirs.length(index)):
            return mine
        spans = self._ours.spans(self._ours.entries.index(mine))
        used = tuple(number for span in spans for number in self._used(span))
        if not used:
            return mine.changed(peer=entry.peer, free=entry.free)
        self._contested.append(Dispute(mine, (entry,), spans, used))
        return mine

    def _resolve_equal_versions(self, mine: TokenEntry, entry: TokenEntry, index: int) -> TokenEntry:
        """The winner of equal versions with two owners, one of which is us (rule 1)."""
        our_index = self._ours.entries.index(mine)
        we_use = any(map(self._is_in_use, self._ours.spans(our_index)))
        they_use = entry.free < self._theirs.length(index)
        wins = self._break_tie(mine, entry) is mine if we_use == they_use else we_use
        return mine.changed() if wins else entry

    def _break_tie(self, first: TokenEntry, second: TokenEntry) -> TokenEntry:
        length = self._lengths[first.token]
        return min(first, second, key=lambda entry: (-min(entry.free, length), entry.peer))

    def _keep_used_entries(self, lost: RangeSet) -> Iterable[Dispute]:
        """Keep each entry of ours that would lose used addresses, and yield its dispute (rule 3)."""
        for index, mine in enumerate(self._ours.entries):
            if mine.peer != self._ourself:
                continue
            spans = self._ours.spans(index)
            lost_here = tuple(part for span in spans for part in lost.within(span))
            in_use = tuple(number for part in lost_here for number in self._used(part))
            if not in_use:
                continue
            inside = sorted(token for token in self._entries if any(span.contains(token) for span in spans))
            claims = tuple(self._entries[token] for token in inside if self._entries[token].peer != self._ourself)
            for token in inside:
                del self._entries[token]
            self._entries[mine.token] = mine
            yield Dispute(mine, claims, lost_here, in_use)

    def _is_update(self, merged: Ring) -> bool:
        """Whether more changed than the version of entries that were and stay ours."""
        ours, ourself = self._ours, self._ourself
        if len(ours.entries) != len(merged.entries):
            return True
        return any(
            before != after and not before.peer == after.peer == ourself
            for before, after in zip(ours.entries, merged.entries, strict=True)
        )
