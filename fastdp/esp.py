"""The sans-IO part of IPsec: key derivation, the key exchange message, and the overhead of ESP.

Each end chooses a nonce, derives the key for what it receives, and sends nonce and SPI to the peer in one control
message. The cipher is AES-256-GCM (RFC 4106) with extended sequence numbers, in transport mode.
Source: docs/protocol/vxlan.md, "ESP"; HKDF: RFC 5869.
"""

import hashlib
import hmac
import struct

from mesh.base.names import PeerName

NONCE_BYTES = 32
KEY_BYTES = 36
_HASH = hashlib.sha256
# The body of a key message: nonce, SPI, padding.
_BODY = struct.Struct(">32sI28x")
_NAME = struct.Struct(">Q")
# Bytes of SPI and sequence number, IV, integrity check value and trailer. The payload is padded to a multiple of 4.
_HEADER, _IV, _ICV, _TRAILER, _BLOCK = 8, 8, 16, 2, 4
# The most bytes that ESP adds to a packet.
MAX_OVERHEAD_BYTES = _HEADER + _IV + _BLOCK - 1 + _TRAILER + _ICV
_UDP_AND_VXLAN = 8 + 8 + 14
# The handshake feature of a peer that supports ESP in UDP, and the bytes that it adds to a packet.
UDP_FEATURE = "FastdpEspInUdp"
UDP_HEADER_BYTES = 8
MAX_OVERHEAD_IN_UDP_BYTES = MAX_OVERHEAD_BYTES + UDP_HEADER_BYTES
# Between such peers, the SPI selects the encapsulation. ESP in UDP thus begins with a zero byte, and VXLAN never does.
UDP_SPIS, PLAIN_SPIS = range(0x100, 1 << 24), range(1 << 24, 1 << 32)


class KeyMessageError(Exception):
    """A peer's key exchange message is malformed."""


def derive_key(session_key: bytes, nonce: bytes, receiver: PeerName) -> bytes:
    """Return key and salt, 36 bytes, for packets sent to `receiver`."""
    extracted = hmac.digest(nonce, session_key, _HASH)
    block, output = b"", b""
    for counter in range(1, -(-KEY_BYTES // len(extracted)) + 1):
        block = hmac.digest(extracted, block + _NAME.pack(receiver) + bytes((counter,)), _HASH)
        output += block
    return output[:KEY_BYTES]


def pack_key_message(nonce: bytes, spi: int) -> bytes:
    """Return the control message that announces our nonce and SPI."""
    return _BODY.pack(nonce, spi)


def unpack_key_message(payload: bytes) -> tuple[bytes, int]:
    """Return nonce and SPI. Raises KeyMessageError."""
    if len(payload) != _BODY.size:
        raise KeyMessageError(f"the peer's key message has {len(payload)} bytes instead of {_BODY.size}")
    nonce, spi = _BODY.unpack(payload)
    return nonce, spi


def packet_overhead(mtu: int) -> int:
    """Return the bytes that ESP adds to the packet of the longest frame on a bridge with this MTU."""
    padding = -(mtu + _UDP_AND_VXLAN + _TRAILER) % _BLOCK
    return _HEADER + _IV + padding + _TRAILER + _ICV
