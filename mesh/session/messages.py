"""Messages of a mesh connection: their tags, and the headers of the three kinds of gossip.

A gossip header is two or three gob values, mostly of the same few channels and peers. These are therefore cached by
their bytes; a payload of any other form goes to the general decoder. Source: docs/protocol/gossip.md, "Messages".
"""

from enum import IntEnum
from functools import lru_cache

from mesh import gob
from mesh.base.names import PeerName

MAX_MESSAGE_BYTES = 10 << 20


class Tag(IntEnum):
    """The first byte of a message."""

    HEARTBEAT = 0
    SLEEVE_ESTABLISHED = 1
    SLEEVE_FRAGMENTED = 2
    SLEEVE_MTU_VERIFIED = 3
    GOSSIP = 4
    GOSSIP_UNICAST = 5
    GOSSIP_BROADCAST = 6
    OVERLAY_CONTROL = 7


class ExtensionTag(IntEnum):
    """Messages that are sent only to peers that announced the extension (docs/protocol/extensions.md)."""

    DIGEST = 200
    SUMMARY = 201
    WANT = 202
    NAME_COLLISION = 203
    KEY = 204
    # 205 is reserved.
    EARLY_ENTRY = 206
    DELTA = 207
    GOODBYE = 208
    SLEEP = 209
    LISTING = 210
    MESH_FULL = 211


# Type id and marker of a []byte value.
_BYTES = b"\x0a\x00"


@lru_cache(maxsize=256)
def _encode_channel(name: str) -> bytes:
    return gob.encode(gob.STRING, name)


@lru_cache(maxsize=4096)
def _encode_name(name: PeerName) -> bytes:
    return gob.encode(gob.UINT, name)


def _encode_data(data: bytes) -> bytes:
    inner = gob.encode_uint(len(data))
    return gob.encode_uint(len(_BYTES) + len(inner) + len(data)) + _BYTES + inner + data


def encode_gossip(channel: str, name: PeerName, data: bytes) -> bytes:
    """Payload of tags 4 and 6: channel, sender (4) or original source (6), data."""
    return _encode_channel(channel) + _encode_name(name) + _encode_data(data)


def encode_gossip_unicast(channel: str, origin: PeerName, destination: PeerName, data: bytes) -> bytes:
    """Payload of tag 5."""
    return _encode_channel(channel) + _encode_name(origin) + _encode_name(destination) + _encode_data(data)


def decode_gossip(payload: bytes) -> tuple[str, PeerName, bytes]:
    """Channel, sender or source, data of tags 4 and 6. Raises GobError."""
    channel, (name,), data = _decode_cached(payload, 1) or _decode_general(payload, 1)
    return channel, name, data


def decode_gossip_unicast(payload: bytes) -> tuple[str, PeerName, PeerName, bytes]:
    """Channel, origin, destination, data of tag 5. Raises GobError."""
    channel, (origin, destination), data = _decode_cached(payload, 2) or _decode_general(payload, 2)
    return channel, origin, destination, data


def _decode_general(payload: bytes, peers: int) -> tuple[str, list[PeerName], bytes]:
    decoder = gob.Decoder(payload)
    channel = decoder.next(gob.STRING)
    return channel, [PeerName(decoder.next(gob.UINT)) for _ in range(peers)], decoder.next(gob.BYTES)


def _decode_cached(payload: bytes, peers: int) -> tuple[str, list[PeerName], bytes] | None:
    """The fast path, for a header of which each value is one short message; None for any other."""
    values, position, end = [], 0, len(payload)
    for _ in range(1 + peers):
        if position >= end or payload[position] >= 128:
            return None
        start, position = position, position + 1 + payload[position]
        values.append(payload[start:position])
    data = _read_data(payload, position) if position < end else None
    try:
        return None if data is None else (_decode_channel(values[0]), list(map(_decode_name, values[1:])), data)
    except gob.GobError:
        return None


def _read_data(payload: bytes, position: int) -> bytes | None:
    """The []byte value that ends the payload; None if it is of another form, or not the last."""
    size, position = _read_length(payload, position)
    if position + size != len(payload) or size <= len(_BYTES) or not payload.startswith(_BYTES, position):
        return None
    length, position = _read_length(payload, position + len(_BYTES))
    return payload[position:] if position + length == len(payload) else None


def _read_length(payload: bytes, position: int) -> tuple[int, int]:
    """A length and the position after it. A malformed integer gives a length that no message has."""
    first = payload[position]
    if first < 128:
        return first, position + 1
    stop = position + 1 + 256 - first
    if stop - position > 9:
        return len(payload) + 1, stop
    return int.from_bytes(payload[position + 1 : stop], "big"), stop


# Values are cached one by one: a relay sees every pair of peers.


@lru_cache(maxsize=256)
def _decode_channel(raw: bytes) -> str:
    return str(gob.decode(raw, gob.STRING))


@lru_cache(maxsize=4096)
def _decode_name(raw: bytes) -> PeerName:
    return PeerName(gob.decode(raw, gob.UINT))
