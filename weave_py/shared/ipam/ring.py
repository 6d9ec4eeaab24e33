"""The ring, which records which peer owns which part of the address range as tokens with owners and versions.

An entry owns the addresses from its token up to the next token; the last entry also owns those before the first token.
Tokens are never removed. Only its owner or a takeover changes an entry, each time with a higher version, so that two
rings can be merged (`weave_py/shared/ipam/merge.py`). `free` is the owner's latest count of free addresses, and only a
hint. Rings are immutable. Source: docs/protocol/ipam.md, "Ring".
"""

from bisect import bisect_right
from collections.abc import Callable, Iterable, Iterator, Sequence
from operator import attrgetter
from typing import NamedTuple

from mesh.base.names import UNKNOWN, PeerName
from weave_py.shared.ipam.ranges import Range, Subnet

_MAX_VERSION = (1 << 32) - 1
_TRANSFER_VERSIONS = 100
# Every change sends the whole ring to all peers. The limit leaves room for what peers donate to each other.
_MAX_SPLIT_ENTRIES, _ENTRIES_PER_OWNER = 2048, 8


class RingError(Exception):
    """A ring is invalid. The text is that of Weave Net 2.8."""


class TokenEntry(NamedTuple):
    """One token with its owner."""

    token: int = 0
    peer: PeerName = UNKNOWN
    version: int = 0  # has 32 bits, and saturates at its maximum
    free: int = 0

    def changed(self, *, peer: PeerName | None = None, free: int | None = None, by: int = 1) -> TokenEntry:
        """A copy with a higher version and these changes."""
        return TokenEntry(
            self.token,
            self.peer if peer is None else peer,
            min(self.version + by, _MAX_VERSION),
            self.free if free is None else free,
        )


