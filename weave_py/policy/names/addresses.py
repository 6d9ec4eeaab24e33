"""The learned addresses of each set, with their lifetimes and bounds. Sans-IO; times are monotonic seconds.

An element's comment has its lifetime and its first name; all names are saved with the aliases. The next process
counts the lifetime from its own start, since a response with a known address changes nothing in the kernel.

An address that expires or is evicted may have a connection that nobody has seen yet. It is therefore *retired*: it
leaves its set but keeps its names, until a later conntrack dump either brings it back or shows that it is unused.

The addresses of a deleted set are *saved* for the rest of their lifetime, since its policy may be created again.
"""

import contextlib
import json
import math
from collections import OrderedDict, defaultdict, deque
from collections.abc import Collection, Iterable, Iterator, Mapping
from itertools import chain, islice
from typing import NamedTuple

from weave_py.policy.names.aliases import AliasTargets, Origin
from weave_py.policy.names.patterns import ELLIPSIS, SET_PREFIXES, list_covering_patterns, list_set_names, make_set_name
from weave_py.policy.names.responses import CLUSTER_DOMAIN, Resolution, format_name, list_asked_names

MAX_SET_ADDRESSES, MAX_NODE_ADDRESSES = 10_000, 50_000
_MAX_RETIRED_ADDRESSES = 50_000
_MAX_RESPONSE_ADDRESSES = 1000
# Each address has room for some names. Those with more, such as a load balancer's, share the node's spare room.
_ADDRESS_NAMES, _SPARE_NAMES = 16, 10_000
_MAX_SAVED_NAMES = 10_000
# An address in use is renewed only after it has expired, at the check of each minute, and is saved at the next one.
_RENEWAL_DELAY_S = 180
# The limit that RFC 8767 §4 recommends for caches.
MAX_LIFETIME_S = 7 * 24 * 3600
# nft limits a comment to 127 bytes.
_MAX_NAME_CHARACTERS = 119


class _Entry(NamedTuple):
    expires: float
    lifetime: int
    # The first name is in the element's comment.
    names: tuple[str, ...]


def parse_comment(comment: str) -> tuple[int, str]:
    """Return the lifetime and the name in an element's comment; 0 and an empty name if it has another form."""
    lifetime, _, name = comment.partition("s ")
    return (min(int(lifetime), MAX_LIFETIME_S), name) if lifetime.isdecimal() else (0, "")


