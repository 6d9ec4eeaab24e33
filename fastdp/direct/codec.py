"""Encodes the probes of direct routing. Sans-IO. Source: docs/protocol/extensions.md, "Direct routing".

A probe is an ordinary IP packet between two containers' addresses, so that it meets the filters that their traffic
would meet. The peer's kernel reflects it.
"""

import struct
from enum import IntEnum
from typing import NamedTuple

from mesh.overlay.frames import ETHERNET_HEADER, checksum

FEATURE = "DirectRouting2"
# The values of the feature: only on one segment, or also through gateways.
ON_LINK, ROUTED = "on-link", "routed"

# The marker follows the longest headers, so that the kernel finds it at one offset in every probe.
_MARKER_OFFSET = 64
_MARKER = struct.Struct(">8s4sHHQIBx")
_MAGIC = b"weavedrp"
# Both states add the same to a checksum, which the reflecting kernel therefore need not correct.
_REQUEST, _REPLY = b"\0\1\0\0", b"\0\0\0\1"
_IPV4, _IPV6 = struct.Struct(">BxHxxHBB"), struct.Struct(">IHBB")
_IPV4_BYTES, _IPV6_BYTES = 20, 40
_DONT_FRAGMENT, _TTL, _ICMPV6 = 0x4000, 64, 58
_ECHO_REPLY = {False: 0, True: 129}
_TCP_ACK, _TCP_SYN = 0x5010, 0x5002
# The dynamic ports (RFC 6335, section 6).
_DYNAMIC_PORTS = 0xC000


class DirectProbeKind(IntEnum):
    """A probe's kind. UDP alone would pass filters that admit only VXLAN, and an ACK those for established TCP."""

    ICMP = 1
    TCP = 6
    SYN = 7
    UDP = 17


class ProbeMarker(NamedTuple):
    """What identifies a probe: the short ids of both ends, their connection's UID, and the number of the round."""

    sender: int
    receiver: int
    connection_uid: int
    serial: int
    kind: DirectProbeKind


def encode_direct_probe(
    marker: ProbeMarker, macs: bytes, source: bytes, destination: bytes, mtu: int, entropy: int
) -> bytes:
    """Return a frame whose first 12 bytes are `macs`. `entropy` has 32 random bits.

    The IP packet has `mtu` bytes, except that a SYN is as short as possible.
    """
    v6 = len(source) > 4
    size = max(0 if marker.kind is DirectProbeKind.SYN else mtu, _MARKER_OFFSET + _MARKER.size)
    header_size = _IPV6_BYTES if v6 else _IPV4_BYTES
    length = size - header_size
    protocol = {
        DirectProbeKind.ICMP: _ICMPV6 if v6 else DirectProbeKind.ICMP,
        DirectProbeKind.SYN: DirectProbeKind.TCP,
    }.get(marker.kind, marker.kind)
    before, after = _encode_transport(marker.kind, v6, length, entropy)
    after = after.ljust(_MARKER_OFFSET - header_size - len(before) - 2, b"\0") + _MARKER.pack(_MAGIC, _REQUEST, *marker)
    pseudo_header = (
        b"" if protocol == DirectProbeKind.ICMP else source + destination + struct.pack(">HH", protocol, length)
    )
    # The padding adds nothing to the sum. In UDP, zero would mean that there is no checksum.
    transport = before + (checksum(pseudo_header + before + after) or 0xFFFF).to_bytes(2, "big") + after
    if v6:
        header = b"\x86\xdd" + _IPV6.pack(6 << 28, length, protocol, _TTL)
    else:
        header = _IPV4.pack(0x45, size, _DONT_FRAGMENT, _TTL, protocol)
        header = b"\x08\0" + header + checksum(header + source + destination).to_bytes(2, "big")
    return (macs + header + source + destination + transport).ljust(ETHERNET_HEADER + size, b"\0")


def _encode_transport(kind: DirectProbeKind, v6: bool, length: int, entropy: int) -> tuple[bytes, bytes]:
    """Return a transport header's bytes before and after its checksum. TCP and ICMP belong to no connection."""
    ports = struct.pack(">HH", entropy >> 16 | _DYNAMIC_PORTS, entropy & 0xFFFF | _DYNAMIC_PORTS)
    match kind:
        case DirectProbeKind.UDP:
            return ports + struct.pack(">H", length), b""
        case DirectProbeKind.TCP:
            return ports + struct.pack(">IIHH", entropy, entropy, _TCP_ACK, 0xFFFF), b""
        case DirectProbeKind.SYN:
            return ports + struct.pack(">IIHH", entropy, 0, _TCP_SYN, 0xFFFF), b""
        case DirectProbeKind.ICMP:
            return bytes((_ECHO_REPLY[v6], 0)), ports


def parse_direct_reply(frame: bytes) -> ProbeMarker | None:
    """Return the marker of a reflected probe, or None for any other frame."""
    if len(frame) < ETHERNET_HEADER + _MARKER_OFFSET + _MARKER.size:
        return None
    magic, state, sender, receiver, uid, serial, kind = _MARKER.unpack_from(frame, ETHERNET_HEADER + _MARKER_OFFSET)
    if (magic, state) != (_MAGIC, _REPLY) or kind not in tuple(DirectProbeKind):
        return None
    return ProbeMarker(sender, receiver, uid, serial, DirectProbeKind(kind))
