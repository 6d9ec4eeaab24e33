"""The tombstones of a table, in a packed form.

Each is kept for half an hour, so where containers come and go they far outnumber the live entries. Only gossip and
status read them. A packed one takes about 200 bytes, a quarter of an entry with its indexes.
"""

from collections.abc import Iterator
from functools import lru_cache

from dns.entries import Identity, NameEntry
from mesh.base.names import PeerName


class Tombstones:
    """Removed entries, at most one of each identity."""

    def __init__(self) -> None:
        # The version and time of each removal, by origin and packed identity.
        self._by_origin: dict[PeerName, dict[str, tuple[int, int]]] = {}
        self._count = 0

    def __len__(self) -> int:
        return self._count

    def __iter__(self) -> Iterator[NameEntry]:
        """Unpack the entries one by one, in an order that is the same for equal contents."""
        for origin, removals in sorted(self._by_origin.items()):
            for key in sorted(removals):
                address, length, texts = key.split(" ", 2)
                yield NameEntry(texts[: int(length)], origin, texts[int(length) :], int(address, 16), *removals[key])

    def get(self, identity: Identity) -> NameEntry | None:
        removal = self._by_origin.get(identity.origin, {}).get(_pack_identity(identity))
        return None if removal is None else NameEntry(*identity, *removal)

    def put(self, entry: NameEntry) -> None:
        """Add a removed entry, or replace an earlier version of it."""
        removals, key = self._by_origin.setdefault(entry.origin, {}), _pack_identity(entry.identity)
        self._count += key not in removals
        removals[key] = _intern_removal(entry.version, entry.tombstone)

    def discard(self, identity: Identity) -> None:
        if self._by_origin.get(identity.origin, {}).pop(_pack_identity(identity), None):
            self._count -= 1

    def drop_origin(self, origin: PeerName) -> None:
        self._count -= len(self._by_origin.pop(origin, ()))

    def drop_before(self, time: int) -> None:
        """Forget the entries that were removed before this time, in Unix seconds."""
        # The dictionaries are rebuilt, since one that loses and gains keys grows to three times the size it needs.
        self._by_origin = {
            origin: unexpired
            for origin, removals in self._by_origin.items()
            if (unexpired := {key: removal for key, removal in removals.items() if removal[1] >= time})
        }
        self._count = sum(map(len, self._by_origin.values()))


def _pack_identity(identity: Identity) -> str:
    return f"{identity.address:x} {len(identity.hostname)} {identity.hostname}{identity.container}"


@lru_cache(maxsize=64)
def _intern_removal(version: int, tombstone: int) -> tuple[int, int]:
    """Share one tuple among the names that are removed in the same second."""
    return version, tombstone
