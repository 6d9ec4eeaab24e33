"""The table of all names in the mesh for one address family: those registered on this host, and those of other peers.

Only this router changes the entries that it registered; of other entries it keeps the newest version. When peers gossip
an entry of a previous incarnation that we no longer have, we delete it. Every change of a live entry is reported, so
that cached responses can be invalidated. Source: docs/protocol/dns.md, "Merge". Sans-IO.
"""

from collections import Counter
from collections.abc import Callable, Collection, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from functools import lru_cache

from dns.entries import (
    TOMBSTONE_LIFE_S,
    Identity,
    NameEntry,
    is_below,
    is_valid_text,
    merge_entries,
    qualify_name,
    table_order,
)
from dns.interfaces import HOST_CONTAINER
from mesh.base.names import PeerName

_MASK = (1 << 64) - 1
# The limit of names from other peers. Each takes about a kilobyte.
MAX_NAMES = 250_000
# A higher version could overflow its 64 bits when we increment it, and the table could no longer be encoded.
_MAX_VERSION = 2**62
# From this version on, an entry is the name for reverse lookups. Weave Net relays it like any other version.
_PRIMARY_VERSION = 10**9
OnChange = Callable[[str, int], None]


class Tombstones:
    """Removed entries, at most one of each identity, in a packed form.

    Each is kept for half an hour, so where containers come and go they far outnumber the live entries. Only gossip and
    status read them. A packed one takes about 200 bytes, a quarter of an entry with its indexes.
    """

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


@dataclass(slots=True, eq=False, repr=False)
class MergeResult:
    """The result of merging a message."""

    accepted: list[NameEntry] = field(default_factory=list)  # relayed if the message was a broadcast
    updates: list[NameEntry] = field(default_factory=list)  # relayed if it was gossip
    ours: list[NameEntry] = field(default_factory=list)  # entries of our own to announce again
    unknown_origins: list[NameEntry] = field(default_factory=list)  # the entries whose origin is not in the mesh


