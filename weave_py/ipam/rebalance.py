"""Chooses parts to return to a neighbour in the ring, so that the ring does not break into ever more pieces.

A request for space may split off a part, and tokens are never removed. A small part that was empty for long is
therefore given to the owner beside it, if that one owns more (with equal sizes: has the lower name), so that two
neighbours never exchange parts forever. The giver keeps much more than it returns, so that it need not ask again soon.
For the receiver it is an ordinary grant.
"""

from collections.abc import Callable, Iterator

from mesh.base.names import PeerName
from weave_py.ipam.ranges import Range
from weave_py.ipam.ring import Ring
from weave_py.ipam.space import Space

# How long a part must have been empty. Only one is returned at a time.
_EMPTY_FOR_S = 600.0
_INTERVAL_S = 60.0
# Free addresses that we keep for each one given back.
_KEPT_PER_RETURNED = 4


class Rebalancer:
    """Decides at every tick; times are seconds of a monotonic clock."""

    def __init__(self, ourself: PeerName) -> None:
        self._ourself = ourself
        self._empty: dict[Range, float] = {}
        self._last = -_INTERVAL_S

    def due(
        self, ring: Ring, space: Space, is_known: Callable[[PeerName], bool], now: float
    ) -> tuple[Range, PeerName] | None:
        """A part to return now, and its receiver; or None."""
        pieces = list(_pieces(ring))
        empty = [piece for piece, owner in pieces if owner == self._ourself and space.free.count(piece) == piece.size]
        self._empty = {piece: self._empty.get(piece, now) for piece in empty}
        if now - self._last < _INTERVAL_S:
            return None
        for index, (piece, _) in enumerate(pieces):
            needed = (1 + _KEPT_PER_RETURNED) * piece.size
            if now - self._empty.get(piece, now) < _EMPTY_FOR_S or space.free.size < needed:
                continue
            beside = [pieces[at] for at in (index - 1, index + 1) if 0 <= at < len(pieces)]
            larger = [
                (other.size, -owner, owner)
                for other, owner in beside
                if (other.size, -owner) > (piece.size, -self._ourself) and is_known(owner)
            ]
            if larger:
                self._last = now
                return piece, max(larger)[2]
        return None


def _pieces(ring: Ring) -> Iterator[tuple[Range, PeerName]]:
    """The range in order, in parts of one owner each."""
    piece: Range | None = None
    last = None
    for span, owner in sorted((span, entry.peer) for entry, span in ring.divided()):
        if piece is not None and last is not None:
            if owner == last:
                piece = Range(piece.start, span.end)
                continue
            yield piece, last
        piece, last = span, owner
    if piece is not None and last is not None:
        yield piece, last
