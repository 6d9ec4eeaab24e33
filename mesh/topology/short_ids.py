"""Short ids: 12-bit numbers that stand for peers in VXLAN packets.

If several peers claim an id, the lowest name owns it. A peer that loses its own id to a lower name chooses another.
A router first tries the id that is derived from its name, so it has the same id after a restart.
Source: docs/protocol/topology.md, "Short ids".
"""

import hashlib
from bisect import insort
from random import Random

from mesh.base.names import PeerName

SHORT_IDS = 4096
_RANDOM_ATTEMPTS = 10


def default_short_id(name: PeerName) -> int:
    """The id with which a router of this name starts, unless it inherits one."""
    digest = hashlib.blake2b(str(int(name)).encode(), digest_size=8).digest()
    return int.from_bytes(digest, "big") % SHORT_IDS


class ShortIds:
    """The peers that claim each id."""

    def __init__(self) -> None:
        # The claimants are in ascending order, so the owner comes first. No list is empty.
        self._claimants: dict[int, list[PeerName]] = {}

    def owner(self, short_id: int) -> PeerName | None:
        """The peer that an id stands for."""
        return self._claimants[short_id][0] if short_id in self._claimants else None

    def others(self, short_id: int) -> list[PeerName]:
        """Peers that claim an id without owning it."""
        return self._claimants.get(short_id, [])[1:]

    def add(self, short_id: int, name: PeerName) -> None:
        """Record that a peer claims an id."""
        insort(self._claimants.setdefault(short_id, []), name)

    def remove(self, short_id: int, name: PeerName) -> None:
        """Withdraw a peer's claim to an id."""
        self._claimants[short_id].remove(name)
        if not self._claimants[short_id]:
            del self._claimants[short_id]

    def choose(self, rng: Random) -> int | None:
        """A random id that no peer claims; None if all are taken."""
        for _ in range(_RANDOM_ATTEMPTS):
            candidate = rng.randrange(SHORT_IDS)
            if candidate not in self._claimants:
                return candidate
        free = [candidate for candidate in range(SHORT_IDS) if candidate not in self._claimants]
        return rng.choice(free) if free else None
