"""Binds sleeve's UDP sockets, and asks the kernel for source addresses and MTUs. Source: ip(7), ipv6(7), udp(7)."""

import contextlib
import socket
import struct
from ipaddress import ip_address

from mesh.base.config import ROUTER_PRIORITY
from mesh.fwmark import open_marked_socket
from sleeve.link import Address

# The socket module lacks these. See <linux/in.h>, <linux/in6.h>, <asm-generic/socket.h>.
_IP_MTU_DISCOVER, _IP_MTU = 10, 14
_IPV6_MTU_DISCOVER, _IPV6_MTU = 23, 24
_IP_RECVERR, _IPV6_RECVERR = 11, 25
# PROBE sets DF and ignores the kernel's cached path MTU, which would block larger probes for ten minutes.
_PMTUDISC_DONT, _PMTUDISC_PROBE = 0, 3
# The field ee_info of struct sock_extended_err.
_ERROR_MTU = struct.Struct("=8xI")
_ERROR_SPACE = 128
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_TTL = struct.Struct("=i")
_BUFFER_BYTES = 4 << 20
MAX_GSO_BYTES = 65507
_LARGEST_PAYLOAD = bytes(MAX_GSO_BYTES)


def set_df(sock: socket.socket, df: bool) -> None:
    """Set whether a socket's datagrams have DF, or may be fragmented."""
    v6 = sock.family == socket.AF_INET6
    level, option = (socket.IPPROTO_IPV6, _IPV6_MTU_DISCOVER) if v6 else (socket.IPPROTO_IP, _IP_MTU_DISCOVER)
    # PROBE ignores the kernel's cached path MTU, which outlasts a fault by ten minutes.
    sock.setsockopt(level, option, _PMTUDISC_PROBE if df else _PMTUDISC_DONT)


def send_with_ttl(sock: socket.socket, datagram: bytes, to: Address, ttl: int | None) -> None:
    """Send one datagram, with the default TTL or hop limit if `ttl` is None. One that the kernel refuses is lost."""
    v6 = sock.family == socket.AF_INET6
    level, option = (socket.IPPROTO_IPV6, socket.IPV6_HOPLIMIT) if v6 else (socket.IPPROTO_IP, socket.IP_TTL)
    with contextlib.suppress(OSError):
        sock.sendmsg((datagram,), () if ttl is None else ((level, option, _TTL.pack(ttl)),), 0, to)


def find_source(sock: socket.socket, to: Address) -> str | None:
    """The local address from which a socket sends to a destination; None without a route."""
    with open_marked_socket(sock.family, socket.SOCK_DGRAM) as probe:
        try:
            probe.bind((sock.getsockname()[0], 0))
            probe.connect(to)
        except OSError:
            return None
        return str(probe.getsockname()[0])


def path_mtu(to: Address, local: str | None) -> int | None:
    """The kernel's path MTU from a local address, in bytes of IP packet. Only a connected socket can read it."""
    v6 = ":" in to[0]
    level, option = (socket.IPPROTO_IPV6, _IPV6_MTU) if v6 else (socket.IPPROTO_IP, _IP_MTU)
    with open_marked_socket(socket.AF_INET6 if v6 else socket.AF_INET, socket.SOCK_DGRAM) as probe:
        try:
            if local is not None:
                probe.bind((local, 0))
            probe.connect(to)
            return probe.getsockopt(level, option)
        except OSError:
            return None


def interface_mtu(to: Address, local: str | None) -> int | None:
    """The MTU of the interface that leads to an address, in bytes; None if it takes every datagram, or without a route.

    The kernel reports it when it refuses a datagram. Nothing is sent: MSG_MORE holds the datagram until the close.
    """
    v6 = ":" in to[0]
    level = socket.IPPROTO_IPV6 if v6 else socket.IPPROTO_IP
    family = socket.AF_INET6 if v6 else socket.AF_INET
    with open_marked_socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK) as probe:
        try:
            set_df(probe, df=True)
            probe.setsockopt(level, _IPV6_RECVERR if v6 else _IP_RECVERR, 1)
            if local is not None:
                probe.bind((local, 0))
            with contextlib.suppress(OSError):
                probe.sendto(_LARGEST_PAYLOAD, socket.MSG_MORE, to)
            _, ancillary, _, _ = probe.recvmsg(0, _ERROR_SPACE, socket.MSG_ERRQUEUE)
        except OSError:
            return None
    return int(_ERROR_MTU.unpack_from(ancillary[0][2])[0]) if ancillary else None


def bind_second_socket(sock: socket.socket) -> socket.socket:
    """Bind a second socket to the address and port of one, so that each send path has its own. Raises OSError.

    The port is shared only during this call, since any process of the same user could join and take its datagrams.
    These may arrive at either socket.
    """
    twin = open_marked_socket(sock.family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
    try:
        for shared in (sock, twin):
            shared.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 1)
        if sock.family == socket.AF_INET6:
            twin.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
        _configure_socket(twin)
        twin.bind(sock.getsockname())
        for shared in (sock, twin):
            shared.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEPORT, 0)
    except OSError:
        twin.close()
        raise
    return twin


def bind_sockets(host: str, port: int) -> list[socket.socket]:
    """Bind non-blocking sockets: IPv4 and, if the host has it, IPv6; or only the family of `host`.

    Raises OSError if the port is taken.
    """
    families = [socket.AF_INET, socket.AF_INET6]
    if host:
        families = [socket.AF_INET6 if ip_address(host).version == 6 else socket.AF_INET]
    sockets: list[socket.socket] = []
    try:
        for family in families:
            try:
                sock = open_marked_socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
            except OSError:
                if family == socket.AF_INET6 and sockets:
                    continue
                raise
            sockets.append(sock)
            if family == socket.AF_INET6:
                sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_V6ONLY, 1)
            _configure_socket(sock)
            sock.bind((host, port))
    except OSError:
        for sock in sockets:
            sock.close()
        raise
    return sockets


def _configure_socket(sock: socket.socket) -> None:
    if sock.family == socket.AF_INET6:
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_RECVTCLASS, 1)
    else:
        sock.setsockopt(socket.IPPROTO_IP, socket.IP_RECVTOS, 1)
    # A gateway may forward the VXLAN port's number to a peer's sleeve. A router without this right has no rules.
    with contextlib.suppress(PermissionError):
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, ROUTER_PRIORITY)
    for force, plain in ((_SO_SNDBUFFORCE, socket.SO_SNDBUF), (_SO_RCVBUFFORCE, socket.SO_RCVBUF)):
        try:
            sock.setsockopt(socket.SOL_SOCKET, force, _BUFFER_BYTES)
        except PermissionError:
            sock.setsockopt(socket.SOL_SOCKET, plain, _BUFFER_BYTES)
