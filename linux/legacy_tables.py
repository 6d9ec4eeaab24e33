"""Measures the tables of legacy iptables and ebtables, which nftables does not show, in the calling thread's namespace.

Source: linux/netfilter_ipv4/ip_tables.h, linux/netfilter_bridge/ebtables.h.
"""

import ctypes
import os
import socket
import struct
from pathlib import Path

_EBTABLES = ("filter", "nat", "broute")
_IPT_SO_GET_INFO, _EBT_SO_GET_INFO = 64, 128
# `struct ipt_getinfo`, the same for IPv6: the name, the hooks and their offsets, the number of rules, and their bytes.
_IPT_GETINFO = struct.Struct("32s11I2I")
# `struct ebt_replace`: the table's name, its hooks, the number of its rules, and fields for other requests.
_EBT_REPLACE = struct.Struct("32s3I6PI2P")
_libc = ctypes.CDLL(None, use_errno=True)


def measure_table(table: str, *, ipv6: bool = False) -> int:
    """Return the bytes of a table of iptables. Creates a missing table. Raises OSError."""
    return int(_IPT_GETINFO.unpack(_query_table(table, _IPT_SO_GET_INFO, _IPT_GETINFO.size, ipv6=ipv6))[-1])


def list_ebtables() -> list[str]:
    """Return the tables whose modules are loaded. A request for another one would load its module."""
    return [name for name in _EBTABLES if Path(f"/sys/module/ebtable_{name}").exists()]


def count_ebtables_rules(table: str) -> int:
    """Return the number of a table's rules. Raises OSError."""
    return int(_EBT_REPLACE.unpack(_query_table(table, _EBT_SO_GET_INFO, _EBT_REPLACE.size))[2])


def _query_table(table: str, option: int, size: int, *, ipv6: bool = False) -> bytes:
    buffer = ctypes.create_string_buffer(table.encode(), size)
    family, level = (socket.AF_INET6, socket.IPPROTO_IPV6) if ipv6 else (socket.AF_INET, socket.IPPROTO_IP)
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        if _libc.getsockopt(sock.fileno(), level, option, buffer, ctypes.byref(ctypes.c_uint32(size))):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return buffer.raw
