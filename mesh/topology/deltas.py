"""Announcements that list only the links that have changed. Sans-IO.

When one router of a full mesh restarts, all others send their entry to all others: N³ bytes for N changed links. A
*delta* has every link that was touched after a base version, so it updates each copy from that version on, whichever
way the copy has come. Source: docs/protocol/extensions.md, "Topology deltas".
"""

import struct
from collections.abc import Sequence
from typing import NamedTuple

from mesh import gob
from mesh.base.errors import ProtocolError
from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes, peer_name_to_bytes
from mesh.topology import wire
from mesh.topology.wire import DecodedEntry, EncodedEntry

# Each link of a delta costs its receiver a copy of the list, so with more, the full entry is cheaper.
MAX_DELTA_LINKS = 16
# The base version, and the number of removed links.
_HEADER = struct.Struct(">QB")


class Delta(NamedTuple):
    """The change of a topology entry since the version `base`."""

    base: int
    removed: Sequence[PeerName]
    entry: DecodedEntry  # the new entry, but with only the added and changed links


class LinkHistory:
    """The latest changes of our own links."""

    def __init__(self) -> None:
        # The version of each link's last change, the oldest first. Changes up to `_forgotten` may be missing.
        self._versions: dict[PeerName, int] = {}
        self._forgotten = 0

    def record_change(self, remote: PeerName, version: int) -> None:
        self._versions.pop(remote, None)
        self._versions[remote] = version
        if len(self._versions) > MAX_DELTA_LINKS:
            self._forgotten = self._versions.pop(next(iter(self._versions)))

    def list_changed(self, base: int) -> list[PeerName] | None:
        """Return the other ends of the links that have changed after a version; None if they are too many."""
        return None if base < self._forgotten else [name for name, version in self._versions.items() if version > base]


def encode_delta(delta: Delta) -> bytes:
    summary, links = wire.encode_entry(delta.entry)
    removed = b"".join(map(peer_name_to_bytes, delta.removed))
    return _HEADER.pack(delta.base, len(delta.removed)) + removed + gob.encode_bytes(summary) + gob.encode_bytes(links)


def decode_delta(payload: bytes) -> Delta:
    """Raises ProtocolError."""
    if len(payload) < _HEADER.size:
        raise ProtocolError(f"topology delta of {len(payload)} bytes is truncated")
    base, count = _HEADER.unpack_from(payload)
    end = _HEADER.size + count * NAME_SIZE
    cursor = gob.Cursor(payload[end:])
    pair = EncodedEntry(cursor.read_bytes(), cursor.read_bytes())
    if count + wire.count_links(pair) > MAX_DELTA_LINKS:
        raise ProtocolError(f"topology delta of more than {MAX_DELTA_LINKS} links")
    removed = [peer_name_from_bytes(payload[at : at + NAME_SIZE]) for at in range(_HEADER.size, end, NAME_SIZE)]
    return Delta(base, removed, wire.decode_entry(pair))
