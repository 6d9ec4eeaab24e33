"""A link's UDP socket, which sends heartbeats and single frames as the kernel's VXLAN device would.

The device owns the port, so the socket receives only errors. Source: ip(7), ipv6(7), <asm/socket.h>.
"""

import socket
import struct
from pathlib import Path

# IP_MTU_DISCOVER and IP_MTU. Like the other dictionaries here, they are indexed by "is IPv6".
_MTU_DISCOVER, _MTU = {False: 10, True: 23}, {False: 14, True: 24}
_PMTUDISC_PROBE = 3
_SO_NO_CHECK = 11
# The outer TTL that marks flooded unicast, as in fastdp.bpf.c, and the ancillary data that sets it.
_FLOOD_TTL = struct.pack("i", 128)
FLOOD_MARK = {
    False: (socket.IPPROTO_IP, socket.IP_TTL, _FLOOD_TTL),
    True: (socket.IPPROTO_IPV6, socket.IPV6_HOPLIMIT, _FLOOD_TTL),
}
# Writing to this file flushes the kernel's cached path MTUs.
ROUTE_FLUSH = {False: Path("/proc/sys/net/ipv4/route/flush"), True: Path("/proc/sys/net/ipv6/route/flush")}


def connect_socket(local: str, remote: str, port: int) -> socket.socket:
    """Return a socket whose packets resemble the kernel's: with DF, and without a checksum. Raises OSError.

    It is limited by the interface's MTU instead of the cached path MTU, and so notices when a path recovers.
    """
    v6 = ":" in remote
    sock = socket.socket(socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        level = socket.IPPROTO_IPV6 if v6 else socket.IPPROTO_IP
        sock.setsockopt(level, _MTU_DISCOVER[v6], _PMTUDISC_PROBE)
        sock.setsockopt(socket.SOL_SOCKET, _SO_NO_CHECK, 1)
        sock.bind((local, 0))
        sock.connect((remote, port))
    except BaseException:
        sock.close()
        raise
    return sock


def read_path_mtu(sock: socket.socket) -> int:
    """Return the kernel's path MTU for a connected socket, in bytes of the IP packet. Raises OSError."""
    v6 = sock.family == socket.AF_INET6
    return sock.getsockopt(socket.IPPROTO_IPV6 if v6 else socket.IPPROTO_IP, _MTU[v6])
