"""The removed names of a table, packed.

Each is kept for half an hour, so where containers come and go they outnumber the existing ones many times. Only gossip
and status read them. Packed, one takes about 200 bytes, a quarter of an entry with its indexes.
"""

from collections.abc import Iterator
from functools import lru_cache

from dns.entries import Entry, Identity
from mesh.base.names import PeerName


class Tombstones:
    """Removed entries, at most one of each identity."""

    def __init__(self) -> None:
        # By origin and packed identity: version and time of removal.
        self._by_origin: dict[PeerName, dict[str, tuple[int, int]]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[Entry]:
        """Unpack one after another, in an order that is the same for equal contents."""
        for origin, held in sorted(self._by_origin.items()):
            for key in sorted(held):
                address, length, texts = key.split(" ", 2)
                yield Entry(texts[: int(length)], origin, texts[int(length) :], int(address, 16), *held[key])

    def get(self, identity: Identity) -> Entry | None:
        removal = self._by_origin.get(identity.origin, {}).get(_packed(identity))
        return None if removal is None else Entry(*identity, *removal)

    def put(self, entry: Entry) -> None:
        """Add a removed entry, or replace an earlier version of it."""
        held, key = self._by_origin.setdefault(entry.origin, {}), _packed(entry.identity)
        self._count += key not in held
        held[key] = _shared(entry.version, entry.tombstone)

    def discard(self, identity: Identity) -> None:
        if self._by_origin.get(identity.origin, {}).pop(_packed(identity), None):
            self._count -= 1

    def drop_origin(self, origin: PeerName) -> None:
        self._count -= len(self._by_origin.pop(origin, ()))

    def drop_before(self, time: int) -> None:
        """Forget the entries that were removed before this time, in Unix seconds."""
        # Dictionaries are made anew, since one that loses and gains keys grows to three times its need.
        self._by_origin = {
            origin: kept
            for origin, held in self._by_origin.items()
            if (kept := {key: removal for key, removal in held.items() if removal[1] >= time})
        }
        self._count = sum(map(len, self._by_origin.values()))


def _packed(identity: Identity) -> str:
    return f"{identity.address:x} {len(identity.hostname)} {identity.hostname}{identity.container}"


@lru_cache(maxsize=64)
def _shared(version: int, tombstone: int) -> tuple[int, int]:
    """One object for the names that are removed in the same second."""
    return version, tombstone
