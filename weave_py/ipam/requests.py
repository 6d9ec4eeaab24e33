"""Chooses the peer to ask for addresses: one request for a range at a time, and none soon after a refusal.

An answer, a refusal or the next tick permits another request. A peer that refused, or could not be reached, is asked
last for a while, since the number of its free addresses is only a hint. Source: docs/protocol/ipam.md, "Requests for
space".
"""

from collections.abc import Iterable, Mapping
from random import Random

from mesh.base.names import PeerName
from weave_py.ipam.ranges import Range

_FORGET_AFTER_TICKS = 6


class Requests:
    """Requests in progress and refusals, counted in ticks."""

    def __init__(self, rng: Random) -> None:
        self._rng = rng
        self._tick = 0
        self._asked: dict[Range, PeerName] = {}
        self._refused: dict[tuple[Range, PeerName], int] = {}

    def choose(self, wanted: Range, candidates: Mapping[PeerName, int]) -> PeerName | None:
        """The peer to ask next, at random, weighted by free addresses; None while a request is under way."""
        if wanted in self._asked:
            return None
        fresh = [peer for peer in candidates if (wanted, peer) not in self._refused]
        ordered = sorted(fresh, key=lambda peer: -candidates[peer] * self._rng.random())
        if not ordered:
            return None
        self._asked[wanted] = ordered[0]
        return ordered[0]

    def asked(self, wanted: Range) -> PeerName | None:
        """The peer whose answer is awaited."""
        return self._asked.get(wanted)

    def answered(self, peer: PeerName) -> None:
        """A peer sent its ring, which is the form of an answer."""
        self._asked = {wanted: asked for wanted, asked in self._asked.items() if asked != peer}

    def refused(self, wanted: Range, peer: PeerName, *, reached: bool = True) -> None:
        """A peer has no free address in the range or, if not `reached`, can be asked again after the next tick."""
        if self._asked.get(wanted) == peer:
            del self._asked[wanted]
        # Record the refusal even if the peer's ring came first and was taken for the answer.
        self._refused[wanted, peer] = self._tick if reached else self._tick + 1 - _FORGET_AFTER_TICKS

    def tick(self, waiting: Iterable[Range]) -> None:
        """A tick passed; `waiting`: the ranges that operations still wait for."""
        self._tick += 1
        self._asked.clear()
        still = set(waiting)
        self._refused = {
            key: tick
            for key, tick in self._refused.items()
            if key[0] in still and self._tick - tick < _FORGET_AFTER_TICKS
        }
