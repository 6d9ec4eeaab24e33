"""Defragments the ring by returning empty ranges to their neighbours.

A request for space may split off a range, and tokens are never removed. A small range that was empty for long is
therefore given to the owner beside it, if that owner's range is larger (or equal, and its name lower), so that two
neighbours never exchange ranges forever. The donor keeps much more than it returns, so that it need not request space
again soon. For the receiver it is an ordinary grant.
"""

from collections.abc import Callable, Iterator
from itertools import groupby

from mesh.base.names import PeerName
from weave_py.shared.ipam.ranges import Range
from weave_py.shared.ipam.ring import Ring
from weave_py.shared.ipam.space import AddressSpace

# To avoid churn, a range is returned to a neighbour only after it was empty for long, and only one in each
# interval.
REBALANCE_EMPTY_S = 600.0
_REBALANCE_INTERVAL_S = 60.0
# The number of free addresses that we keep for each one that we return.
_KEPT_PER_RETURNED = 4


class Rebalancer:
    """Chooses a range to return, at every tick. Times are seconds of a monotonic clock."""

    def __init__(self, ourself: PeerName) -> None:
        self._ourself = ourself
        self._empty_since: dict[Range, float] = {}
        self._pieces: tuple[Ring | None, list[tuple[Range, PeerName]]] = None, []
        self._returned_at = -_REBALANCE_INTERVAL_S

    def select_donation(
        self, ring: Ring, space: AddressSpace, is_known: Callable[[PeerName], bool], now: float
    ) -> tuple[Range, PeerName] | None:
        """A range to return now, and its receiver; or None."""
        if self._pieces[0] is not ring:
            self._pieces = ring, list(_join_ranges(ring))
        pieces = self._pieces[1]
        empty = [piece for piece, owner in pieces if owner == self._ourself and space.free.count(piece) == piece.size]
        self._empty_since = {piece: self._empty_since.get(piece, now) for piece in empty}
        if now - self._returned_at < _REBALANCE_INTERVAL_S:
            return None
        for index, (piece, _) in enumerate(pieces):
            needed = (1 + _KEPT_PER_RETURNED) * piece.size
            if now - self._empty_since.get(piece, now) < REBALANCE_EMPTY_S or space.free.size < needed:
                continue
            neighbours = [pieces[position] for position in (index - 1, index + 1) if 0 <= position < len(pieces)]
            larger = [
                (other.size, -owner, owner)
                for other, owner in neighbours
                if (other.size, -owner) > (piece.size, -self._ourself) and is_known(owner)
            ]
            if larger:
                self._returned_at = now
                return piece, max(larger)[2]
        return None


def _join_ranges(ring: Ring) -> Iterator[tuple[Range, PeerName]]:
    """The longest ranges that have a single owner, in address order."""
    spans = sorted((span, entry.peer) for entry, span in ring.iter_ranges())
    for owner, group in groupby(spans, key=lambda pair: pair[1]):
        adjacent = [span for span, _ in group]
        yield Range(adjacent[0].start, adjacent[-1].end), owner
