"""GRO in Python: coalesces frames of one TCP flow, so that the bridge takes them as one with a virtio-net header.

It handles IPv4 without options and IPv6 without extension headers. Everything except lengths, numbers and payload must
be equal, and every checksum correct (sleeve/core/gro.c has the same rules, and coalesces UDP too). Checksums are
computed as remainders: the digits of a number to the base 2^16 add up, modulo 2^16 - 1, to the number itself. numpy, if
installed, adds those of many segments at once.
Source: virtio 1.2, §5.1.6; RFC 1071; RFC 9293.
"""

import contextlib
import importlib
import struct
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

VNET = struct.Struct("=BBHHHH")
NO_OFFLOAD = bytes(VNET.size)
_NEEDS_CSUM = 1
_TCP4, _TCP6 = 1, 4
_FIN, _PSH, _ACK, _ECE = 0x01, 0x08, 0x10, 0x40
_MAX_MERGED = 64
_MAX_IP = 65535
_IPV4_AT, _IPV6_AT = 34, 54
# The offset of the IP header's length field, and the bytes of a frame that it does not count.
_LENGTH = {_IPV4_AT: (16, 14), _IPV6_AT: (18, 54)}
_TCP_HEADER = 20
# The checksum of a full segment is added in halves of this many bytes, and folded at these multiples of 16 bits.
_HALF = 704
_FOLDS = tuple((bits, (1 << bits) - 1) for bits in (2816, 1408))
_OTHER_FLAGS = 0xFF & ~(_ACK | _PSH | _FIN | _ECE)


def _reduce_sum(number: int) -> int:
    """The remainder of a long number. Folding first preserves it and is cheaper than a long division."""
    for bits, mask in _FOLDS:
        number = (number & mask) + (number >> bits)
    return number % 0xFFFF


def _swap_bytes(words: int) -> int:
    """Swap the two bytes of a 16-bit word."""
    return (words & 0xFF) << 8 | words >> 8


def _finish_checksum(words: int) -> int:
    """The checksum of words that are not all zero, as repeated addition gives it."""
    return 0xFFFF - (words % 0xFFFF or 0xFFFF)


def _sum_pseudo_header(frame: bytes, l4: int, size: int) -> int:
    """The unfolded sum of the pseudo header for `size` bytes of TCP."""
    addresses = frame[26:34] if l4 == _IPV4_AT else frame[22:54]
    return int.from_bytes(addresses, "big") % 0xFFFF + 6 + size


def _read_number(frame: bytes, at: int, size: int) -> int:
    return int.from_bytes(frame[at : at + size], "big")


@lru_cache(64)
def _header_masks(l4: int, header: int) -> tuple[int, int, int, int]:
    """Return masks and increments for headers that are read as one number.

    The masks select the bits that must match in the next frame, and in the last one, whose length and flags may differ.
    The increments have a 1 at the position of the identification and of the sequence number.
    """
    bits = bytearray(b"\xff" * header)
    bits[l4 + 16 : l4 + 18] = bytes(2)
    if l4 == _IPV4_AT:
        bits[24:26] = bytes(2)
    mask = int.from_bytes(bits, "big")
    at, _ = _LENGTH[l4]
    bits[at : at + 2] = bytes(2)
    bits[l4 + 13] = 0xFF & ~(_FIN | _PSH)
    ident = 1 << 8 * (header - 20) if l4 == _IPV4_AT else 0
    return mask, int.from_bytes(bits, "big"), ident, 1 << 8 * (header - l4 - 8)


@dataclass(slots=True, eq=False, repr=False)
class _GroFlow:
    """Frames to coalesce. The next header must match `expected` in the bits of `mask`; the last, of `last_mask`."""

    frames: list[bytes]
    max_frames: int
    l4: int
    header: int
    size: int
    mask: int
    last_mask: int
    expected: int
    step: int

    def try_append(self, frame: bytes) -> bool:
        """Append the frame if it continues the flow; returns whether it does."""
        head = int.from_bytes(frame[: self.header], "big")
        if len(self.frames) >= self.max_frames:
            return False
        if head & self.mask != self.expected or len(frame) != self.size:
            if head & self.last_mask != self.expected & self.last_mask or not self._may_be_last(frame):
                return False
            self.max_frames = 0
        self.frames.append(frame)
        # A number that wraps around carries into the next field, so the next frame begins a new flow; that is rare.
        self.expected += self.step
        return True

    def _may_be_last(self, frame: bytes) -> bool:
        """Whether the frame may end the flow: not longer than the others, with a correct length field."""
        at, before = _LENGTH[self.l4]
        size = int.from_bytes(frame[at : at + 2], "big") + before
        return self.header < len(frame) == size <= self.size


