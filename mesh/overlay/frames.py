"""Parses Ethernet frames: addresses, IPv4's DF flag, and internet checksums.

A frame counts as IPv4 if EtherType 0800 follows the MAC addresses and the IP header is complete; VLAN-tagged frames are
not examined. Source: docs/protocol/sleeve.md, "Datagram"; RFC 1071 (checksum).
"""

import sys
from typing import NamedTuple

ETHERNET_HEADER = 14
ETHERTYPE_IPV4 = b"\x08\x00"
ETHERTYPE_IPV6 = b"\x86\xdd"
IPV6_HEADER = 40
_SPECIAL = bytes(ETHERNET_HEADER)
_MIN_IPV4 = 20
_DF = 0x40


def is_special(frame: bytes) -> bool:
    """Return whether the whole Ethernet header is zero, which marks heartbeats and probes."""
    return frame.startswith(_SPECIAL)


class IPv4Header(NamedTuple):
    """The lengths of an IPv4 header and of its packet, in bytes, and its DF flag."""

    header: int
    total: int  # unchecked
    df: bool


def parse_ipv4_header(frame: bytes) -> IPv4Header | None:
    """Return the IPv4 header of a frame, or None if it has no complete one."""
    if frame[12:14] != ETHERTYPE_IPV4 or len(frame) < ETHERNET_HEADER + _MIN_IPV4:
        return None
    first = frame[ETHERNET_HEADER]
    header = (first & 0x0F) * 4
    if header < _MIN_IPV4 or len(frame) < ETHERNET_HEADER + header:
        return None
    total = int.from_bytes(frame[16:18], "big")
    if total < header:
        return None
    return IPv4Header(header, total, bool(frame[20] & _DF))


def is_ipv6(frame: bytes) -> bool:
    """Return whether an untagged frame carries a whole IPv6 header."""
    return frame[12:14] == ETHERTYPE_IPV6 and len(frame) >= ETHERNET_HEADER + IPV6_HEADER


def checksum(data: bytes, start: int = 0) -> int:
    """Return the 16-bit internet checksum of `data`. `start` is a sum to continue."""
    if len(data) & 1:
        data += b"\0"
    total = start + sum(memoryview(data).cast("H"))
    while total >> 16:
        total = (total & 0xFFFF) + (total >> 16)
    # The words were added in host byte order, so the result has to be written in it, too.
    return int.from_bytes((~total & 0xFFFF).to_bytes(2, sys.byteorder), "big")
