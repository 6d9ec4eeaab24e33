"""Counts the rules of legacy ebtables, which nftables does not show. Source: linux/netfilter_bridge/ebtables.h."""

import ctypes
import os
import socket
import struct
from pathlib import Path

_TABLES = ("filter", "nat", "broute")
_GET_INFO = 128
# `struct ebt_replace`: the table's name, its hooks, the number of its rules, and fields for other requests.
_INFO = struct.Struct("32s3I6PI2P")
_libc = ctypes.CDLL(None, use_errno=True)


def list_tables() -> list[str]:
    """Return the tables whose modules are loaded. A request for another one would load its module."""
    return [name for name in _TABLES if Path(f"/sys/module/ebtable_{name}").exists()]


def count_rules(table: str) -> int:
    """Return the number of a table's rules in the namespace of the calling thread. Raises OSError."""
    info, size = ctypes.create_string_buffer(table.encode(), _INFO.size), ctypes.c_uint32(_INFO.size)
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        if _libc.getsockopt(sock.fileno(), socket.IPPROTO_IP, _GET_INFO, info, ctypes.byref(size)):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return int(_INFO.unpack(info.raw)[2])
