"""A link's UDP socket, which sends heartbeats and single frames as if the kernel's VXLAN device had sent them.

The device owns the port, so the socket receives only errors. Source: ip(7), ipv6(7), <asm/socket.h>.
"""

import socket
import struct
from pathlib import Path

_MTU_DISCOVER, _MTU = {False: 10, True: 23}, {False: 14, True: 24}
_PMTUDISC_PROBE = 3
_SO_NO_CHECK = 11
# Ancillary data for the TTL that marks flooded unicast (docs/protocol/vxlan.md, "VNI").
FLOOD_TTL = {
    False: (socket.IPPROTO_IP, socket.IP_TTL, struct.pack("i", 128)),
    True: (socket.IPPROTO_IPV6, socket.IPV6_HOPLIMIT, struct.pack("i", 128)),
}
# Writing to this file makes the kernel forget path MTUs.
FLUSH = {False: Path("/proc/sys/net/ipv4/route/flush"), True: Path("/proc/sys/net/ipv6/route/flush")}


def connected(local: str, remote: str, port: int) -> socket.socket:
    """A socket whose packets look like the kernel's: never fragmented, without checksum. Raises OSError.

    It uses the interface's MTU instead of the path MTU that the kernel remembers, and so notices when a path recovers.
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


def path_mtu(sock: socket.socket) -> int:
    """The kernel's path MTU of a connected socket, in octets of IP packet. Raises OSError."""
    v6 = sock.family == socket.AF_INET6
    return sock.getsockopt(socket.IPPROTO_IPV6 if v6 else socket.IPPROTO_IP, _MTU[v6])
