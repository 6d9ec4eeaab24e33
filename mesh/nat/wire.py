"""The formats of NAT traversal: unicasts on the channel `nat`, and datagrams on sleeve's port.

Source: docs/protocol/nat.md.
"""

import hashlib
import hmac
import struct
from enum import IntEnum
from ipaddress import IPv6Address
from typing import NamedTuple

from mesh.base.errors import ProtocolError
from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes, peer_name_to_bytes
from mesh.nat.interfaces import Address
from mesh.session.crypto import KeyPair

NAT_CHANNEL = "nat"
# Only sleeve uses the port for which the hole was punched.
PUNCHED_FEATURES = {"Overlays": "sleeve"}
MAX_CANDIDATES = 8
TOKEN_SIZE = NAME_SIZE
NONCE_SIZE = 8
# The stream has no path MTU discovery, so its datagrams fit even a narrow path.
MAX_DATAGRAM_BYTES = 1024
# The stream's receive window, in segments. An acknowledgement has a bit for each.
WINDOW_SEGMENTS = 128

_MAC_SIZE = 16
_HEADER_SIZE = TOKEN_SIZE + NAME_SIZE + 1
_ADDRESS = struct.Struct(">16sH")
_CANDIDATE_SIZE = 1 + _ADDRESS.size
_DESCRIPTION = struct.Struct(f">QB{TOKEN_SIZE}s32s")
_NOTICE = struct.Struct(">QB")
_SEGMENT = struct.Struct(f">Q{WINDOW_SEGMENTS // 8}sQ")
_ENCRYPTED_ONLY, _SHORTCUT = 1, 2
MAX_SEGMENT_BYTES = MAX_DATAGRAM_BYTES - _HEADER_SIZE - _SEGMENT.size - _MAC_SIZE


class MessageKind(IntEnum):
    """The first byte of a unicast."""

    QUERY = 1
    REPORT = 2
    OFFER = 3
    ANSWER = 4
    REFUSAL = 5
    START = 6


class DatagramKind(IntEnum):
    CHECK = 1
    RESPONSE = 2
    SEGMENT = 3
    RESET = 4


class Refusal(IntEnum):
    """Why an offer is refused."""

    DISABLED = 1
    CONNECTED = 2
    LIMIT_REACHED = 3
    BUSY = 4
    NO_PASSWORD = 5


class Candidate(NamedTuple):
    """An address at which a router's UDP port may be reached: one of its host's, or else a server-reflexive one."""

    address: Address
    is_host: bool


class Description(NamedTuple):
    """An offer or an answer."""

    attempt_id: int
    token: bytes
    public_key: bytes
    candidates: tuple[Candidate, ...]
    encrypted_only: bool = False  # the attempt is to replace an unencrypted link
    shortcut: bool = False  # see `mesh.nat.shortcuts`


class Segment(NamedTuple):
    """A part of the stream, or without `payload` only an acknowledgement.

    The sender has all segments before `acknowledged`, and segment `acknowledged + i` if bit i of `selective` is set.
    """

    acknowledged: int
    selective: int
    number: int
    payload: bytes


# --- unicasts ---


def encode_address(address: Address) -> bytes:
    host = address[0].partition("%")[0]
    return _ADDRESS.pack(IPv6Address(host if ":" in host else f"::ffff:{host}").packed, address[1])


def decode_address(raw: bytes) -> Address:
    """Raises ProtocolError."""
    if len(raw) != _ADDRESS.size:
        raise ProtocolError(f"address of {len(raw)} bytes instead of {_ADDRESS.size}")
    packed, port = _ADDRESS.unpack(raw)
    host = IPv6Address(packed)
    return str(host.ipv4_mapped or host), port


def encode_description(description: Description) -> bytes:
    attempt_id, token, public_key, candidates, encrypted_only, shortcut = description
    head = _DESCRIPTION.pack(attempt_id, encrypted_only * _ENCRYPTED_ONLY | shortcut * _SHORTCUT, token, public_key)
    return head + b"".join(bytes((is_host,)) + encode_address(address) for address, is_host in candidates)