def _start_flow(frame: bytes) -> _GroFlow | None:
    """Start a flow with this frame; None if it cannot be coalesced."""
    kind = frame[12:15]
    if kind == b"\x08\0\x45":
        l4, total, protocol = _IPV4_AT, 14 + int.from_bytes(frame[16:18], "big"), frame[23:24]
    elif kind[:2] == b"\x86\xdd" and frame[14:15] and frame[14] >> 4 == 6:
        l4, total, protocol = _IPV6_AT, 54 + int.from_bytes(frame[18:20], "big"), frame[20:21]
    else:
        return None
    size = len(frame)
    if protocol != b"\x06" or total != size:
        return None
    header = l4 + (frame[l4 + 12] >> 4) * 4 if size >= l4 + _TCP_HEADER else size
    mergeable = (
        size > header >= l4 + _TCP_HEADER
        and (l4 == _IPV6_AT or not int.from_bytes(frame[20:22], "big") & 0xBFFF)
        and not frame[l4 + 12] & 0x0F
        and not frame[l4 + 13] & (_OTHER_FLAGS | _PSH | _FIN)
        and bool(frame[l4 + 13] & _ACK)
    )
    if not mergeable:
        return None
    mask, last_mask, ident, sequence = _header_masks(l4, header)
    payload = size - header
    step = ident + payload * sequence
    max_frames = min(_MAX_MERGED, (_MAX_IP + 14 - header) // payload)
    return _GroFlow(
        [frame], max_frames, l4, header, size, mask, last_mask, (_read_number(frame, 0, header) & mask) + step, step
    )


def _has_valid_checksums(frame: bytes, l4: int) -> bool:
    """Whether the checksums are correct. The TCP header follows the addresses, so one sum covers both."""
    # In reverse byte order an odd last byte needs no shift; the numbers of the pseudo header are reversed instead.
    start = 26 if l4 == _IPV4_AT else 22
    half = start + _HALF
    words = int.from_bytes(frame[start:half], "little") + int.from_bytes(frame[half:], "little")
    if _reduce_sum(words + _swap_bytes(6 + len(frame) - l4)):
        return False
    return l4 == _IPV6_AT or _read_number(frame, 14, 20) % 0xFFFF == 0


@lru_cache(1)
def load_numpy() -> Any:
    """Import numpy, if installed. That takes 0.1 s, and a router with the C extension never needs it."""
    with contextlib.suppress(ImportError):
        return importlib.import_module("numpy")
    return None


def _have_valid_checksums(frames: Sequence[bytes], l4: int) -> bool:
    """Whether all checksums are right; only the last frame may be shorter than the first."""
    numpy = load_numpy()
    if numpy is None:
        return all(_has_valid_checksums(frame, l4) for frame in frames)
    size, count = len(frames[0]), len(frames)
    # One row of 32-bit words for each frame, padded so that the IP header is aligned.
    gap = bytes(2 + -(size + 2) % 4)
    padded = gap.join((b"", *frames[:-1], frames[-1].ljust(size, b"\0"), b""))
    words = numpy.frombuffer(padded, "<u4", count * (size + len(gap)) // 4, len(gap) - 2).reshape(count, -1)
    # The IP header up to the addresses, the addresses, and the rest.
    parts = (4, 7, 9) if l4 == _IPV4_AT else (4, 6, 14)
    numbers = [_swap_bytes(6 + size - l4)] * (count - 1) + [_swap_bytes(6 + len(frames[-1]) - l4)]
    for number, (start, addresses, rest) in zip(
        numbers, numpy.add.reduceat(words, parts, 1, numpy.uint64).tolist(), strict=True
    ):
        if (addresses + rest + number) % 0xFFFF or (l4 == _IPV4_AT and (start + addresses) % 0xFFFF):
            return False
    return True


def coalesce_frames(frames: Sequence[bytes]) -> Iterator[Sequence[bytes]]:
    """Yield the buffers of each write to the TAP, in order; consecutive frames of one flow become one write."""
    flow: _GroFlow | None = None
    for frame in frames:
        if flow is not None:
            if flow.try_append(frame):
                continue
            yield from _flush_flow(flow)
        flow = _start_flow(frame)
        if flow is None:
            yield NO_OFFLOAD, frame
    if flow is not None:
        yield from _flush_flow(flow)


def _flush_flow(flow: _GroFlow) -> Iterator[Sequence[bytes]]:
    """Yield one frame with a virtio-net header, common headers and all payloads; or the single frames, unchanged."""
    frames, l4, header = flow.frames, flow.l4, flow.header
    if len(frames) == 1 or not _have_valid_checksums(frames, l4):
        yield from ((NO_OFFLOAD, frame) for frame in frames)
        return
    first, last = frames[0], frames[-1]
    payloads = [frame[header:] for frame in frames]
    size = header + sum(map(len, payloads))
    head = VNET.pack(_NEEDS_CSUM, _TCP4 if l4 == _IPV4_AT else _TCP6, header, flow.size - header, l4, 16)
    pseudo_sum = (_sum_pseudo_header(first, l4, size - l4) % 0xFFFF).to_bytes(2, "big")
    tcp = (
        first[l4 : l4 + 13] + last[l4 + 13 : l4 + 14] + first[l4 + 14 : l4 + 16] + pseudo_sum + first[l4 + 18 : header]
    )
    if l4 == _IPV4_AT:
        ip = first[14:16] + (size - 14).to_bytes(2, "big") + first[18:24]
        checksum = _finish_checksum(int.from_bytes(ip + first[26:34], "big"))
        ip += checksum.to_bytes(2, "big") + first[26:34]
    else:
        ip = first[14:18] + (size - 54).to_bytes(2, "big") + first[20:54]
    yield head, first[:14] + ip + tcp, *payloads
