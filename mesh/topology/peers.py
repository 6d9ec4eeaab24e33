"""The link-state database: the entries of other peers, merged from gossip, and our own, which only we change.

Entries are immutable and replaced as a whole. The version of a (name, UID) never decreases. Peers that cannot be
reached over listed links are removed. Source: docs/protocol/topology.md.
"""

import hashlib
import struct
from collections import Counter
from collections.abc import Collection, Iterable, Iterator, KeysView, Mapping, MutableMapping, ValuesView
from random import Random
from typing import NamedTuple

from mesh.base.config import LIMITS, Limits
from mesh.base.names import PeerName
from mesh.topology import wire
from mesh.topology.deltas import Delta, LinkHistory
from mesh.topology.links import ListedLink, PackedLinks, pending_ends
from mesh.topology.short_ids import ShortIds
from mesh.topology.wire import DecodedEntry, EncodedEntry

_FINGERPRINT = struct.Struct(">QQQI")
_MASK = (1 << 64) - 1
MAX_SHORT_ID = 4095
# The highest version accepted for a previous incarnation of this router, so that higher ones remain for us.
MAX_PREVIOUS_VERSION = 1 << 63
# The other ends of the links that have changed in an entry, and whether it now lists each.
LinkChanges = dict[PeerName, bool]


class PeerEntry:
    """The latest known state of one peer. It is immutable, and shared between the topologies of one process."""

    __slots__ = (
        "_fingerprint", "_pair", "_pending", "_summary",
        "has_short_id", "links", "name", "nickname", "short_id", "uid", "version",
    )  # fmt: skip

    def __init__(
        self,
        name: PeerName,
        nickname: str = "",
        uid: int = 0,
        version: int = 0,
        short_id: int = 0,
        has_short_id: bool = False,
        links: Mapping[PeerName, ListedLink] | None = None,
    ) -> None:
        self.name = name
        self.nickname = nickname
        self.uid = uid
        self.version = version
        self.short_id = short_id
        self.has_short_id = has_short_id
        self.links: Mapping[PeerName, ListedLink] = {} if links is None else links
        self._pair: EncodedEntry | None = None
        self._summary: bytes | None = None
        self._fingerprint: int | None = None
        self._pending: tuple[PeerName, ...] | None = None

    def with_changes(
        self, *, version: int, short_id: int | None = None, links: Mapping[PeerName, ListedLink] | None = None
    ) -> PeerEntry:
        short_id, has_short_id = (self.short_id, self.has_short_id) if short_id is None else (short_id, True)
        links = self.links if links is None else links
        return PeerEntry(self.name, self.nickname, self.uid, version, short_id, has_short_id, links)

    @property
    def pending(self) -> tuple[PeerName, ...]:
        """The remote ends of the links that the peer does not list as established."""
        if self._pending is None:
            self._pending = pending_ends(self.links)
        return self._pending

    @property
    def pair(self) -> EncodedEntry:
        """The entry's bytes in our own encoding."""
        if self._pair is None:
            self._pair = wire.encode_entry(self.describe_with(self.links))
        return self._pair

    @property
    def summary(self) -> bytes:
        """The entry's bytes without its links, which identify it."""
        if self._summary is None:
            self._summary = wire.encode_summary(self.describe_with({})) if self._pair is None else self._pair.summary
        return self._summary

    def describe_with(self, links: Mapping[PeerName, ListedLink]) -> DecodedEntry:
        return DecodedEntry(self.name, self.nickname, self.uid, self.version, self.short_id, self.has_short_id, links)

    @property
    def messages(self) -> bytes:
        """The entry as gob messages, to follow our type definitions."""
        return wire.encode_messages(self.pair)

    @property
    def fingerprint(self) -> int:
        """64 bits that identify (name, UID, version, short id); 0 for a placeholder, with a name only."""
        if self._fingerprint is None:
            short_id = self.short_id if self.has_short_id else MAX_SHORT_ID + 1
            packed = _FINGERPRINT.pack(self.name & _MASK, self.uid, self.version, short_id & 0xFFFFFFFF)
            digest = hashlib.blake2b(packed, digest_size=8).digest()
            self._fingerprint = int.from_bytes(digest, "big") if self.uid else 0
        return self._fingerprint


