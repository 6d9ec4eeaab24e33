"""Encodes VXLAN headers, heartbeats, kernel probes and private control messages. Source: docs/protocol/vxlan.md.

Sans-IO.
"""

import struct
from enum import IntEnum

from mesh.base.names import PeerName
from mesh.base.probing import ProbeKind
from mesh.overlay.frames import ETHERNET_HEADER

SHORT_ID_MASK = 0xFFF
_VXLAN_HEADER_BYTES = 8
# Outer IPv4 and UDP header.
_OUTER_HEADERS_BYTES = 20 + 8
OVERHEAD_BYTES = _OUTER_HEADERS_BYTES + _VXLAN_HEADER_BYTES + ETHERNET_HEADER
# The additional bytes of an outer IPv6 header.
IPV6_EXTRA_BYTES = 20
DEFAULT_MTU = 1376
_VXLAN_HEADER = struct.Struct(">II")
_VNI_VALID_FLAG = 0x08000000
_HEARTBEAT = struct.Struct(">14xQH")
# A probe: zeros in place of a heartbeat's UID and length, its kind, whether the router is away, and the router's name.
_PROBE = struct.Struct(">24sBB6s")
# What follows a kernel probe, and is returned unchanged.
_SERIAL = struct.Struct(">H")
# What follows the reception byte of a heartbeat that is also a probe: its kind and serial number.
_HEARTBEAT_PROBE = struct.Struct(">BH")


class ControlTag(IntEnum):
    """The tags of private control messages. Those after INIT_SA_REMOTE go only to peers that announce them."""

    HEARTBEAT_ACK = 0
    INIT_SA_REMOTE = 1
    HEALTH = 2
    TRIAL_KEY = 3
    TRIAL_SENT = 4


class Reception(IntEnum):
    """Whether a heartbeat's sender receives our heartbeats: the byte after the heartbeat's length."""

    YES = 1
    NO = 2


class HoldCause(IntEnum):
    """Why one end holds a link: the second byte of HEALTH. It is absent if that end merely receives nothing."""

    NONE = 0
    MUST_RELAY = 1
    UNANSWERED = 2


def make_vni(source: int, destination: int) -> int:
    """Return the VXLAN network identifier (VNI) for a frame between two short ids."""
    return source | destination << 12


def split_vni(vni: int) -> tuple[int, int]:
    """Return the short ids in a VNI: (source, destination)."""
    return vni & SHORT_ID_MASK, vni >> 12 & SHORT_ID_MASK


def encode_packet(source: int, destination: int, frame: bytes) -> bytes:
    """Return the UDP payload that carries a frame."""
    return _VXLAN_HEADER.pack(_VNI_VALID_FLAG, make_vni(source, destination) << 8) + frame


def encode_heartbeat(connection_uid: int, mtu: int, receiving: bool | None = None) -> bytes:
    """Return a heartbeat, which is as long as the longest frame that the path must carry.

    `receiving` reports whether we receive the peer's heartbeats. None leaves that byte zero, as Weave Net 2.8 does.
    """
    length = ETHERNET_HEADER + mtu
    reception = b"" if receiving is None else bytes((Reception.YES if receiving else Reception.NO,))
    return (_HEARTBEAT.pack(connection_uid, length) + reception).ljust(length, b"\0")


def is_heartbeat(frame: bytes, connection_uid: int) -> bool:
    """Return whether a special frame is a complete heartbeat of this connection."""
    if len(frame) < _HEARTBEAT.size or any(frame[:ETHERNET_HEADER]):
        return False
    uid, length = _HEARTBEAT.unpack_from(frame)
    return bool(uid == connection_uid and length == len(frame))


def parse_reception(frame: bytes) -> bool | None:
    """Return whether the sender of a heartbeat receives ours, or None if the heartbeat does not report it."""
    reception = frame[_HEARTBEAT.size : _HEARTBEAT.size + 1]
    return None if reception in (b"", b"\0") else reception == bytes((Reception.YES,))


def encode_heartbeat_probe(connection_uid: int, mtu: int, receiving: bool, kind: ProbeKind, serial: int) -> bytes:
    """Return a heartbeat that is also a probe for the peer's router, or a reply to one."""
    frame = bytearray(encode_heartbeat(connection_uid, mtu, receiving))
    _HEARTBEAT_PROBE.pack_into(frame, _HEARTBEAT.size + 1, kind, serial)
    return bytes(frame)


def parse_heartbeat_probe(heartbeat: bytes) -> tuple[ProbeKind, int] | None:
    """Return the kind and the serial number of a heartbeat that is also a probe, or None for others."""
    if len(heartbeat) <= _HEARTBEAT.size + _HEARTBEAT_PROBE.size:
        return None
    kind, serial = _HEARTBEAT_PROBE.unpack_from(heartbeat, _HEARTBEAT.size + 1)
    return (ProbeKind(kind), serial) if kind in tuple(ProbeKind) else None


def encode_probe_request(mtu: int, serial: int = 0) -> bytes:
    """Return a probe, which the peer's kernel answers by itself. It is as long as a heartbeat."""
    return (_PROBE.pack(b"", ProbeKind.REQUEST, 0, b"") + _SERIAL.pack(serial)).ljust(ETHERNET_HEADER + mtu, b"\0")


def parse_probe_reply(frame: bytes) -> tuple[PeerName, bool] | None:
    """Return the name of the peer whose kernel answered and whether its router is away, or None for other frames."""
    if len(frame) < _PROBE.size:
        return None
    zeros, kind, away, name = _PROBE.unpack_from(frame)
    return None if any(zeros) or kind != ProbeKind.REPLY else (PeerName(int.from_bytes(name, "big")), bool(away))


def parse_probe_serial(reply: bytes) -> int:
    """Return the serial number in the reply to a kernel probe; 0 if it has none."""
    return int.from_bytes(reply[_PROBE.size : _PROBE.size + _SERIAL.size], "big")
