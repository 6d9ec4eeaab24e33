"""The channel `owners`, on which each host advertises which pod has which of its addresses.

A host's state is a map of texts, which weave-npc interprets. Source: docs/protocol/extensions.md, "Owners".
"""

import json
from collections.abc import Callable, Collection, Mapping
from itertools import chain
from sys import intern

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip.replication import RepairRequest, Update, Updates, Version, VersionDigest
from mesh.overlay.bindings_wire import BindingCodec

CHANNEL = "owners"
# In changes, an empty text withdraws its key.
Rows = Mapping[str, str]
# The limits for the state of one host and of all hosts. Each row counts with its texts and its overhead in memory.
_MAX_HOST_BYTES, _MAX_BYTES, _ROW_BYTES = 1 << 20, 128 << 20, 150
# The rows whose keys begin with this are equal on many hosts, and kept once.
_SHARED_MARK = "#"
_UPDATES = b"\x01\x04"


class OwnerCodec:
    """The channel's `mesh.gossip.replication.Codec`. Digests and requests are encoded as for bindings."""

    def encode(self, message: VersionDigest | RepairRequest | Updates[Rows]) -> bytes:
        if not isinstance(message, Updates):
            return BindingCodec().encode(message)
        updates = [(*update.version, update.base, update.content) for update in message.updates]
        return _UPDATES + json.dumps(updates, separators=(",", ":")).encode()

    def decode(self, sender: PeerName, message: bytes) -> VersionDigest | RepairRequest | Updates[Rows] | None:
        if not message.startswith(_UPDATES):
            decoded = BindingCodec().decode(sender, message)
            return None if isinstance(decoded, Updates) else decoded
        try:
            return Updates(list(map(_parse_update, json.loads(message[len(_UPDATES) :]))))
        except (ValueError, TypeError, RecursionError) as error:
            raise ProtocolError(f"invalid update: {error}") from None


def _parse_update(update: object) -> Update[Rows]:
    match update:
        case [int(host), int(uid), int(number), int(base), rows] if not ((host | uid) >> 64 or (number | base) >> 32):
            return Update(Version(PeerName(host), uid, number), base, parse_rows(rows))
    raise ValueError("expected a version, a base and rows")


def parse_rows(document: object) -> Rows:
    """Check decoded JSON. Raises ValueError."""
    if isinstance(document, dict) and all(isinstance(one, str) and one.isascii() for one in chain(*document.items())):
        return document
    raise ValueError("expected an object of ASCII texts")


class OwnerTable:
    """The channel's `mesh.gossip.replication.ReplicaStore`. `changed(host, changes)` follows other hosts' updates."""

    def __init__(self, changed: Callable[[PeerName, Rows], None]) -> None:
        self._changed = changed
        self._hosts: dict[PeerName, dict[str, str]] = {}
        self._sizes: dict[PeerName, int] = {}
        self._size = 0
        # The newest version of each host's header that an ignored update has had.
        self._missed: dict[PeerName, int] = {}

    @property
    def hosts(self) -> Collection[PeerName]:
        return self._hosts.keys()

    def store(self, host: PeerName, rows: Rows, *, is_full: bool) -> Rows:
        """Apply a host's changes or its full state, within the limits. Returns what has changed."""
        held, size, changes = self._hosts.setdefault(host, {}), self._sizes.get(host, 0), {}
        others = self._size - size
        withdrawn = dict.fromkeys(held.keys() - rows.keys(), "") if is_full else {}
        for key, text in chain(withdrawn.items(), rows.items()):
            previous = held.pop(key, "")
            size -= _measure_row(key, previous)
            if text and size + _measure_row(key, text) <= min(_MAX_HOST_BYTES, _MAX_BYTES - others):
                if key.startswith(_SHARED_MARK):
                    key, text = intern(key), intern(text)
                held[key] = text
                size += _measure_row(key, text)
            if held.get(key, "") != previous:
                changes[key] = held.get(key, "")
        self._sizes[host], self._size = size, others + size
        return changes

    def apply(self, update: Update[Rows]) -> None:
        host = update.version.origin
        changes = self.store(host, update.content, is_full=not update.base)
        # Another peer could otherwise repeat an old signed state forever.
        if host in self._missed and _read_version(self.full_state(host)) < self._missed[host]:
            changes = {**changes, **self.remove_signature(host)}
        if changes:
            self._changed(host, changes)

    def remove_signature(self, host: PeerName) -> Rows:
        """Cut a host's header, its row with the empty key, to three fields. Returns what has changed."""
        fields = self.full_state(host).get("", "").split(" ")
        return self.store(host, {"": " ".join(fields[:3])}, is_full=False) if fields[3:] else {}

    def notice_ignored(self, update: Update[Rows]) -> None:
        """Distrust a copy that keeps out a newer update, as one with a forged number would forever."""
        host, version = update.version.origin, _read_version(update.content)
        if host in self._hosts and _read_version(self._hosts[host]) < version:
            self._missed[host] = max(version, self._missed.get(host, 0))
            if changes := self.remove_signature(host):
                self._changed(host, changes)

    def full_state(self, origin: PeerName) -> Rows:
        return self._hosts.get(origin, {})

    def empty_update(self) -> Rows:
        return {}

    def drop(self, origin: PeerName) -> None:
        self._missed.pop(origin, None)
        self._size -= self._sizes.pop(origin)
        self._changed(origin, dict.fromkeys(self._hosts.pop(origin), ""))


def _read_version(rows: Rows) -> int:
    """Return the third field of the header, or 0."""
    try:
        return int(rows.get("", "").split(" ")[2])
    except IndexError, ValueError:
        return 0


def _measure_row(key: str, text: str) -> int:
    return _ROW_BYTES + len(key) + len(text) if text else 0