class LearnedAddresses:
    """The addresses that DNS has given for each name pattern.

    In each set, the address that was answered or used longest ago comes first.
    """

    def __init__(self, min_ttl: int) -> None:
        self._min_ttl = min_ttl
        self._sets: dict[str, OrderedDict[bytes, _Entry]] = {}
        self._count = 0
        self._spare_names = _SPARE_NAMES
        # By set and address: the entries of deleted sets, and the entries that an earlier learner left.
        self._saved: dict[tuple[str, bytes], _Entry] = {}
        self.aliases = AliasTargets()
        # By set and address, with the time of the retirement; the oldest comes first.
        self._retired: OrderedDict[tuple[str, bytes], tuple[_Entry, float]] = OrderedDict()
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
            saved = self._saved.pop((set_name, address), None)
            names = self._merge_names((name,), saved.names if saved else ())
            entries[address] = _Entry(now + max(lifetime, self._min_ttl), lifetime, names)
        self._count += len(entries)

    def inherit_addresses(self, patterns: Collection[str], now: float) -> None:
        """Give the sets of new patterns the known addresses whose names they cover."""
        self._expire_saved(now)
        for old_set, address, entry in list(self._list_entries()):
            for pattern, names in _group_by_pattern(entry.names, patterns).items():
                set_name, inherited = make_set_name(pattern, len(address)), entry._replace(names=tuple(names))
                is_valid = (old_set, address) in self._saved and entry.expires > now
                if is_valid or address in self._sets.get(old_set, ()):
                    self._add_address(set_name, address, inherited)
                elif address not in self._sets[set_name]:
                    self._retired[set_name, address] = inherited, now
        self._saved = {key: entry for key, entry in self._saved.items() if key[1] not in self._sets.get(key[0], ())}

    def remove_set(self, set_name: str) -> None:
        entries = self._sets.pop(set_name)
        self._count -= len(entries)
        self._changes.pop(set_name, None)
        self._saved.update((key, entry) for key, (entry, _) in self._retired.items() if key[0] == set_name)
        self._saved.update(((set_name, address), entry) for address, entry in entries.items())
        for key in list(islice(self._saved, max(0, len(self._saved) - _MAX_RETIRED_ADDRESSES))):
            del self._saved[key]

    def _list_entries(self) -> Iterator[tuple[str, bytes, _Entry]]:
        for set_name, entries in self._sets.items():
            yield from ((set_name, address, entry) for address, entry in entries.items())
        yield from ((*key, entry) for key, (entry, _) in self._retired.items() if key[0] in self._sets)
        yield from ((*key, entry) for key, entry in self._saved.items())

    def find_names(self, addresses: Collection[bytes]) -> dict[bytes, set[str]]:
        """Return the names of those addresses that are in a set, retired or saved."""
        names: dict[bytes, set[str]] = {}
        for _, address, entry in self._list_entries():
            if address in addresses:
                names.setdefault(address, set()).update(entry.names)
        return names

    def list_addresses(self, set_name: str) -> Collection[bytes]:
        return self._sets[set_name].keys()

    def format_comment(self, set_name: str, address: bytes) -> str:
        entry = self._sets[set_name][address]
        name = entry.names[0]
        if len(name) > _MAX_NAME_CHARACTERS:
            name = ELLIPSIS + name[len(ELLIPSIS) - _MAX_NAME_CHARACTERS :]
        return f"{entry.lifetime}s {name}"

    def take_changes(self) -> dict[str, dict[bytes, bool]]:
        """Return the addresses of each set that changed since the last call, and whether the set had them then."""
        changes, self._changes = self._changes, {}
        return changes

    # --- restarts ---

    def encode(self, epoch: float) -> str:
        """Return the aliases and the names, as two lines of JSON; `epoch` is the Unix time of monotonic 0."""
        further = ((*row, name) for row in self._list_entries() for name in row[2].names[1:])
        # The kernel has the first names for as long as their sets exist, so these give way.
        first = ((*key, entry, entry.names[0]) for key, entry in self._list_recent_entries())
        kept = islice(chain(further, first), _MAX_SAVED_NAMES)
        rows = [(set_name, address.hex(), name, epoch + entry.expires) for set_name, address, entry, name in kept]
        return f"{self.aliases.encode(epoch)}\n{json.dumps(rows[::-1])}"

    def _list_recent_entries(self) -> Iterator[tuple[tuple[str, bytes], _Entry]]:
        """Yield the latest entry of each set in turn, so that a crowded one displaces no other."""

        def list_set(set_name: str) -> Iterator[tuple[tuple[str, bytes], _Entry]]:
            return (((set_name, address), entry) for address, entry in reversed(self._sets[set_name].items()))

        sources = deque((*map(list_set, self._sets), reversed(self._saved.items())))
        while sources:
            if item := next(source := sources.popleft(), None):
                sources.append(source)
                yield item
        yield from ((key, entry) for key, (entry, _) in reversed(self._retired.items()))

    def restore(self, text: str, epoch: float, now: float) -> None:
        """Take the result of `encode`, before any set is added. Raises ValueError if it is damaged."""
        aliases, _, names = text.partition("\n")
        self.aliases.restore(aliases, epoch)
        try:
            for set_name, address, name, expires in json.loads(names or "[]"):
                saved = self._saved.get(key := (set_name, bytes.fromhex(address)))
                if len(key[1]) not in SET_PREFIXES:
                    raise ValueError(f"{address} is not an address")
                lifetime = math.ceil(self._limit_ttl(expires - epoch - now))
                its_names = tuple(dict.fromkeys((*(saved.names if saved else ()), str(name))))
                self._saved[key] = _Entry(
                    max(expires - epoch, saved.expires if saved else -math.inf), lifetime, its_names
                )
        except TypeError as error:
            raise ValueError(error) from None
        self._expire_saved(now)

    def _expire_saved(self, now: float) -> None:
        grace = max(self._min_ttl, _RENEWAL_DELAY_S)
        self._saved = {key: entry for key, entry in self._saved.items() if entry.expires + grace > now}

    # --- learning ---

    def learn(self, resolution: Resolution, now: float, cluster_domain: bytes = CLUSTER_DOMAIN) -> None:
        """Add the addresses to the sets of all patterns that cover the name that was asked, or an alias for it."""
        asked = list_asked_names(resolution, cluster_domain)
        origins = [Origin(name, math.inf) for name in asked]
        origins += (origin for name in asked for origin in self.aliases.list_origins(name, now))
        for origin in origins if resolution.alias_ttls else ():
            self._learn_aliases(origin, resolution, now)
        names = [origin.name for origin in origins]
        for size in set(map(len, resolution.addresses)):
            records = [record for record in resolution.addresses.items() if len(record[0]) == size]
            for set_name, covered in self._find_sets(names, size).items():
                texts = tuple(map(format_name, covered))
                for address, ttl in records[:_MAX_RESPONSE_ADDRESSES]:
                    lifetime = self._limit_ttl(ttl)
                    self._add_address(set_name, address, _Entry(now + lifetime, lifetime, texts))
                self._evict_oldest(set_name, len(self._sets[set_name]) - MAX_SET_ADDRESSES, now)
        # The largest set gives way, so that one namespace's wildcards cannot displace the few addresses of another.
        while self._count > MAX_NODE_ADDRESSES:
            largest = max(self._sets, key=lambda set_name: len(self._sets[set_name]))
            self._evict_oldest(largest, 1 + len(self._sets[largest]) // 10, now)

    def _limit_ttl(self, ttl: int) -> int:
        return min(max(ttl, self._min_ttl), MAX_LIFETIME_S)

    def _learn_aliases(self, origin: Origin, resolution: Resolution, now: float) -> None:
        # An alias holds for both families, and every pattern has a set for IPv4.
        if set_name := next(iter(self._find_sets([origin.name], 4)), ""):
            for target, ttl in zip(resolution.names[1:], resolution.alias_ttls, strict=True):
                origin = Origin(origin.name, min(origin.expires, now + self._limit_ttl(ttl)))
                self.aliases.add_target(set_name, target, origin)

    def _find_sets(self, names: Iterable[bytes], size: int) -> dict[str, list[bytes]]:
        found: dict[str, list[bytes]] = {}
        for name in names:
            for set_name in list_set_names(name, size):
                if set_name in self._sets:
                    found.setdefault(set_name, []).append(name)
        return found

    def _add_address(self, set_name: str, address: bytes, entry: _Entry) -> None:
        entries = self._sets[set_name]
        known = entries.pop(address, None)
        if known is None or entry.lifetime > known.lifetime:
            self._count += known is None
            self._changes.setdefault(set_name, {}).setdefault(address, known is not None)
        names = self._merge_names(known.names if known else (), entry.names)
        known = known or entry
        entries[address] = _Entry(max(known.expires, entry.expires), max(known.lifetime, entry.lifetime), names)

    def _merge_names(self, known: tuple[str, ...], added: Iterable[str]) -> tuple[str, ...]:
        room = max(len(known), _ADDRESS_NAMES)
        names = tuple(filter(None, dict.fromkeys((*known, *added))))[: room + self._spare_names]
        self._spare_names -= max(0, len(names) - room)
        return names or ("",)

    def _evict_oldest(self, set_name: str, count: int, now: float) -> None:
        for _ in range(count):
            self._retire_address(set_name, next(iter(self._sets[set_name])), now)
            self.evictions += 1

    def _retire_address(self, set_name: str, address: bytes, now: float) -> None:
        self._retired[set_name, address] = self._sets[set_name].pop(address), now
        while len(self._retired) > _MAX_RETIRED_ADDRESSES:
            self._retired.popitem(last=False)
        self._count -= 1
        self._changes.setdefault(set_name, {}).setdefault(address, True)

    # --- expiry ---

    def list_candidates(self, now: float) -> Iterator[bytes]:
        """Yield the addresses whose use matters: retired and expired ones, and those that a bound may soon evict."""
        yield from (address for _, address in self._retired)
        yield from (address for (_, address), entry in self._saved.items() if entry.expires <= now)
        for entries in self._sets.values():
            is_crowded = 2 * len(entries) > MAX_SET_ADDRESSES or 2 * self._count > MAX_NODE_ADDRESSES
            yield from (address for address, entry in entries.items() if is_crowded or entry.expires <= now)

    def expire(self, now: float, used: Mapping[str, Collection[bytes]]) -> None:
        """Renew the addresses of each set that its pods' connections use; retire the other ones that have expired.

        `now` is the time at which the candidates were listed.
        """
        self.aliases.expire(now)
        self._expire_saved(now)
        used = self._extend_to_covering_sets(used)
        for (set_name, address), (entry, retired_at) in list(self._retired.items()):
            if retired_at <= now:
                del self._retired[set_name, address]
                if set_name in self._sets and address in used.get(set_name, ()):
                    self._add_address(set_name, address, entry)
        for set_name, entries in self._sets.items():
            for address, entry in list(entries.items()):
                if address in used.get(set_name, ()):
                    entries[address] = entry._replace(expires=max(entry.expires, now + self._min_ttl))
                    entries.move_to_end(address)
                elif entry.expires <= now:
                    self._retire_address(set_name, address, now)
        taken = sum(max(0, len(entry.names) - _ADDRESS_NAMES) for _, _, entry in self._list_entries())
        self._spare_names = max(0, _SPARE_NAMES - taken)

    def _extend_to_covering_sets(self, used: Mapping[str, Collection[bytes]]) -> dict[str, set[bytes]]:
        """Count an address as used in every set that covers its name, since its pod's rule may change to any."""
        by_name: defaultdict[tuple[str, int], set[bytes]] = defaultdict(set)
        for set_name, address, entry in self._list_entries():
            if address in used.get(set_name, ()):
                for name in entry.names:
                    by_name[name, len(address)].add(address)
        extended = {set_name: set(used.get(set_name, ())) for set_name in self._sets}
        for (name, size), addresses in by_name.items():
            for pattern in list_covering_patterns(name):
                # A shortened or escaped name may not be a valid pattern.
                with contextlib.suppress(ValueError):
                    if (set_name := make_set_name(pattern, size)) in extended:
                        extended[set_name] |= addresses
        return extended

    def restore_evicted(self, now: float) -> None:
        """Put the retired addresses that are still valid back into their sets, where the next process finds them."""
        for (set_name, address), (entry, _) in self._retired.items():
            if set_name in self._sets and entry.expires > now:
                self._add_address(set_name, address, entry)


def _group_by_pattern(names: Iterable[str], patterns: Collection[str]) -> dict[str, list[str]]:
    covered: dict[str, list[str]] = {}
    for name in names:
        for pattern in list_covering_patterns(name):
            if pattern in patterns:
                covered.setdefault(pattern, []).append(name)
    return covered