class Ring(NamedTuple):
    """The owners of all address ranges."""

    universe: Subnet
    entries: tuple[TokenEntry, ...] = ()  # in the order of their tokens
    seeds: tuple[PeerName, ...] = ()  # the peers of the first division, which identify the cluster

    def __bool__(self) -> bool:
        return bool(self.entries)

    # --- lookups ---

    def distance(self, start: int, end: int) -> int:
        """The number of addresses from one token to another, wrapping around the end of the range if needed."""
        return end - start if end > start else self.universe.end - start + end - self.universe.start

    def _next_token(self, index: int) -> int:
        return self.entries[(index + 1) % len(self.entries)].token

    def length(self, index: int) -> int:
        """The number of addresses that the entry at `index` owns."""
        return self.distance(self.entries[index].token, self._next_token(index))

    def spans(self, index: int) -> tuple[Range, ...]:
        """The ranges of the entry at `index`: one, or two if it wraps around."""
        token, following = self.entries[index].token, self._next_token(index)
        if following > token:
            return (Range(token, following),)
        head, tail = Range(self.universe.start, following), Range(token, self.universe.end)
        return (head, tail) if head.size else (tail,)

    def iter_ranges(self) -> Iterator[tuple[TokenEntry, Range]]:
        """All ranges with their entries, in the order of the tokens."""
        for index, entry in enumerate(self.entries):
            for span in self.spans(index):
                yield entry, span

    def ranges_of(self, peer: PeerName) -> list[Range]:
        """A peer's ranges, in order."""
        return sorted(span for at, entry in enumerate(self.entries) if entry.peer == peer for span in self.spans(at))

    def owner(self, number: int) -> PeerName:
        """The owner of an address. The ring must not be empty."""
        return self.entries[self._find_index(number)].peer

    def find_range(self, number: int) -> Range:
        """The range of the entry that owns an address. The ring must not be empty."""
        return next(span for span in self.spans(self._find_index(number)) if span.contains(number))

    def is_single(self, number: int) -> bool:
        """Whether an address has an entry to itself. The ring must not be empty."""
        return self.length(self._find_index(number)) == 1

    def may_split(self, requested: Range) -> bool:
        """Whether an untrusted client may request this range, which can add tokens that are never removed.

        In a large ring it may not, unless the range was split off before.
        """
        if len(self.entries) < _MAX_SPLIT_ENTRIES + _ENTRIES_PER_OWNER * len(self.owners()):
            return True
        if requested.size == 1:
            return self.is_single(requested.start)
        return any(requested.contains(entry.token) for entry in self.entries)

    def owners(self) -> set[PeerName]:
        return {entry.peer for entry in self.entries}

    def check(self, *, hints: bool = True) -> None:
        """Raise RingError if the ring is invalid. Without `hints`, free counts are not checked."""
        for before, entry in zip(self.entries, self.entries[1:], strict=False):
            if entry.token < before.token:
                raise RingError("Ring not sorted")
            if entry.token == before.token:
                raise RingError("Token appears twice in ring")
        if self.entries and not (
            self.universe.start <= self.entries[0].token and self.entries[-1].token < self.universe.end
        ):
            raise RingError("Token is out of range")
        for index, entry in enumerate(self.entries):
            if hints and entry.free > self.length(index):
                text = self.universe.address
                raise RingError(
                    f"Entry {text(entry.token)}-{text(self._next_token(index))} reporting too much free space:"
                    f" {entry.free} > {self.length(index)}"
                )

    def candidates(self, requested: Range, ourself: PeerName) -> dict[PeerName, int]:
        """The other peers with free addresses in a range, each with an upper bound of their number."""
        free_counts: dict[PeerName, int] = {}
        for entry, span in self.iter_ranges():
            spare = min(entry.free, span.clip(requested).size)
            if spare and entry.peer != ourself:
                free_counts[entry.peer] = free_counts.get(entry.peer, 0) + spare
        return free_counts

    def _find_index(self, number: int) -> int:
        index = bisect_right(self.entries, number, key=attrgetter("token")) - 1
        return index if index >= 0 else len(self.entries) - 1

    # --- changes: each returns a new ring ---

    def seeded(self, peers: Iterable[PeerName]) -> Ring:
        """The first ring, which divides the range among the peers by repeated halving, in the order of their names."""
        seeds = tuple(sorted(set(peers)))
        entries: list[TokenEntry] = []

        def split(start: int, end: int, owners: Sequence[PeerName]) -> None:
            if start == end:
                return
            if end - start == 1 or len(owners) == 1:
                entries.append(TokenEntry(start, owners[0], 0, end - start))
                return
            middle = start + (end - start) // 2
            split(start, middle, owners[: len(owners) // 2])
            split(middle, end, owners[len(owners) // 2 :])

        split(self.universe.start, self.universe.end, seeds)
        return self._replace(entries=tuple(entries), seeds=seeds)

    def granted(self, given: Range, peer: PeerName, ourself: PeerName) -> Ring:
        """The ring after a range of ours is granted to a peer. Raises ValueError if part of the range is not ours."""
        if not given.size or any(entry.peer != ourself for entry, span in self.iter_ranges() if span.clip(given).size):
            raise ValueError(f"{given} is not all ours to give")
        entries = {entry.token: entry for entry in self.entries}
        covering = self._find_index(given.start)
        end = self.universe.start if given.end == self.universe.end else given.end
        if end not in entries:
            following = self._next_token(self._find_index(given.end - 1))
            entries[end] = TokenEntry(end, ourself, 0, self.distance(end, following))
        first = min(self.distance(given.start, self._next_token(covering)), given.size)
        previous = self.entries[covering]
        if previous.token == given.start:
            entries[previous.token] = previous.changed(peer=peer, free=first)
        else:
            entries[previous.token] = previous.changed(free=self.distance(previous.token, given.start))
            entries[given.start] = TokenEntry(given.start, peer, 0, first)
        for entry in self.entries:
            if given.start < entry.token < given.end:
                entries[entry.token] = entry.changed(
                    peer=peer, free=min(entry.free, self.distance(entry.token, given.end))
                )
        return self._replace(entries=tuple(sorted(entries.values())))

    def reporting(self, ourself: PeerName, count: Callable[[Range], int]) -> Ring:
        """The ring with our current free counts; the same object if they have not changed."""
        entries = list(self.entries)
        for index, entry in enumerate(entries):
            if entry.peer == ourself:
                free = sum(map(count, self.spans(index)))
                if free != entry.free:
                    entries[index] = entry.changed(free=free)
        return self if entries == list(self.entries) else self._replace(entries=tuple(entries))

    def transferred(self, source: PeerName, heir: PeerName) -> Ring:
        """The ring after a takeover or handover of everything that one peer owned."""
        entries = (e.changed(peer=heir, by=_TRANSFER_VERSIONS) if e.peer == source else e for e in self.entries)
        return self._replace(entries=tuple(entries))

    def clamped(self) -> Ring:
        """The ring with each free count limited to its entry's size, since a count may date from before a split."""
        if all(entry.free <= self.length(index) for index, entry in enumerate(self.entries)):
            return self
        entries = (e._replace(free=min(e.free, self.length(i))) for i, e in enumerate(self.entries))
        return self._replace(entries=tuple(entries))


class RingCopy(NamedTuple):
    """A ring as a peer stores and sends it, not yet validated."""

    bounds: Range  # its address range
    holder: PeerName  # that peer
    entries: tuple[TokenEntry, ...]
    seeds: tuple[PeerName, ...]

    def to_ring(self, universe: Subnet) -> Ring:
        """The ring, for this address range, which must be equal to `bounds`."""
        return Ring(universe, self.entries, self.seeds)