class TopologyMerge(NamedTuple):
    """The result of an update."""

    new: frozenset[PeerName]  # the entries that were created with a description, or replaced
    described: frozenset[PeerName]  # all peers in the update
    our_version_bumped: bool
    short_id_lost: bool
    # The peers that were unknown until one of the new entries listed them.
    placeholders: frozenset[PeerName] = frozenset()
    # The other peers whose entry in the update has lost against one of another incarnation.
    outranked: frozenset[PeerName] = frozenset()


class Topology:
    """All known peers. `cache` shares decoded entries within a simulation. Our `short_id` is random if it is None."""

    def __init__(
        self,
        name: PeerName,
        nickname: str,
        uid: int,
        *,
        rng: Random,
        cache: MutableMapping[EncodedEntry, PeerEntry] | None = None,
        short_id: int | None = None,
        limits: Limits = LIMITS,
    ) -> None:
        self._limits = limits
        # Number of entries and links ignored because of the limits.
        self.refused = 0
        self.short_ids = ShortIds()
        self._cache = cache
        self._peers: dict[PeerName, PeerEntry] = {}
        self._names_by_summary: dict[bytes, PeerName] = {}
        self._references: Counter[PeerName] = Counter()
        # Links of all peers together.
        self.all_links = 0
        self.digest = 0
        # True if no change since the last removal can have made a peer unreachable.
        self._all_reachable = False
        # The entries that changed since the routes were last calculated, each with its changed links if they are known.
        self.changed: dict[PeerName, LinkChanges | None] = {}
        self._history = LinkHistory()
        self._name = name
        if short_id is None:
            short_id = self.short_ids.choose(rng)
        assert short_id is not None, "nobody claims one yet"
        self._store_entry(PeerEntry(name, nickname, uid, 0, short_id, True))

    # --- look-ups ---

    @property
    def ourself(self) -> PeerEntry:
        return self._peers[self._name]

    def get(self, name: PeerName) -> PeerEntry | None:
        return self._peers.get(name)

    def names(self) -> KeysView[PeerName]:
        return self._peers.keys()

    def entries(self) -> ValuesView[PeerEntry]:
        return self._peers.values()

    def __len__(self) -> int:
        return len(self._peers)

    def knows(self, name: PeerName) -> bool:
        return name in self._peers

    def has_entry(self, name: PeerName) -> bool:
        """Whether more than the peer's name is known."""
        entry = self._peers.get(name)
        return entry is not None and entry.uid != 0

    def count_links(self) -> tuple[int, int]:
        """How many links all peers list: established ones, and others."""
        pending = sum(len(entry.pending) for entry in self._peers.values())
        return self.all_links - pending, pending

    def nickname(self, name: PeerName) -> str:
        entry = self._peers.get(name)
        return "" if entry is None else entry.nickname

    def short_id(self, name: PeerName) -> int | None:
        entry = self._peers.get(name)
        return entry.short_id if entry is not None and entry.has_short_id else None

    @property
    def lacks_short_id(self) -> bool:
        """Whether a peer with a lower name owns the short id that we announced."""
        return self.short_ids.owner(self.ourself.short_id) != self._name

    # --- our own entry ---

    def add_link(self, remote: PeerName, address: str, outbound: bool) -> None:
        """List a connection that was added to the mesh, and is not established yet."""
        self._change_link(remote, ListedLink(remote, address, outbound, False))

    def establish_link(self, remote: PeerName) -> None:
        """List the link as established: the overlay works on it."""
        self._change_link(remote, self.ourself.links[remote]._replace(established=True))

    def restore_link(self, link: ListedLink) -> None:
        """List a link again that `delete_link` had withdrawn."""
        self._change_link(link.remote, link)

    def delete_link(self, remote: PeerName) -> None:
        self._change_link(remote, None)

    def _change_link(self, remote: PeerName, link: ListedLink | None) -> None:
        links, version = dict(self.ourself.links), self.ourself.version + 1
        if link is None:
            links.pop(remote, None)
        else:
            links[remote] = link
        self._history.record_change(remote, version)
        self._store_entry(self.ourself.with_changes(version=version, links=links), {remote: link is not None})

    def make_delta(self, base: int) -> Delta | None:
        """Return the changes of our entry after a version; None if they are too many."""
        if (names := self._history.list_changed(base)) is None:
            return None
        links = self.ourself.links
        changed = self.ourself.describe_with({name: links[name] for name in names if name in links})
        return Delta(base, [name for name in names if name not in links], changed)

    def set_nickname(self, nickname: str) -> None:
        ours = self.ourself
        self._store_entry(PeerEntry(ours.name, nickname, ours.uid, ours.version + 1, ours.short_id, True, ours.links))

    def choose_short_id(self, rng: Random) -> bool:
        """Take a free short id if there is one. Returns whether ours changed."""
        chosen = self.short_ids.choose(rng)
        if chosen is None:
            return False
        self._store_entry(self.ourself.with_changes(version=self.ourself.version + 1, short_id=chosen))
        return True

    # --- other peers ---

    def add_neighbour(self, name: PeerName, nickname: str, uid: int, short_id: int | None) -> None:
        """Record a newly connected peer. An entry from gossip stays, but a new incarnation's short id applies at once.

        The kernel's data path sends and receives with that id, and the peer's new entry arrives only a second later.
        """
        known = self._peers.get(name)
        if known is None:
            self._store_entry(PeerEntry(name, nickname, uid, 0, short_id or 0, short_id is not None))
        elif short_id is not None and known.uid not in (0, uid) and known.short_id != short_id:
            self._store_entry(known.with_changes(version=known.version, short_id=short_id))

    def hold(self, name: PeerName) -> None:
        """Protect the peer from removal while a local connection refers to it."""
        self._references[name] += 1

    def release(self, name: PeerName) -> None:
        self._references[name] -= 1
        if not self._references[name]:
            del self._references[name]
            self._all_reachable = False

    def merge(self, data: bytes) -> TopologyMerge:
        """Merge an update. Raises GobError and changes nothing if it is malformed."""
        split = wire.split_entries(data, self._names_by_summary)
        if split is None:
            peers = wire.decode_stream(data)
            entries = [_make_entry(peer) for peer in peers if len(peer.links) <= self._limits.links]
            self.refused += len(peers) - len(entries)
            described = {entry.name for entry in entries}
        else:
            # Twice the limit of known peers: a mesh in which all peers changed their names can still be read.
            pairs = [pair for pair in split.unknown if wire.count_links(pair) <= self._limits.links]
            pairs = pairs[: 2 * self._limits.peers]
            self.refused += len(split.unknown) - len(pairs)
            entries = [self._decode_entry(pair) for pair in pairs]
            described = {*split.known, *(entry.name for entry in entries)}
        new, bumped = self._apply_entries(entries)
        placeholders = self._add_placeholders(entries, new)
        short_id_lost = bool(new or bumped) and self.lacks_short_id
        kept = ((entry, self._peers.get(entry.name)) for entry in entries if entry.name != self._name)
        outranked = frozenset(entry.name for entry, known in kept if known and known.uid not in (0, entry.uid))
        return TopologyMerge(frozenset(new), frozenset(described), bumped, short_id_lost, placeholders, outranked)

    def merge_delta(self, delta: Delta) -> TopologyMerge | None:
        """Merge a neighbour's delta. Return None and change nothing if its full entry is needed."""
        part, known = _make_entry(delta.entry), self._peers.get(delta.entry.name)
        described, changed = frozenset((part.name,)), part.links
        if not self._is_newer(part):
            return TopologyMerge(frozenset(), described, False, False)
        if known is None or known.uid != part.uid or known.version < delta.base:
            return None
        if not (isinstance(known.links, PackedLinks) and isinstance(changed, PackedLinks)):
            return None
        links = known.links.apply_changes(changed, delta.removed)
        entry = part.with_changes(version=part.version, links=links)
        entry._pair = EncodedEntry(part.summary, links.raw)
        if len(links) > self._limits.links or not self._has_room(entry):
            return None
        self._store_entry(entry, dict.fromkeys(delta.removed, False) | dict.fromkeys(changed, True))
        return TopologyMerge(
            described, described, False, self.lacks_short_id, self._add_placeholders([part], described)
        )

    def matches(self, data: bytes) -> bool | None:
        """Whether a message with all peers equals our state; None if it lacks a peer that we know.

        Only entries that differ are decoded. Raises GobError.
        """
        split = wire.split_entries(data, self._names_by_summary)
        if split is None:
            return None
        differing = {wire.decode_entry(pair).name for pair in split.unknown}
        if len(differing.union(split.known)) < sum(1 for entry in self._peers.values() if entry.uid):
            return None
        return not differing

    def _decode_entry(self, pair: EncodedEntry) -> PeerEntry:
        if self._cache is None:
            return _make_entry(wire.decode_entry(pair))
        if (entry := self._cache.get(pair)) is None:
            entry = self._cache[pair] = _make_entry(wire.decode_entry(pair))
        return entry

    def _apply_entries(self, entries: list[PeerEntry]) -> tuple[set[PeerName], bool]:
        new: set[PeerName] = set()
        bumped = False
        for entry in entries:
            if entry.name == self._name:
                bumped = self._supersede_previous_entry(entry) or bumped
            elif self._is_newer(entry) and self._has_room(entry):
                new.add(entry.name)
                self._store_entry(entry)
        return new, bumped

    def _add_placeholders(self, entries: list[PeerEntry], new: Collection[PeerName]) -> frozenset[PeerName]:
        """Add the unknown peers that these entries list. Returns those that are listed by a `new` one."""
        added: list[PeerName] = []
        for entry in sorted(entries, key=lambda entry: entry.name not in new):
            for remote in set(entry.links).difference(self._peers):
                placeholder = PeerEntry(remote)
                if self._has_room(placeholder):
                    self._store_entry(placeholder)
                    if entry.name in new:
                        added.append(remote)
        return frozenset(added)

    def _has_room(self, entry: PeerEntry) -> bool:
        """Whether an entry from gossip may be added, or replace an older one."""
        known = self._peers.get(entry.name)
        added_links = len(entry.links) - (0 if known is None else len(known.links))
        room = known is not None or len(self._peers) < self._limits.peers
        room = room and (added_links <= 0 or self.all_links + added_links <= self._limits.all_links)
        self.refused += not room
        return room

    def _supersede_previous_entry(self, entry: PeerEntry) -> bool:
        """Exceed the version of our previous incarnation's entry, since peers ignore lower ones."""
        ours = self.ourself
        if entry.uid == ours.uid or not ours.version <= entry.version <= MAX_PREVIOUS_VERSION:
            return False
        self._store_entry(ours.with_changes(version=entry.version + 1))
        return True

    def _is_newer(self, entry: PeerEntry) -> bool:
        known = self._peers.get(entry.name)
        if known is None:
            return True
        if entry.version != known.version:
            return entry.version > known.version
        if entry.uid != known.uid:
            return entry.uid > known.uid
        return entry.has_short_id and not known.has_short_id

    def _store_entry(self, entry: PeerEntry, changes: LinkChanges | None = None) -> None:
        old = self._peers.get(entry.name)
        if old is not None:
            self._names_by_summary.pop(old.summary, None)
            self.digest -= old.fingerprint
            self.all_links -= len(old.links)
        self.all_links += len(entry.links)
        self._update_short_id_claim(entry.name, old, entry)
        self._peers[entry.name] = entry
        self._names_by_summary[entry.summary] = entry.name
        self.digest = (self.digest + entry.fingerprint) & _MASK
        earlier = self.changed.get(entry.name, {})
        self.changed[entry.name] = None if earlier is None or changes is None else earlier | changes
        if changes is not None:
            self._all_reachable &= all(changes.values())
        elif self._all_reachable and (old is None or not set(entry.links).issuperset(old.links)):
            self._all_reachable = False

    def _remove_entry(self, entry: PeerEntry) -> None:
        del self._peers[entry.name]
        self._names_by_summary.pop(entry.summary, None)
        self.all_links -= len(entry.links)
        self.digest = (self.digest - entry.fingerprint) & _MASK
        self._update_short_id_claim(entry.name, entry, None)
        self.changed[entry.name] = None

    def _update_short_id_claim(self, name: PeerName, old: PeerEntry | None, new: PeerEntry | None) -> None:
        """Update the claims after a change of short id; nothing to do if the entry keeps its own."""
        before = old.short_id if old is not None and old.has_short_id else None
        after = new.short_id if new is not None and new.has_short_id else None
        if before == after:
            return
        if before is not None:
            self.short_ids.remove(before, name)
        if after is not None:
            self.short_ids.add(after, name)

    def remove_unreachable(self, spared: Collection[PeerName] = ()) -> list[PeerEntry]:
        """Forget every peer that no chain of listed links and no local connection leads to, except the spared ones."""
        if self._all_reachable:
            return []
        self._all_reachable = True
        reached = set(self._walk_breadth_first(self._name, *self._references))
        unreached = [entry for name, entry in self._peers.items() if name not in reached]
        removed = [entry for entry in unreached if entry.name not in spared]
        self._all_reachable = len(removed) == len(unreached)
        for entry in removed:
            self._remove_entry(entry)
        return removed

    # --- encoding ---

    def encode(self, names: Iterable[PeerName]) -> bytes:
        """The current entries of these peers as one update; unknown peers are skipped."""
        return wire.encode_stream(self._entry_messages(names))

    def encode_chunks(self, names: Iterable[PeerName], limit: int) -> Iterator[bytes]:
        """Like `encode`, in updates of about `limit` bytes."""
        chunk: list[bytes] = []
        size = 0
        for message in self._entry_messages(names):
            if chunk and size + len(message) > limit:
                yield wire.encode_stream(chunk)
                chunk, size = [], 0
            chunk.append(message)
            size += len(message)
        if chunk:
            yield wire.encode_stream(chunk)

    def encode_full(self, limit: int) -> Iterator[bytes]:
        """All entries, breadth-first from ourselves, so that every chunk leaves its peers reachable at the receiver."""
        order = dict.fromkeys(self._walk_breadth_first(self._name))
        order.update(dict.fromkeys(self._peers))
        return self.encode_chunks(order, limit)

    def _entry_messages(self, names: Iterable[PeerName]) -> Iterator[bytes]:
        return (entry.messages for entry in map(self._peers.get, names) if entry is not None)

    def _walk_breadth_first(self, *start: PeerName) -> Iterator[PeerName]:
        """Known peers by distance from `start`, over links listed by either end."""
        peers = self._peers
        reached = {name for name in start if name in peers}
        level = [peers[name] for name in reached]
        while level:
            yield from (entry.name for entry in level)
            next_level: list[PeerEntry] = []
            for entry in level:
                if len(reached) == len(peers):
                    break
                for remote in set(entry.links) - reached:
                    linked = peers.get(remote)
                    if linked is not None:
                        reached.add(remote)
                        next_level.append(linked)
            level = next_level


def _make_entry(peer: DecodedEntry) -> PeerEntry:
    entry = PeerEntry(peer.name, peer.nickname, peer.uid, peer.version, peer.short_id, peer.has_short_id, peer.links)
    entry._pair = peer.pair
    return entry
