"""The addresses of our ranges in the ring: free, in use, or withheld because another peer claims them.

Together they are exactly what the ring gives us, also after a loss. Source: docs/protocol/ipam.md, "Requests for
space".
"""

from bisect import bisect_left, insort
from collections.abc import Iterable, Iterator, Sequence
from math import inf

from weave_py.shared.ipam.interfaces import REMEMBERED_RELEASES
from weave_py.shared.ipam.ranges import MIN_SUBNET_ADDRESSES, Range, RangeSet, find_largest_block

# A peer's first block holds the pods of a full Kubernetes node. It is smaller once the donor has few such blocks left.
_FIRST_GRANT, _MIN_BLOCKS_LEFT = 256, 64


class RecentReleases:
    """The addresses that were freed last, as integers. `numbers` has them as runs; some may be in use again."""

    def __init__(self, released: Iterable[int] = ()) -> None:
        self.numbers = RangeSet()
        self._order: dict[int, None] = {}
        for number in released:
            self.add(number)

    def __iter__(self) -> Iterator[int]:
        """Iterate over the addresses, the oldest first."""
        return iter(self._order)

    def add(self, number: int) -> None:
        self._order.pop(number, None)
        self._order[number] = None
        self.numbers.add(Range(number, number + 1))
        if len(self._order) > REMEMBERED_RELEASES:
            del self._order[oldest := next(iter(self._order))]
            self.numbers.discard(Range(oldest, oldest + 1))


class AddressSpace:
    """Our addresses, as integers. `withheld` ones are unused but are not allocated; `used` is sorted."""

    def __init__(self) -> None:
        self.free = RangeSet()
        self.withheld = RangeSet()
        self.used: list[int] = []

    def used_in(self, bounds: Range) -> Sequence[int]:
        return self.used[bisect_left(self.used, bounds.start) : bisect_left(self.used, bounds.end)]

    def claim(self, number: int, *, withheld: bool = False) -> bool:
        """Take this address; False if it is not free. With `withheld`, withheld addresses may be taken, too."""
        if withheld:
            self.settle(number)
        if number not in self.free:
            return False
        self.free.discard(Range(number, number + 1))
        insort(self.used, number)
        return True

    def settle(self, number: int) -> None:
        """Make a withheld address free."""
        if number in self.withheld:
            self.withheld.discard(Range(number, number + 1))
            self.free.add(Range(number, number + 1))

    def release(self, number: int, withheld: Iterable[Range] = ()) -> None:
        """Free an address, or withhold it if it is disputed. Ignored for an address that is not in use."""
        index = bisect_left(self.used, number)
        if index == len(self.used) or self.used[index] != number:
            return
        del self.used[index]
        disputed = any(part.contains(number) for part in withheld)
        (self.withheld if disputed else self.free).add(Range(number, number + 1))

    def limit_grant(self, requested: Range, theirs: Iterable[Range]) -> int:
        """The most addresses for a peer that has used up `theirs`: a power of two, up to twice what it has.

        So an absent peer holds little more than it has needed, and a busy one asks only a few times.
        """
        first = min(_FIRST_GRANT, self.free.count(requested) // _MIN_BLOCKS_LEFT)
        size = max(MIN_SUBNET_ADDRESSES, first, 2 * sum(part.clip(requested).size for part in theirs))
        return 1 << (size.bit_length() - 1)

    def select_donation(
        self,
        requested: Range,
        beside: Sequence[Range] = (),
        kept: Sequence[Range] = (),
        limit: float = inf,
        top: float = 1.0,
    ) -> Range | None:
        """The block to donate from a range: aligned, at most half of the free addresses, and at most `limit`.

        It is outside `kept`. Among equals it is one that adjoins the ranges `beside`, else the last one, if possible
        within the first fraction `top` of the range.
        """
        starts, ends = {part.start for part in beside}, {part.end for part in beside}

        def adjoins(block: Range) -> bool:
            return block.start in ends or block.end in starts

        def rank(block: Range) -> tuple[int, bool, bool]:
            return block.size, adjoins(block), block.end <= ceiling

        ceiling = requested.start + int(requested.size * top)
        best = Range(requested.start, requested.start)
        for run in (self.free.minus(kept) if kept else self.free).within(requested):
            if run.size >= best.size:
                for block in _list_blocks(run, limit, ceiling):
                    best = max(block, best, key=rank)
        if not best.size:
            return None
        if best.size > self.free.count(requested) // 2:
            middle = best.start + best.size // 2
            lower, upper = Range(best.start, middle), Range(middle, best.end)
            best = lower if lower.size and adjoins(lower) and not adjoins(upper) else upper
        return best

    def donate(self, given: Range) -> None:
        """Remove a range that was granted to a peer."""
        self.free.discard(given)

    def update(self, ours: Iterable[Range], withheld: Iterable[Range] = ()) -> None:
        """Adopt our ranges in the ring, and the withheld ones among them. Used addresses outside them are dropped."""
        owned = RangeSet(ours)
        self.used = [number for number in self.used if number in owned]
        idle = owned.minus(Range(number, number + 1) for number in self.used)
        self.withheld = RangeSet(withheld).intersection(idle)
        self.free = idle.minus(self.withheld)


def _list_blocks(run: Range, limit: float, ceiling: int) -> Iterator[Range]:
    """Yield a run's largest aligned block, or else of the size `limit` the first, the last below `ceiling`, the last.

    A block at an end of the run adds one token to the ring, and one in its middle adds two.
    """
    largest = find_largest_block(run)
    if largest.size <= limit:
        yield largest
        return
    size = int(limit)
    first, last = run.start + -run.start % size, run.end - run.end % size - size
    for start in (first, max(first, min(last, ceiling - ceiling % size - size)), last):
        yield Range(start, start + size)
