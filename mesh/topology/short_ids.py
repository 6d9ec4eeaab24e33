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

    __slots__ = ("_others", "_owners")

    def __init__(self) -> None:
        self._owners: dict[int, PeerName] = {}
        # Further claimants of an id, ascending; only for ids claimed more than once.
        self._others: dict[int, list[PeerName]] = {}

    def owner(self, short_id: int) -> PeerName | None:
        """The peer that an id stands for."""
        return self._owners.get(short_id)

    def others(self, short_id: int) -> list[PeerName]:
        """Peers that claim an id without owning it."""
        return list(self._others.get(short_id, ()))

    def add(self, short_id: int, name: PeerName) -> None:
        """Record that a peer claims an id."""
        owner = self._owners.get(short_id)
        if owner is None:
            self._owners[short_id] = name
        else:
            self._owners[short_id] = min(name, owner)
            insort(self._others.setdefault(short_id, []), max(name, owner))

    def remove(self, short_id: int, name: PeerName) -> None:
        """Withdraw a peer's claim to an id."""
        others = self._others.get(short_id)
        if self._owners[short_id] != name:
            assert others is not None
            others.remove(name)
        elif others:
            self._owners[short_id] = others.pop(0)
        else:
            del self._owners[short_id]
        if others is not None and not others:
            del self._others[short_id]

    def choose(self, rng: Random) -> int | None:
        """A random id that no peer claims; None if all are taken."""
        for _ in range(_RANDOM_ATTEMPTS):
            candidate = rng.randrange(SHORT_IDS)
            if candidate not in self._owners:
                return candidate
        free = [candidate for candidate in range(SHORT_IDS) if candidate not in self._owners]
        return rng.choice(free) if free else None
