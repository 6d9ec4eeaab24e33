"""Reads the size of a table of legacy iptables. Source: linux/netfilter_ipv4/ip_tables.h."""

import ctypes
import os
import socket
import struct

_GET_INFO = 64
# `struct ipt_getinfo`, the same for IPv6: the name, the hooks and their offsets, the number of rules, and their bytes.
_INFO = struct.Struct("32s11I2I")
_libc = ctypes.CDLL(None, use_errno=True)


def measure_table(table: str, *, ipv6: bool = False) -> int:
    """Return the bytes of a table in the calling thread's namespace. Creates a missing table. Raises OSError."""
    info, size = ctypes.create_string_buffer(table.encode(), _INFO.size), ctypes.c_uint32(_INFO.size)
    family, level = (socket.AF_INET6, socket.IPPROTO_IPV6) if ipv6 else (socket.AF_INET, socket.IPPROTO_IP)
    with socket.socket(family, socket.SOCK_DGRAM) as sock:
        if _libc.getsockopt(sock.fileno(), level, _GET_INFO, info, ctypes.byref(size)):
            raise OSError(ctypes.get_errno(), os.strerror(ctypes.get_errno()))
    return int(_INFO.unpack(info.raw)[-1])
