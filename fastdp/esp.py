"""Keys of encrypted links: derivation, the message that agrees on them, and the length that ESP adds to a packet.

Each side chooses a nonce and derives the key of what it receives, then sends nonce and SPI to the peer in one control
message. AES-256-GCM (RFC 4106) with extended sequence numbers, transport mode. No sockets, no randomness.
Source: docs/protocol/vxlan.md, "ESP"; HKDF: RFC 5869.
"""

import hashlib
import hmac
import struct

from mesh.base.names import PeerName

NONCE_BYTES = 32
KEY_BYTES = 36
_HASH = hashlib.sha256
# Nonce, SPI, padding.
_BODY = struct.Struct(">32sI28x")
_NAME = struct.Struct(">Q")
# Lengths: SPI and sequence number, IV, check value, two octets of trailer; the payload is padded to a multiple of 4.
_HEADER, _IV, _CHECK, _TRAILER, _BLOCK = 8, 8, 16, 2, 4
# The most octets that ESP adds to a packet.
MAX_OVERHEAD_BYTES = _HEADER + _IV + _BLOCK - 1 + _TRAILER + _CHECK
_UDP_AND_VXLAN = 8 + 8 + 14


class BodyError(Exception):
    """A peer's message about its key is malformed."""


def key(session_key: bytes, nonce: bytes, receiver: PeerName) -> bytes:
    """Key and salt, 36 octets, for packets sent to `receiver`."""
    extracted = hmac.digest(nonce, session_key, _HASH)
    block, made = b"", b""
    for number in range(1, -(-KEY_BYTES // len(extracted)) + 1):
        block = hmac.digest(extracted, block + _NAME.pack(receiver) + bytes((number,)), _HASH)
        made += block
    return made[:KEY_BYTES]


def body(nonce: bytes, spi: int) -> bytes:
    """The control message that tells our nonce and SPI."""
    return _BODY.pack(nonce, spi)


def unpack_body(payload: bytes) -> tuple[bytes, int]:
    """(nonce, SPI). Raises BodyError."""
    if len(payload) != _BODY.size:
        raise BodyError(f"the peer's key message has {len(payload)} octets instead of {_BODY.size}")
    nonce, spi = _BODY.unpack(payload)
    return nonce, spi


def overhead(mtu: int) -> int:
    """The octets that ESP adds to the packet of the longest frame; `mtu` is that of the frame's content."""
    padding = -(mtu + _UDP_AND_VXLAN + _TRAILER) % _BLOCK
    return _HEADER + _IV + padding + _TRAILER + _CHECK
