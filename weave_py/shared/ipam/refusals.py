"""Remembers the peers whose rings do not fit ours, since a connection that they have dialled leaves no error here.

Such a peer redials with a backoff that grows with the time since its first attempt, and so does our memory. Sans-IO.
"""

from collections.abc import Iterable
from typing import NamedTuple

from mesh.base.names import PeerName

_MIN_MEMORY_S, _MAX_MEMORY_S = 15.0, 600.0
_MAX_PEERS = 16
_MAX_OWNERS = 5000

# The peers that founded a ring, which identify it.
Seeds = frozenset[PeerName]


class _Refusal(NamedTuple):
    error: str
    first_at: float
    last_at: float


class RefusedRings:
    """The refusals by the peer that holds the ring."""

    def __init__(self) -> None:
        self._refusals: dict[PeerName, _Refusal] = {}
        # The errors since the last tick, which gives them their time.
        self._new: dict[PeerName, str] = {}
        self._now = 0.0
        # The owners are given by nickname. These do not expire, since a peer keeps its ring while it is down.
        self.seeds_by_owner: dict[str, Seeds] = {}

    def record_owners(self, seeds: Seeds, nicknames: Iterable[str]) -> None:
        for nickname in nicknames:
            if len(self.seeds_by_owner) < _MAX_OWNERS:
                self.seeds_by_owner[nickname] = seeds

    def record_error(self, peer: PeerName, error: str) -> None:
        if len({peer, *self._new, *self._refusals}) <= _MAX_PEERS:
            self._new[peer] = error

    def forget_peer(self, peer: PeerName) -> None:
        self._new.pop(peer, None)
        self._refusals.pop(peer, None)

    def tick(self, now: float) -> None:
        """Give new refusals their time, and expire old ones. `now` is a monotonic time in seconds."""
        self._refusals = {peer: row for peer, row in self._refusals.items() if now - row.last_at < _MAX_MEMORY_S}
        for peer, error in self._new.items():
            previous = self._refusals.get(peer)
            self._refusals[peer] = _Refusal(error, previous.first_at if previous else now, now)
        self._new, self._now = {}, now

    def list_errors(self) -> dict[PeerName, str]:
        """Return the errors of the peers that may still be dialling."""
        return {
            peer: row.error
            for peer, row in self._refusals.items()
            if self._now - row.last_at < _MIN_MEMORY_S + 2 * (row.last_at - row.first_at)
        } | self._new
