"""Encodes VXLAN headers, heartbeats, kernel probes and private control messages. Source: docs/protocol/vxlan.md."""

import struct
from enum import IntEnum

from mesh.base.names import PeerName
from mesh.overlay.frames import ETHERNET_HEADER

SHORT_MASK = 0xFFF
_VXLAN_HEADER_BYTES = 8
# Outer IPv4 and UDP header.
_OUTER_HEADERS_BYTES = 20 + 8
OVERHEAD_BYTES = _OUTER_HEADERS_BYTES + _VXLAN_HEADER_BYTES + ETHERNET_HEADER
# How much longer an outer IPv6 header is.
IPV6_MORE_BYTES = 20
DEFAULT_MTU = 1376
_HEADER = struct.Struct(">II")
_VNI_FOLLOWS = 0x08000000
_BEAT = struct.Struct(">14xQH")
# Zeros in place of a heartbeat's UID and length, the kind, whether the router is away, and its name.
_PROBE = struct.Struct(">24sBB6s")
_PROBE_REQUEST, _PROBE_REPLY = 1, 2


class Control(IntEnum):
    """Private control messages. HEALTH is an extension, sent only to peers that announce it."""

    HEARTBEAT_ACK = 0
    INIT_SA_REMOTE = 1
    HEALTH = 2


class Heard(IntEnum):
    """What a heartbeat says about the opposite direction, in the octet behind its length."""

    YES = 1
    NO = 2


class Cause(IntEnum):
    """Why an end is unhealthy: the second octet of HEALTH, absent if it merely receives nothing."""

    NOTHING = 0
    RELAYS = 1


def vni(source: int, destination: int) -> int:
    """The VXLAN network identifier for a frame between two short ids."""
    return source | destination << 12


def ends(number: int) -> tuple[int, int]:
    """The short ids in a network identifier: (source, destination)."""
    return number & SHORT_MASK, number >> 12 & SHORT_MASK


def packet(source: int, destination: int, frame: bytes) -> bytes:
    """The UDP payload that carries a frame."""
    return _HEADER.pack(_VNI_FOLLOWS, vni(source, destination) << 8) + frame


def heartbeat(connection_uid: int, mtu: int, heard: bool | None = None) -> bytes:
    """The frame of a heartbeat, as long as the longest frame that the path must carry.

    `heard`: whether we receive the peer's heartbeats, for routers of this project. With None the octet is zero, as in
    2.8.
    """
    length = ETHERNET_HEADER + mtu
    said = b"" if heard is None else bytes((Heard.YES if heard else Heard.NO,))
    return (_BEAT.pack(connection_uid, length) + said).ljust(length, b"\0")


def is_heartbeat(frame: bytes, connection_uid: int) -> bool:
    """Whether a frame with zeros as addresses is a complete heartbeat of this connection."""
    if len(frame) < _BEAT.size or any(frame[:ETHERNET_HEADER]):
        return False
    uid, length = _BEAT.unpack_from(frame)
    return bool(uid == connection_uid and length == len(frame))


def said_heard(frame: bytes) -> bool | None:
    """Whether the sender of a heartbeat receives ours; None if the heartbeat does not say."""
    said = frame[_BEAT.size : _BEAT.size + 1]
    return None if said in (b"", b"\0") else said == bytes((Heard.YES,))


def probe_request(mtu: int) -> bytes:
    """The frame that a peer's kernel returns by itself, as long as a heartbeat."""
    return _PROBE.pack(b"", _PROBE_REQUEST, 0, b"").ljust(ETHERNET_HEADER + mtu, b"\0")


def parse_probe_reply(frame: bytes) -> tuple[PeerName, bool] | None:
    """The name of the peer whose kernel answered, and whether its router is away; None for any other frame."""
    if len(frame) < _PROBE.size:
        return None
    zeros, kind, away, name = _PROBE.unpack_from(frame)
    return None if any(zeros) or kind != _PROBE_REPLY else (PeerName(int.from_bytes(name, "big")), bool(away))
