"""Chooses the peer from which to request space. Only one request for each range is outstanding at a time.

A ring update, a denial or the next tick permits another request. A peer that denied one, or was unreachable, is skipped
for a while, since its free count is only a hint. One that did not respond is asked last: it may be in the mesh with a
full disk, or without IPAM. Source: docs/protocol/ipam.md, "Requests for space".
"""

from collections.abc import Iterable, Mapping
from random import Random

from mesh.base.names import PeerName
from weave_py.shared.ipam.ranges import Range

# A peer that denied a request is not asked again for this long, since its free count is only a hint.
_DENIAL_MEMORY_TICKS = 6
# A peer that did not respond is asked last for this long, which outlasts the retries of clients.
_SILENCE_MEMORY_TICKS = 60


class SpaceRequests:
    """The outstanding requests and recent denials. Time is counted in ticks."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._tick = 0
        self._outstanding: dict[Range, PeerName] = {}
        self._denied_until: dict[tuple[Range, PeerName], int] = {}
        self._silent_until: dict[PeerName, int] = {}

    def choose_peer(self, requested: Range, candidates: Mapping[PeerName, int]) -> PeerName | None:
        """Choose a peer at random, weighted by free addresses; None while a request is outstanding."""
        if requested in self._outstanding:
            return None
        eligible = [peer for peer in candidates if (requested, peer) not in self._denied_until]
        if eligible:
            self._outstanding[requested] = max(
                eligible, key=lambda peer: (-self._silent_until.get(peer, 0), candidates[peer] * self._rng.random())
            )
        return self._outstanding.get(requested)

    def outstanding_peer(self, requested: Range) -> PeerName | None:
        """The peer whose response is outstanding."""
        return self._outstanding.get(requested)

    def on_ring_update(self, peer: PeerName) -> None:
        """End the requests to a peer that sent its ring, which is how it responds."""
        self._silent_until.pop(peer, None)
        self._outstanding = {requested: target for requested, target in self._outstanding.items() if target != peer}

    def record_denial(self, requested: Range, peer: PeerName, *, reached: bool = True) -> None:
        """Record that a peer has no free address in the range. If it was not `reached`, skip it only for this tick."""
        if self._outstanding.get(requested) == peer:
            del self._outstanding[requested]
        # The denial is recorded even if the peer's ring came first and was taken for the response.
        self._denied_until[requested, peer] = self._tick + (_DENIAL_MEMORY_TICKS if reached else 1)

    def tick(self, waiting: Iterable[Range]) -> None:
        """Expire requests and denials. `waiting`: the ranges that operations still wait for."""
        self._tick += 1
        self._silent_until = {peer: end for peer, end in self._silent_until.items() if self._tick < end}
        self._silent_until |= dict.fromkeys(self._outstanding.values(), self._tick + _SILENCE_MEMORY_TICKS)
        self._outstanding.clear()
        awaited = set(waiting)
        self._denied_until = {
            key: end for key, end in self._denied_until.items() if key[0] in awaited and self._tick < end
        }
