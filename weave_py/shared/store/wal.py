"""Detects a damaged write-ahead log (WAL), which SQLite would silently truncate.

SQLite reads a log up to the first invalid frame and takes that for its end, since a power failure may interrupt the
last transaction. But each transaction here is on the disk before the next one begins. So if two or more commits follow
the invalid frame, a completed one was damaged, and the rest is an older state that looks valid.
Source: SQLite, "WAL-mode File Format", sections 1.1, 1.2 and 2.1.
"""

import struct
from pathlib import Path

_HEADER = struct.Struct(">IIIIIIII")
_FRAME = struct.Struct(">IIIIII")
_MAGIC = 0x377F0682
# In the index, in host byte order: the number of the last valid frame.
_LAST_FRAME = struct.Struct("=I")
_LAST_FRAME_AT = 16


def count_skipped_commits(path: str, *, has_index: bool = True) -> int:
    """Count the commits in the log of `path` that SQLite skips.

    With `has_index` the file must be open, so that SQLite has built the index. Without it, the count takes longer.
    """
    log, index = Path(f"{path}-wal"), Path(f"{path}-shm")
    if not log.exists() or log.stat().st_size <= _HEADER.size or (has_index and not index.exists()):
        return 0
    content = log.read_bytes()
    magic, _, page_size, _, salt1, salt2, sum1, sum2 = _HEADER.unpack_from(content)
    if magic & ~1 != _MAGIC or _compute_checksum(content[: _HEADER.size - 8], bool(magic & 1)) != (sum1, sum2):
        # The header itself is damaged. Its frames still agree in their salts, and have the file's page size.
        valid_frames = 0
        page_size = int.from_bytes(Path(path).read_bytes()[16:18], "big")
        page_size = 65536 if page_size == 1 else page_size
        if len(content) < _HEADER.size + _FRAME.size:
            return 0
        salt1, salt2 = _FRAME.unpack_from(content, _HEADER.size)[2:4]
    elif has_index:
        valid_frames = _LAST_FRAME.unpack_from(index.read_bytes(), _LAST_FRAME_AT)[0]
    else:
        valid_frames = _count_valid_frames(content)
    size = _FRAME.size + page_size
    count = 0
    for offset in range(_HEADER.size + valid_frames * size, len(content) - size + 1, size):
        _, pages, frame_salt1, frame_salt2, _, _ = _FRAME.unpack_from(content, offset)
        # The following frames are from an earlier use of the log and were merged long ago.
        if (frame_salt1, frame_salt2) == (salt1, salt2):
            count += pages > 0
    return count


def _count_valid_frames(log: bytes) -> int:
    """Count the frames before the first invalid one, in a log whose header is valid."""
    magic, _, page_size, _, salt1, salt2, sum1, sum2 = _HEADER.unpack_from(log)
    size, count = _FRAME.size + page_size, 0
    for offset in range(_HEADER.size, len(log) - size + 1, size):
        covered = log[offset : offset + 8] + log[offset + _FRAME.size : offset + size]
        sum1, sum2 = _compute_checksum(covered, bool(magic & 1), sum1, sum2)
        if _FRAME.unpack_from(log, offset)[2:] != (salt1, salt2, sum1, sum2):
            break
        count += 1
    return count


def _compute_checksum(content: bytes, big_endian: bool, first: int = 0, second: int = 0) -> tuple[int, int]:
    """Compute the checksum that the log uses, continuing from the given one."""
    words = struct.unpack(f"{'>' if big_endian else '<'}{len(content) // 4}I", content)
    for even, odd in zip(words[::2], words[1::2], strict=True):
        first = (first + even + second) & 0xFFFFFFFF
        second = (second + odd + first) & 0xFFFFFFFF
    return first, second
