"""The learned addresses of each set, with their lifetimes and bounds. Sans-IO; times are monotonic seconds.

An element's comment has its lifetime and its name, so the kernel holds all that the next process needs. That one counts
the lifetime from its own start, since a response with a known address changes nothing in the kernel.
"""

from collections import OrderedDict
from collections.abc import Collection, Iterable, Iterator, Mapping
from typing import NamedTuple

from weave_py.npc.names.patterns import list_set_names
from weave_py.npc.names.responses import CLUSTER_DOMAIN, Resolution, format_name, list_asked_names

MAX_SET_ADDRESSES, MAX_NODE_ADDRESSES = 1000, 50_000
# The limit that RFC 8767 §4 recommends for caches.
MAX_LIFETIME_S = 7 * 24 * 3600
# nft limits a comment to 127 bytes.
_MAX_NAME_CHARACTERS = 119


class _Entry(NamedTuple):
    expires: float
    lifetime: int
    name: str


def parse_comment(comment: str) -> tuple[int, str]:
    """Return the lifetime and the name in an element's comment; 0 and an empty name if it has another form."""
    lifetime, _, name = comment.partition("s ")
    return (min(int(lifetime), MAX_LIFETIME_S), name) if lifetime.isdecimal() else (0, "")


class LearnedAddresses:
    """In each set, the address that was answered or used longest ago comes first."""

    def __init__(self, min_ttl: int) -> None:
        self._min_ttl = min_ttl
        self._sets: dict[str, OrderedDict[bytes, _Entry]] = {}
        self._count = 0
        # By set: the changed addresses, each with whether the set had it before.
        self._changes: dict[str, dict[bytes, bool]] = {}
        self.evictions = 0

    def __len__(self) -> int:
        return self._count

    @property
    def set_names(self) -> Collection[str]:
        return self._sets.keys()

    def add_set(self, set_name: str, elements: Iterable[tuple[bytes, str]], now: float) -> None:
        """Begin to learn for a set that has these addresses and comments."""
        entries = self._sets[set_name] = OrderedDict()
        for address, comment in elements:
            lifetime, name = parse_comment(comment)
            entries[address] = _Entry(now + max(lifetime, self._min_ttl), lifetime, name)
        self._count += len(entries)

    def remove_set(self, set_name: str) -> None:
        self._count -= len(self._sets.pop(set_name))
        self._changes.pop(set_name, None)

    def list_addresses(self, set_name: str) -> Collection[bytes]:
        return self._sets[set_name].keys()

    def format_comment(self, set_name: str, address: bytes) -> str:
        entry = self._sets[set_name][address]
        return f"{entry.lifetime}s {entry.name}"

    def take_changes(self) -> dict[str, dict[bytes, bool]]:
        """Return the addresses of each set that changed since the last call, and whether the set had them then."""
        changes, self._changes = self._changes, {}
        return changes

    # --- learning ---

    def learn(self, resolution: Resolution, now: float, cluster_domain: bytes = CLUSTER_DOMAIN) -> None:
        """Add the addresses to the sets of all patterns that cover the name that was asked."""
        names = list_asked_names(resolution, cluster_domain)
        for size in set(map(len, resolution.addresses)):
            records = [record for record in resolution.addresses.items() if len(record[0]) == size]
            for set_name, name in self._find_sets(names, size).items():
                text = format_name(name)
                if len(text) > _MAX_NAME_CHARACTERS:
                    text = "..." + text[3 - _MAX_NAME_CHARACTERS :]
                for address, ttl in records[:MAX_SET_ADDRESSES]:
                    self._add_address(set_name, address, text, min(max(ttl, self._min_ttl), MAX_LIFETIME_S), now)
                self._evict_oldest(set_name, len(self._sets[set_name]) - MAX_SET_ADDRESSES)
        # The largest set gives way, so that one namespace's wildcards cannot displace the few addresses of another.
        while self._count > MAX_NODE_ADDRESSES:
            largest = max(self._sets, key=lambda set_name: len(self._sets[set_name]))
            self._evict_oldest(largest, 1 + len(self._sets[largest]) // 10)

    def _find_sets(self, names: Iterable[bytes], size: int) -> dict[str, bytes]:
        found: dict[str, bytes] = {}
        for name in names:
            for set_name in list_set_names(name, size):
                if set_name in self._sets:
                    found.setdefault(set_name, name)
        return found

    def _add_address(self, set_name: str, address: bytes, name: str, lifetime: int, now: float) -> None:
        entries = self._sets[set_name]
        known = entries.pop(address, None)
        if known is not None and lifetime <= known.lifetime:
            entries[address] = _Entry(max(known.expires, now + lifetime), known.lifetime, known.name)
            return
        entries[address] = _Entry(now + lifetime, lifetime, name)
        self._count += known is None
        self._changes.setdefault(set_name, {}).setdefault(address, known is not None)

    def _evict_oldest(self, set_name: str, count: int) -> None:
        for _ in range(count):
            self._remove_address(set_name, next(iter(self._sets[set_name])))
            self.evictions += 1

    def _remove_address(self, set_name: str, address: bytes) -> None:
        del self._sets[set_name][address]
        self._count -= 1
        self._changes.setdefault(set_name, {}).setdefault(address, True)

    # --- expiry ---

    def list_candidates(self, now: float) -> Iterator[bytes]:
        """Yield the addresses whose use matters: those that have expired, and those that a bound may soon evict."""
        for entries in self._sets.values():
            is_crowded = 2 * len(entries) > MAX_SET_ADDRESSES or 2 * self._count > MAX_NODE_ADDRESSES
            yield from (address for address, entry in entries.items() if is_crowded or entry.expires <= now)

    def expire(self, now: float, used: Mapping[str, Collection[bytes]]) -> None:
        """Renew the addresses of each set that its pods' connections use; remove the other ones that have expired."""
        for set_name, entries in self._sets.items():
            for address, entry in list(entries.items()):
                if address in used.get(set_name, ()):
                    entries[address] = entry._replace(expires=max(entry.expires, now + self._min_ttl))
                    entries.move_to_end(address)
                elif entry.expires <= now:
                    self._remove_address(set_name, address)
