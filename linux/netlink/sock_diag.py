"""Determines the user at the other end of a local connection. Source: sock_diag(7), linux/inet_diag.h; unix(7)."""

import socket
import struct
from ipaddress import ip_address

from linux.netlink.messages import ERROR, each_message, opened, request

# The protocol, and its only kind of request.
_SOCK_DIAG, _BY_FAMILY = 4, 20
_ANSWER_LIMIT_S = 2.0
# family, protocol, extensions, padding, states; ports in network order, addresses, interface, cookie.
_REQUEST = struct.Struct("=BBBxI")
_PORTS = struct.Struct("!HH")
_TAIL = struct.Struct("=III")
_ANY_STATE = 0xFFFFFFFF
# The loopback device of every namespace; a client may be bound to it.
_LOOPBACK_INDEX = 1
_NO_COOKIE = 0xFFFFFFFF
# Of `inet_diag_msg`: the state, the user and the inode.
_SOCKET = struct.Struct("=xB62xII")
_CLOSED, _LISTENING = 7, 10
_CREDENTIALS = struct.Struct("=iII")
Address = tuple[str, int]


def of_tcp(client: Address, server: Address) -> int | None:
    """The user whose socket is `client` of a loopback connection to `server`; None if no process has that socket."""
    addresses = [ip_address(end[0].partition("%")[0]).packed for end in (client, server)]
    family = socket.AF_INET if len(addresses[0]) == 4 else socket.AF_INET6
    body = _REQUEST.pack(family, socket.IPPROTO_TCP, 0, _ANY_STATE) + _PORTS.pack(client[1], server[1])
    body += b"".join(address.ljust(16, b"\0") for address in addresses)
    body += _TAIL.pack(_LOOPBACK_INDEX, _NO_COOKIE, _NO_COOKIE)
    try:
        with opened(_SOCK_DIAG, _ANSWER_LIMIT_S) as kernel:
            kernel.send(request(_BY_FAMILY, 0, 1, body))
            kind, _, _, payload = next(iter(each_message(kernel.recv(4096))))
    except OSError:
        return None
    if kind == ERROR:
        return None
    state, user, inode = _SOCKET.unpack_from(payload)
    # A closed socket has no inode, and its user is reported as 0. If there is no such connection, the kernel reports
    # a listener on the client's port instead.
    return None if inode == 0 or state == _LISTENING else int(user)


def of_accepted(connection: socket.socket) -> int | None:
    """The user at the other end of a TCP connection; None unless a process on this host has that end."""
    try:
        user = of_tcp(connection.getpeername(), connection.getsockname())
        # After a reset, another user's connection may have the same ports.
        state = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
    except OSError:
        return None
    return None if state == _CLOSED else user


def of_unix(connection: socket.socket) -> int:
    """The user who opened a unix socket's connection."""
    packed = connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _CREDENTIALS.size)
    return int(_CREDENTIALS.unpack(packed)[1])
