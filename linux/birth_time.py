"""Reads when a file was created, which `os.stat` does not tell on Linux. Source: statx(2)."""

import ctypes
import os
import struct

_AT_FDCWD, _STATX_BTIME = -100, 0x800
# Of the 256 bytes of `struct statx`: stx_mask, and the seconds and nanoseconds of stx_btime.
_STATX = struct.Struct("=I76xqI164x")


def read_birth_time(path: str) -> int | None:
    """Return Unix time in nanoseconds; None if the file system, the kernel or the C library cannot tell."""
    statx, result = getattr(ctypes.CDLL(None), "statx", None), ctypes.create_string_buffer(_STATX.size)
    if statx is None or statx(_AT_FDCWD, os.fsencode(path), 0, _STATX_BTIME, result):
        return None
    mask, seconds, nanoseconds = _STATX.unpack(result.raw)
    return seconds * 10**9 + nanoseconds if mask & _STATX_BTIME else None
