"""Builds the ICMP errors of path MTU discovery, for frames that are too big for a link.

Their source address is the frame's destination. Source: docs/protocol/sleeve.md, "Oversize frames"; RFC 792, RFC 1191
(fragmentation needed), RFC 4443, sections 2.4 and 3.2 (packet too big).
"""

import struct

from mesh.overlay.frames import ETHERNET_HEADER, IPV6_HEADER, checksum, is_ipv6, parse_ipv4_header

_IPV4 = struct.Struct(">BBHHHBBH4s4s")
_ICMP = struct.Struct(">BBHHH")
_ICMP6 = struct.Struct(">BBHI")
_IPV6 = struct.Struct(">IHBB16s16s")
_TTL = 64
_ICMP_PROTOCOL = 1
_ICMPV6_PROTOCOL = 58
_QUOTED_BYTES = 8
IPV6_MIN_MTU = 1280
_ICMPV6_ERRORS = range(128)


def build_frag_needed(frame: bytes, mtu: int) -> bytes | None:
    """Return the error for an IPv4 frame with DF whose packet exceeds `mtu` bytes, or None for other frames."""
    header = parse_ipv4_header(frame)
    if header is None:
        return None
    packet = frame[ETHERNET_HEADER:]
    body = packet[: header.header + _QUOTED_BYTES]
    icmp = _ICMP.pack(3, 4, 0, 0, mtu) + body
    icmp = icmp[:2] + checksum(icmp).to_bytes(2, "big") + icmp[4:]
    source, destination = packet[12:16], packet[16:20]
    total = _IPV4.size + len(icmp)
    ip = _IPV4.pack(0x45, packet[1], total, 0, 0, _TTL, _ICMP_PROTOCOL, 0, destination, source)
    ip = ip[:10] + checksum(ip).to_bytes(2, "big") + ip[12:]
    return _reverse_ethernet_header(frame) + ip + icmp


def build_packet_too_big(frame: bytes, mtu: int) -> bytes | None:
    """Return the error for an IPv6 frame whose packet exceeds `mtu` bytes.

    Return None for other frames, for ICMP errors, and if `mtu` is below the minimum of IPv6.
    """
    if not is_ipv6(frame) or mtu < IPV6_MIN_MTU:
        return None
    packet = frame[ETHERNET_HEADER:]
    source, destination = packet[8:24], packet[24:40]
    # ICMP errors are not answered, nor are packets from a multicast or the unspecified address.
    if packet[6] == _ICMPV6_PROTOCOL and len(packet) > IPV6_HEADER and packet[IPV6_HEADER] in _ICMPV6_ERRORS:
        return None
    if source[0] == 0xFF or not any(source):
        return None
    # The destination becomes the error's source, which must not be a multicast address.
    if destination[0] == 0xFF:
        return None
    body = packet[: IPV6_MIN_MTU - IPV6_HEADER - _ICMP6.size]
    icmp = _ICMP6.pack(2, 0, 0, mtu) + body
    pseudo = destination + source + struct.pack(">II", len(icmp), _ICMPV6_PROTOCOL)
    icmp = icmp[:2] + checksum(pseudo + icmp).to_bytes(2, "big") + icmp[4:]
    ip = _IPV6.pack(6 << 28, len(icmp), _ICMPV6_PROTOCOL, _TTL, destination, source)
    return _reverse_ethernet_header(frame) + ip + icmp


def _reverse_ethernet_header(frame: bytes) -> bytes:
    return frame[6:12] + frame[:6] + frame[12:14]
