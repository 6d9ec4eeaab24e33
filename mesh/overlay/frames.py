"""Parses Ethernet frames: addresses, IPv4's DF flag, internet checksums, and runs of frames of one flow.

A frame counts as IPv4 if EtherType 0800 follows the MAC addresses and the IP header is complete; VLAN-tagged frames are
not examined. Source: docs/protocol/sleeve.md, "Datagram"; RFC 1071 (checksum).
"""

import sys
from collections.abc import Iterator
from typing import NamedTuple

ETHERNET_HEADER = 14
ETHERTYPE_IPV4 = b"\x08\x00"
ETHERTYPE_IPV6 = b"\x86\xdd"
IPV6_HEADER = 40
_SPECIAL = bytes(ETHERNET_HEADER)
_MIN_IPV4 = 20
_DF = 0x40
# The frames that a run may contain: their EtherType and IP version (IPv4 without options), their minimum length, and
# the minimum length in their IPv4 header.
_RUN_TYPES = (ETHERTYPE_IPV4 + b"\x45", ETHERTYPE_IPV6 + b"\x60")
_MIN_LENGTH = ETHERNET_HEADER + _MIN_IPV4
_MIN_TOTAL = _MIN_IPV4.to_bytes(2, "big")


class FrameRun(bytes):
    """Consecutive frames of one flow that are forwarded together. As bytes it is the first, which is the longest."""

    frames: list[bytes]

    @classmethod
    def of(cls, frames: list[bytes]) -> bytes:
        """Return a run, or the frame itself if there is only one."""
        if len(frames) == 1:
            return frames[0]
        run = cls(frames[0])
        run.frames = frames
        return run


def split_run(frame: bytes) -> list[bytes]:
    """Return the frames of a run, or a list of the single frame."""
    return frame.frames if isinstance(frame, FrameRun) else [frame]


def group_into_runs(frames: list[bytes]) -> Iterator[bytes]:
    """Combine consecutive frames with the same destination into runs, so that they are forwarded by one decision.

    These are IP frames between the same two addresses, with the same traffic class and, for IPv4, the same DF. Other
    frames stay single.
    """
    run: list[bytes] = []
    flow_prefix, df, longest = b"", b"", 0
    for frame in frames:
        # In IPv6 a flow label stands where IPv4 has its length: at worst a run ends early.
        if (
            _MIN_LENGTH <= len(frame) <= longest
            and frame.startswith(flow_prefix)
            and frame[20:21] == df
            and frame[16:18] >= _MIN_TOTAL
        ):
            run.append(frame)
            continue
        if run:
            yield FrameRun.of(run)
        run = [frame]
        joinable = frame[12:15] in _RUN_TYPES and len(frame) >= _MIN_LENGTH and frame[16:18] >= _MIN_TOTAL
        flow_prefix, df, longest = frame[:16], frame[20:21], len(frame) if joinable else 0
    if run:
        yield FrameRun.of(run)


def is_special(frame: bytes) -> bool:
    """Return whether the whole Ethernet header is zero, which marks heartbeats and probes."""
    return frame.startswith(_SPECIAL)


class IPv4Header(NamedTuple):
    """The lengths of an IPv4 header and of its packet, in bytes, and its DF flag. `total` is unchecked."""

    header: int
    total: int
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