def decode_description(body: bytes) -> Description:
    """Raises ProtocolError."""
    count, rest = divmod(len(body) - _DESCRIPTION.size, _CANDIDATE_SIZE)
    if rest or not 0 <= count <= MAX_CANDIDATES:
        raise ProtocolError(f"offer or answer of {len(body)} bytes")
    attempt_id, flags, token, public_key = _DESCRIPTION.unpack_from(body)
    candidates = tuple(
        Candidate(decode_address(body[at + 1 : at + _CANDIDATE_SIZE]), body[at] == 1)
        for at in range(_DESCRIPTION.size, len(body), _CANDIDATE_SIZE)
    )
    return Description(
        attempt_id, token, public_key, candidates, bool(flags & _ENCRYPTED_ONLY), bool(flags & _SHORTCUT)
    )


def encode_notice(attempt_id: int, code: int = 0) -> bytes:
    """Encode the body of a refusal, or of a start message."""
    return _NOTICE.pack(attempt_id, code)


def decode_notice(body: bytes) -> tuple[int, int]:
    """Return the attempt's id and the code. Raises ProtocolError."""
    if len(body) != _NOTICE.size:
        raise ProtocolError(f"refusal or start message of {len(body)} bytes instead of {_NOTICE.size}")
    return _NOTICE.unpack(body)


# --- datagrams ---


def derive_key(ours: KeyPair, theirs: Description) -> bytes:
    """Return the key of an association. Raises ProtocolError."""
    return ours.session_key(theirs.public_key, b"nat traversal")


def seal_datagram(key: bytes, token: bytes, sender: PeerName, kind: DatagramKind, body: bytes) -> bytes:
    """Build a datagram for the router with this token."""
    content = token + peer_name_to_bytes(sender) + bytes((kind,)) + body
    return content + _compute_mac(key, content)


def read_sender(datagram: bytes) -> PeerName:
    """Return the name that a datagram claims, which selects its key."""
    return peer_name_from_bytes(datagram[TOKEN_SIZE : TOKEN_SIZE + NAME_SIZE])


def open_datagram(key: bytes, datagram: bytes) -> tuple[int, bytes] | None:
    """Return the kind and the body of a datagram; None if it was not sealed with this key."""
    if not _HEADER_SIZE + _MAC_SIZE <= len(datagram) <= MAX_DATAGRAM_BYTES:
        return None
    content = datagram[:-_MAC_SIZE]
    if not hmac.compare_digest(datagram[-_MAC_SIZE:], _compute_mac(key, content)):
        return None
    return content[_HEADER_SIZE - 1], content[_HEADER_SIZE:]


def _compute_mac(key: bytes, content: bytes) -> bytes:
    return hashlib.blake2b(content, digest_size=_MAC_SIZE, key=key).digest()


def encode_check(nonce: bytes) -> bytes:
    """Encode a check, padded to the size of its response so that reflection gains nothing."""
    return nonce + bytes(_ADDRESS.size)


def decode_check(body: bytes) -> tuple[bytes, bytes]:
    """Return the nonce and the encoded address of a check or a response. Raises ProtocolError."""
    if len(body) != NONCE_SIZE + _ADDRESS.size:
        raise ProtocolError(f"connectivity check of {len(body)} bytes")
    return body[:NONCE_SIZE], body[NONCE_SIZE:]


def encode_segment(segment: Segment) -> bytes:
    selective = segment.selective.to_bytes(WINDOW_SEGMENTS // 8, "big")
    return _SEGMENT.pack(segment.acknowledged, selective, segment.number) + segment.payload


def decode_segment(body: bytes) -> Segment:
    """Raises ProtocolError."""
    if len(body) < _SEGMENT.size:
        raise ProtocolError(f"stream segment of {len(body)} bytes")
    acknowledged, selective, number = _SEGMENT.unpack_from(body)
    return Segment(acknowledged, int.from_bytes(selective, "big"), number, body[_SEGMENT.size :])
