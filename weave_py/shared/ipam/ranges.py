"""Sets of addresses as integers: half-open ranges, subnets, and aligned blocks.

An integer has no width, so only `Subnet`, texts and `weave_py/shared/ipam/wire.py` distinguish IPv4 from IPv6.
"""

from bisect import bisect_left, bisect_right
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from weave_py.shared.ipam.interfaces import Address, Cidr, IpamError

MIN_SUBNET_ADDRESSES = 4


class Range(NamedTuple):
    """The addresses from `start` up to but not including `end`; empty if `end` is not larger."""

    start: int = 0
    end: int = 0

    @property
    def size(self) -> int:
        return max(0, self.end - self.start)

    def clip(self, other: Range) -> Range:
        """The intersection of two ranges."""
        return Range(max(self.start, other.start), min(self.end, other.end))

    def contains(self, number: int) -> bool:
        return self.start <= number < self.end


def find_largest_block(within: Range) -> Range:
    """The largest aligned block whose size is a power of two; among equals, the one that Weave Net 2.8 takes."""
    start, size = within.start, within.size
    block = 1 << (size.bit_length() - 1)
    rest, offset = size % block, start % block
    if offset == 0:
        return Range(start, start + block)
    if block - offset <= rest:
        return Range(start + block - offset, start + 2 * block - offset)
    half = block // 2
    if half >= offset:
        return Range(start + half - offset, start + 2 * half - offset)
    return Range(start + block - offset, start + block - offset + half)


class Subnet(NamedTuple):
    """An IPv4 or IPv6 network."""

    first: Address
    prefix_len: int

    @classmethod
    def parse(cls, text: str) -> Subnet:
        """Parse `10.32.0.0/12`. Raises IpamError with the texts of Weave Net 2.8."""
        cidr = Cidr.parse(text)
        subnet = cls(cidr.addr, cidr.prefix_len)
        if subnet.start % subnet.size:
            raise IpamError(f"invalid subnet - bits after network prefix are not all zero: {text}")
        if subnet.size < MIN_SUBNET_ADDRESSES:
            raise IpamError(f"invalid subnet - smaller than minimum size {MIN_SUBNET_ADDRESSES}: {text}")
        if subnet.prefix_len == 0:
            raise IpamError(f"invalid subnet - it has no network prefix: {text}")
        return subnet

    def __str__(self) -> str:
        return f"{self.first}/{self.prefix_len}"

    @property
    def start(self) -> int:
        return int(self.first)

    @property
    def size(self) -> int:
        return 1 << (self.first.max_prefixlen - self.prefix_len)

    @property
    def end(self) -> int:
        return self.start + self.size

    @property
    def range(self) -> Range:
        return Range(self.start, self.end)

    @property
    def hosts(self) -> Range:
        """All addresses except the network's first and last, which can only be claimed."""
        return Range(self.start + 1, self.end - 1)

    def address(self, number: int) -> Address:
        """Convert an integer to an address of this family."""
        return type(self.first)(number)

    def contains(self, address: Address) -> bool:
        return address.version == self.first.version and self.range.contains(int(address))

    def overlaps(self, other: Subnet) -> bool:
        return self.first.version == other.first.version and self.range.clip(other.range).size > 0


class RangeSet:
    """A set of integers, stored as runs that neither touch nor overlap."""

    __slots__ = ("_ends", "_starts")

    def __init__(self, ranges: Iterable[Range] = ()) -> None:
        self._starts: list[int] = []
        self._ends: list[int] = []
        for span in ranges:
            self.add(span)

    def __iter__(self) -> Iterator[Range]:
        return map(Range, self._starts, self._ends, strict=True)

    def __bool__(self) -> bool:
        return bool(self._starts)

    def __eq__(self, other: object) -> bool:
        return isinstance(other, RangeSet) and self._starts == other._starts and self._ends == other._ends

    def __repr__(self) -> str:
        return f"RangeSet({list(map(tuple, self))})"

    def __contains__(self, number: int) -> bool:
        index = bisect_right(self._starts, number) - 1
        return index >= 0 and number < self._ends[index]

    @property
    def size(self) -> int:
        return sum(self._ends) - sum(self._starts)

    def add(self, new: Range) -> None:
        """Add a range; adjacent runs are joined."""
        if new.size == 0:
            return
        first = bisect_left(self._ends, new.start)
        last = bisect_right(self._starts, new.end)
        if first < last:
            new = Range(min(new.start, self._starts[first]), max(new.end, self._ends[last - 1]))
        self._starts[first:last] = [new.start]
        self._ends[first:last] = [new.end]

    def discard(self, removed: Range) -> None:
        """Remove a range; numbers that are not in the set are ignored."""
        if removed.size == 0:
            return
        first = bisect_right(self._ends, removed.start)
        last = bisect_left(self._starts, removed.end)
        if first >= last:
            return
        left = Range(self._starts[first], removed.start)
        right = Range(removed.end, self._ends[last - 1])
        remainders = [run for run in (left, right) if run.size]
        self._starts[first:last] = [run.start for run in remainders]
        self._ends[first:last] = [run.end for run in remainders]

    def within(self, bounds: Range) -> Iterator[Range]:
        """The runs inside the bounds, clipped to them."""
        index = bisect_right(self._ends, bounds.start)
        while bounds.size and index < len(self._starts) and self._starts[index] < bounds.end:
            yield Range(self._starts[index], self._ends[index]).clip(bounds)
            index += 1

    def count(self, bounds: Range) -> int:
        return sum(run.size for run in self.within(bounds))

    def minus(self, others: Iterable[Range]) -> RangeSet:
        difference = RangeSet()
        difference._starts, difference._ends = self._starts[:], self._ends[:]
        for span in others:
            difference.discard(span)
        return difference

    def intersection(self, others: RangeSet) -> RangeSet:
        return RangeSet(part for span in others for part in self.within(span))