class NameTable:
    """The entries of one address family. `changed(lower-cased hostname, address)` is called for every change."""

    def __init__(self, ourself: PeerName, domain: str, known: Callable[[PeerName], bool], invalidate: OnChange) -> None:
        self._ourself = ourself
        self.domain = qualify_name(domain)
        self.knows = known
        self._on_change = invalidate
        # The live entries, and their indexes.
        self._entries: dict[Identity, NameEntry] = {}
        self._by_name: dict[str, dict[Identity, None]] = {}
        self._by_address: dict[int, dict[Identity, None]] = {}
        self._by_origin: dict[PeerName, dict[Identity, None]] = {}
        self._tombstones = Tombstones()
        # The hosts that alone may have a lower-cased name. Other entries of it are gossiped, but not served.
        self._reserved: Mapping[str, Collection[PeerName]] = {}
        # The hosts of which only one lower-cased name is served, and only with these addresses.
        self._restricted: Mapping[PeerName, tuple[str, Collection[int]]] = {}
        # The number of names from other peers that were refused because they were too many or invalid.
        self.refused = 0
        self.generation = 0
        # The sum of the live entries' fingerprints, which does not depend on their order.
        self.digest = 0
        self._origin_digests: Counter[PeerName] = Counter()

    def __len__(self) -> int:
        return len(self._entries) + len(self._tombstones)

    @property
    def live(self) -> int:
        """The number of live entries."""
        return len(self._entries)

    def summarize(self, without: Collection[PeerName]) -> tuple[int, int]:
        """The digest and the number of the live entries, without those of some peers."""
        digest = self.digest - sum(self._origin_digests[name] for name in without)
        return digest & _MASK, self.live - sum(len(self._by_origin.get(name, ())) for name in without)

    # --- lookups ---

    def entries(self, *, removed: bool = True) -> list[NameEntry]:
        """The entries in table order; `removed` includes tombstones."""
        return sorted(self if removed else self._entries.values(), key=table_order)

    def __iter__(self) -> Iterator[NameEntry]:
        """All entries, in an order that is the same for equal tables."""
        yield from sorted(self._entries.values())
        yield from self._tombstones

    def own(self) -> list[NameEntry]:
        return [self._entries[identity] for identity in self._by_origin.get(self._ourself, ())]

    def own_at(self, address: int) -> list[NameEntry]:
        identities = self._by_address.get(address, ())
        return [self._entries[identity] for identity in identities if identity.origin == self._ourself]

    def has(self, name: str) -> bool:
        """Whether a lower-cased name has an address."""
        return bool(self.list_served(name))

    def addresses(self, name: str) -> list[int]:
        """The distinct addresses of a lower-cased name."""
        return list(dict.fromkeys(identity.address for identity in self.list_served(name)))

    def addresses_of(self, name: str, *containers: str) -> set[int]:
        """The addresses of a lower-cased name that were registered for one of these containers."""
        return {identity.address for identity in self.list_served(name) if identity.container in containers}

    def hostnames(self, address: int) -> list[str]:
        """Return the names of an address in table order, with the primary ones first."""
        entries = [self._entries[identity] for identity in self._by_address.get(address, ()) if self._serves(identity)]
        entries.sort(key=lambda entry: (entry.version < _PRIMARY_VERSION, table_order(entry)))
        return [entry.hostname for entry in entries]

    def list_names_of(self, address: int, origin: PeerName) -> list[str]:
        """Return the served names that one host has registered for an address."""
        identities = filter(self._serves, self._by_address.get(address, ()))
        return [identity.hostname for identity in identities if identity.origin == origin]

    # --- names of hosts ---

    def reserve_names(self, reserved: Mapping[str, Collection[PeerName]]) -> None:
        """Serve each of these lower-cased names only with the addresses of its hosts. This replaces earlier ones."""
        previous, self._reserved = self._reserved, reserved
        for name in previous.keys() | reserved.keys():
            if previous.get(name) != reserved.get(name):
                for identity in self._by_name.get(name, ()):
                    self._on_change(name, identity.address)

    def restrict_hosts(self, restricted: Mapping[PeerName, tuple[str, Collection[int]]]) -> None:
        """Serve of each of these hosts only its name and addresses. This replaces earlier restrictions."""
        previous, self._restricted = self._restricted, restricted
        for host in previous.keys() | restricted.keys():
            if previous.get(host) != restricted.get(host):
                for identity in self._by_origin.get(host, ()):
                    self._on_change(identity.hostname.lower(), identity.address)

    def list_hidden(self) -> list[NameEntry]:
        """The live entries that are not served because their name is reserved."""
        identities = (identity for name in self._reserved for identity in self._by_name.get(name, ()))
        return [
            self._entries[each] for each in identities if not (each.origin in self._restricted or self._serves(each))
        ]

    def list_host_entries(self, name: str, host: PeerName) -> list[NameEntry]:
        """The entries of a lower-cased name that a host has registered for its own addresses."""
        identities = self._by_name.get(name, ())
        return [self._entries[each] for each in identities if (each.origin, each.container) == (host, HOST_CONTAINER)]

    def list_served(self, name: str) -> Collection[Identity]:
        """The live entries of a lower-cased name, without the hidden ones."""
        identities = self._by_name.get(name, ())
        return list(filter(self._serves, identities)) if self._restricted or name in self._reserved else identities

    def _serves(self, identity: Identity) -> bool:
        name, only = identity.hostname.lower(), self._restricted.get(identity.origin)
        if only is not None and (name != only[0] or identity.address not in only[1]):
            return False
        hosts = self._reserved.get(name)
        return hosts is None or (identity.origin in hosts and identity.container == HOST_CONTAINER)

    # --- own entries: each method returns the entries to broadcast ---

    def add(self, hostname: str, container: str, address: int, *, is_primary: bool = False) -> list[NameEntry]:
        """Register a name. Returns nothing, and does nothing, if it is not below the domain."""
        hostname = qualify_name(hostname)
        if not is_below(hostname, self.domain):
            return []
        entry = NameEntry(hostname, self._ourself, container, address, _PRIMARY_VERSION if is_primary else 0)
        if known := self._find_entry(entry.identity):
            if known.live and known.version >= entry.version:
                return [known]
            entry = entry._replace(version=max(entry.version, known.version + 1))
        self._store_entry(entry)
        return [entry]

    def delete(
        self, now: int, *, hostname: str | None = None, container: str | None = None, address: int | None = None
    ) -> list[NameEntry]:
        """Remove our entries that match all given selectors. Hostnames match in any case."""
        lowered = None if hostname is None else qualify_name(hostname).lower()
        tombstones = []
        for entry in self.own() if address is None else self.own_at(address):
            if lowered is not None and entry.hostname.lower() != lowered:
                continue
            if container in (None, entry.container):
                tombstones.append(entry.as_tombstone(now))
        for entry in tombstones:
            self._store_entry(entry)
        return merge_entries(tombstones)

    # --- entries of other peers ---

    def receive(self, entries: Sequence[NameEntry], now: int) -> MergeResult:
        """Merge the entries of a message. If it has two versions of an entry, the higher one counts."""
        received = MergeResult()
        for theirs in merge_entries(entries):
            if theirs.version > _MAX_VERSION:
                self.refused += 1
                continue
            entry = theirs
            if entry.origin == self._ourself:
                entry = self._refute_entry(theirs, now)
                if entry is not theirs:
                    received.ours.append(entry)
            elif not self.knows(entry.origin):
                received.unknown_origins.append(entry)
                continue
            known = self._find_entry(entry.identity)
            if known is None and not self._accepts_entry(entry):
                self.refused += 1
                continue
            received.accepted.append(entry)
            if known is None and entry.tombstone and now - entry.tombstone > TOMBSTONE_LIFE_S:
                # The tombstone has expired: we have purged it, and its other holders will, too.
                continue
            if known is None or entry.supersedes(known):
                self._store_entry(entry)
                received.updates.append(entry)
        return received

    def _accepts_entry(self, entry: NameEntry) -> bool:
        """Whether a new name is accepted: it is valid, and the table is below its limit."""
        return len(self) < MAX_NAMES and is_valid_text(entry.hostname) and is_valid_text(entry.container)

    def _refute_entry(self, theirs: NameEntry, now: int) -> NameEntry:
        """The version that refutes a received entry of our own; the entry itself if none is needed."""
        known = self._find_entry(theirs.identity)
        if known is None:
            return theirs.as_tombstone(now) if theirs.live else theirs
        if theirs.version > known.version or (theirs.version == known.version and theirs.tombstone != known.tombstone):
            return known._replace(version=theirs.version + 1)
        return theirs

    # --- removal ---

    def peer_gone(self, name: PeerName) -> None:
        """Drop the names of a peer that left the mesh. It sends them again if it returns."""
        before = len(self)
        for identity in list(self._by_origin.get(name, ())):
            self._remove_live(identity)
        self._tombstones.drop_origin(name)
        del self._origin_digests[name]
        self.generation += len(self) != before

    def purge(self, now: int) -> None:
        """Drop the tombstones that every peer has seen by now."""
        before = len(self)
        self._tombstones.drop_before(now - TOMBSTONE_LIFE_S)
        self.generation += len(self) != before

    def _find_entry(self, identity: Identity) -> NameEntry | None:
        return self._entries.get(identity) or self._tombstones.get(identity)

    def _store_entry(self, entry: NameEntry) -> None:
        identity = entry.identity
        if identity in self._entries:
            self._remove_live(identity)
        if entry.live:
            self._tombstones.discard(identity)
            self._add_live(identity, entry)
        else:
            self._tombstones.put(entry)
        self.generation += 1

    def _add_live(self, identity: Identity, entry: NameEntry) -> None:
        name = identity.hostname.lower()
        self._entries[identity] = entry
        self._by_name.setdefault(name, {})[identity] = None
        self._by_address.setdefault(identity.address, {})[identity] = None
        self._by_origin.setdefault(identity.origin, {})[identity] = None
        self.digest = (self.digest + entry.fingerprint) & _MASK
        self._origin_digests[identity.origin] += entry.fingerprint
        self._on_change(name, identity.address)

    def _remove_live(self, identity: Identity) -> None:
        name = identity.hostname.lower()
        entry = self._entries.pop(identity)
        _remove_from_index(self._by_name, name, identity)
        _remove_from_index(self._by_address, identity.address, identity)
        _remove_from_index(self._by_origin, identity.origin, identity)
        self.digest = (self.digest - entry.fingerprint) & _MASK
        self._origin_digests[identity.origin] -= entry.fingerprint
        self._on_change(name, identity.address)


def _remove_from_index[Key](index: dict[Key, dict[Identity, None]], key: Key, identity: Identity) -> None:
    """Remove an identity from an index, and the key with its last one."""
    del index[key][identity]
    if not index[key]:
        del index[key]
