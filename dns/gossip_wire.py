"""Encodes and decodes names for gossip: one gob struct for each message. Sans-IO.

IPv4 names use Weave Net's channel `nameserver`. IPv6 names have a channel of their own, whose format differs only in
the address. Weave Net relays that channel unread; in `nameserver` it would read an IPv6 address as 0.0.0.0.
Source: docs/protocol/dns.md, "Message".
"""

from collections.abc import Sequence
from enum import Enum
from typing import NamedTuple

from dns.entries import NameEntry
from mesh import gob
from mesh.base.names import PeerName

CHANNEL_V4, CHANNEL_V6 = "nameserver", "nameserver6"


class NameFamily(Enum):
    """An address family, with its gossip channel."""

    V4 = CHANNEL_V4
    V6 = CHANNEL_V6


class NamesMessage(NamedTuple):
    """Entries, and the time in Unix seconds at which they were first sent."""

    timestamp: int
    entries: list[NameEntry]


class _Entry(NamedTuple):
    container: str = ""
    origin: int = 0
    address: int = 0
    hostname: str = ""
    version: int = 0
    tombstone: int = 0


class _Entry6(NamedTuple):
    container: str = ""
    origin: int = 0
    address: bytes = b""
    hostname: str = ""
    version: int = 0
    tombstone: int = 0


class _Message(NamedTuple):
    timestamp: int = 0
    entries: Sequence[_Entry | _Entry6] = ()


_ENTRY = gob.struct_of(
    "Entry", _Entry,
    ContainerID=gob.STRING, Origin=gob.UINT, Addr=gob.UINT32, Hostname=gob.STRING, Version=gob.INT, Tombstone=gob.INT,
)  # fmt: skip
_ENTRY6 = gob.struct_of(
    "Entry6", _Entry6,
    ContainerID=gob.STRING, Origin=gob.UINT, Addr6=gob.BYTES, Hostname=gob.STRING, Version=gob.INT, Tombstone=gob.INT,
)  # fmt: skip
_V4 = gob.struct_of("GossipData", _Message, Timestamp=gob.INT, Entries=gob.ListOf(_ENTRY))
_V6 = gob.struct_of("GossipData6", _Message, Timestamp=gob.INT, Entries=gob.ListOf(_ENTRY6))

# The type definitions of `_V4`, with the IDs and in the order that Weave Net uses. It accepts any, but relays merge
# only messages with equal bytes.
_DESCRIPTORS = bytes.fromhex(
    "33ff810301010a476f737369704461746101ff82000102010954696d657374616d700104000107456e747269657301ff86000000"
    "16ff8502010107456e747269657301ff860001ff840000"
    "5eff8303010105456e74727901ff84000106010b436f6e7461696e65724944010c0001064f726967696e0106000104416464720106000108"
    "486f73746e616d65010c00010756657273696f6e0104000109546f6d6273746f6e650104000000"
)
# The message's type ID, and the delta to its first field.
_MESSAGE_ID = b"\xff\x82\1"
_DELTAS = [bytes((number,)) for number in range(8)]


def encode(family: NameFamily, message: NamesMessage) -> bytes:
    """Encode a message. Its entries must differ in identity (`dns.entries.merge_entries`)."""
    if family is NameFamily.V4:
        return wrap_entries(message.timestamp, encode_entries(message.entries))
    entries = [
        _Entry6(e.container, e.origin, e.address.to_bytes(16, "big"), e.hostname, e.version, e.tombstone)
        for e in message.entries
    ]
    return gob.encode(_V6, _Message(message.timestamp, entries))


def encode_entries(entries: Sequence[NameEntry]) -> bytes:
    """Encode the entries of a `nameserver` message, to be passed to `wrap_entries`."""
    if not entries:
        return b"\0"
    return b"\1" + gob.encode_uint(len(entries)) + b"".join(map(_encode_entry, entries)) + b"\0"


def wrap_entries(timestamp: int, entries: bytes) -> bytes:
    """Complete a `nameserver` message from its encoded entries. `timestamp` must not be 0."""
    return _DESCRIPTORS + gob.encode_bytes(_MESSAGE_ID + gob.encode_int(timestamp) + entries)


def unwrap_entries(payload: bytes) -> tuple[int, bytes] | None:
    """Split a message into its timestamp and its encoded entries; None if it does not have the usual form."""
    if not payload.startswith(_DESCRIPTORS):
        return None
    cursor = gob.Cursor(payload)
    cursor.position = len(_DESCRIPTORS)
    try:
        if cursor.uint() != cursor.end - cursor.position or not payload.startswith(_MESSAGE_ID, cursor.position):
            return None
        cursor.position += len(_MESSAGE_ID)
        return cursor.signed(), payload[cursor.position :]
    except gob.GobError:
        return None


def _encode_entry(entry: NameEntry) -> bytes:
    """Encode an entry as a gob struct: each nonzero field has the delta to the previous one, then its value."""
    values = (
        gob.encode_string(entry.container) if entry.container else b"",
        gob.encode_uint(entry.origin) if entry.origin else b"",
        gob.encode_uint(entry.address) if entry.address else b"",
        gob.encode_string(entry.hostname) if entry.hostname else b"",
        gob.encode_int(entry.version) if entry.version else b"",
        gob.encode_int(entry.tombstone) if entry.tombstone else b"",
    )
    parts: list[bytes] = []
    delta = 1
    for value in values:
        if value:
            parts += (_DELTAS[delta], value)
            delta = 1
        else:
            delta += 1
    parts.append(b"\0")
    return b"".join(parts)


def decode(family: NameFamily, payload: bytes) -> NamesMessage:
    """Decode a message. Raises GobError."""
    record = gob.decode(payload, _V4 if family is NameFamily.V4 else _V6)
    entries = []
    for e in record.entries:
        address = e.address
        if family is NameFamily.V6:
            if len(address) != 16:
                raise gob.GobError(f"IPv6 address of {len(address)} bytes")
            address = int.from_bytes(address, "big")
        entries.append(NameEntry(e.hostname, PeerName(e.origin), e.container, address, e.version, e.tombstone))
    return NamesMessage(record.timestamp, entries)
