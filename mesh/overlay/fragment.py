"""IP fragmentation of frames that are too big for a bridge, or for a link that loses fragments of UDP datagrams.

Source: docs/protocol/sleeve.md, "Oversize frames"; RFC 791; RFC 8200, section 4.5.
"""

import struct
import zlib

from mesh.overlay.frames import ETHERNET_HEADER, IPV6_HEADER, checksum, parse_ipv4_header

_MF = 0x2000
_OFFSET = 0x1FFF
_MIN_FRAME = 60
_HOP_BY_HOP, _ROUTING, _FRAGMENT = 0, 43, 44
# Next header, offset in bytes with the flag "more fragments" in its lowest bit, identification.
_FRAGMENT_HEADER = struct.Struct(">BxHI")


def fragment(frame: bytes, mtu: int) -> list[bytes]:
    """The fragments of an IPv4 frame, each at most `mtu` bytes of IP packet; empty if it cannot be fragmented."""
    header = parse_ipv4_header(frame)
    if header is None:
        return []
    ethernet = frame[:ETHERNET_HEADER]
    ip = frame[ETHERNET_HEADER : ETHERNET_HEADER + header.header]
    payload = frame[ETHERNET_HEADER + header.header : ETHERNET_HEADER + header.total]
    step = (mtu - header.header) & ~7
    if step <= 0:
        return []
    flags = int.from_bytes(ip[6:8], "big")
    fragments = []
    for position in range(0, len(payload), step):
        part = payload[position : position + step]
        last = position + step >= len(payload)
        field = (flags & ~_OFFSET) | (0 if last else _MF) | ((flags & _OFFSET) + position // 8)
        new_header = ip[:2] + (len(ip) + len(part)).to_bytes(2, "big") + ip[4:6] + field.to_bytes(2, "big") + ip[8:]
        new_header = new_header[:10] + b"\0\0" + new_header[12:]
        new_header = new_header[:10] + checksum(new_header).to_bytes(2, "big") + new_header[12:]
        fragments.append((ethernet + new_header + part).ljust(_MIN_FRAME, b"\0"))
    return fragments


def fragment6(frame: bytes, mtu: int) -> list[bytes]:
    """The fragments of an IPv6 frame, each at most `mtu` bytes of IP packet; empty if it cannot be fragmented.

    The identification is a checksum of the packet, which needs no state; a fragment keeps the one that it has.
    """
    packet = frame[ETHERNET_HEADER:]
    packet = packet[: IPV6_HEADER + int.from_bytes(packet[4:6], "big")]
    # The headers that each fragment repeats end at `start`; the byte at `field` is the type of the next one.
    field, start = 6, IPV6_HEADER
    while start + 2 <= len(packet) and packet[field] in (_HOP_BY_HOP, _ROUTING):
        field, start = start, start + 8 * (packet[start + 1] + 1)
    headers, payload = bytearray(packet[:start]), packet[start:]
    step = (mtu - start - _FRAGMENT_HEADER.size) & ~7
    if step <= 0 or len(payload) <= _FRAGMENT_HEADER.size:
        return []
    protocol, offset, more, identification = headers[field], 0, 0, zlib.crc32(packet)
    if protocol == _FRAGMENT:
        protocol, flags, identification = _FRAGMENT_HEADER.unpack_from(payload)
        offset, more, payload = flags & ~7, flags & 1, payload[_FRAGMENT_HEADER.size :]
    if offset + len(payload) > 0xFFFF:
        return []
    headers[field] = _FRAGMENT
    fragments = []
    for position in range(0, len(payload), step):
        part = payload[position : position + step]
        flags = offset + position | (more if position + step >= len(payload) else 1)
        headers[4:6] = (start - IPV6_HEADER + _FRAGMENT_HEADER.size + len(part)).to_bytes(2, "big")
        fragment_header = _FRAGMENT_HEADER.pack(protocol, flags, identification)
        fragments.append(frame[:ETHERNET_HEADER] + headers + fragment_header + part)
    return fragments
