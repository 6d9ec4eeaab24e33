"""Finds listeners, and the UID at the other end of a local connection. Source: sock_diag(7), unix(7)."""

import socket
import struct
from collections.abc import Iterator
from ipaddress import ip_address

from linux.netlink.session import Session

# An HTTP request waits while its client's socket is looked up.
_SOCK_DIAG_TIMEOUT_S = 2.0
_NETLINK_SOCK_DIAG, _SOCK_DIAG_BY_FAMILY = 4, 20
# The parts of `inet_diag_req_v2`: family, protocol, extensions, states; ports; after the addresses, interface, cookie.
_REQUEST_HEAD, _PORTS, _REQUEST_TAIL = struct.Struct("=BBBxI"), struct.Struct("!HH"), struct.Struct("=III")
_ANY_STATE = _NO_COOKIE = 0xFFFFFFFF
# The loopback interface has this index in every namespace; a client may be bound to it.
_LOOPBACK_INDEX = 1
# State, UID and inode in `inet_diag_msg`.
_INET_DIAG_MSG = struct.Struct("=xB62xII")
# The local port and the send queue in that message.
_LOCAL_PORT, _SEND_QUEUE = struct.Struct("!4xH"), struct.Struct("=60xI")
# The local and the remote port, and the local and the remote address.
_ENDS = struct.Struct("!4xHH16s16s")
_IPV4_MAPPED = bytes(10) + b"\xff\xff"
_SOCKET_ID_BYTES = 48
_TCP_ESTABLISHED, _TCP_CLOSE, _TCP_CLOSE_WAIT, _TCP_LISTEN = 1, 7, 8, 10
_UCRED = struct.Struct("=iII")


class SocketDiagnostics(Session):
    """A session in the namespace of the thread that creates it."""

    def __init__(self) -> None:
        super().__init__(_NETLINK_SOCK_DIAG, _SOCK_DIAG_TIMEOUT_S)

    def has_listener(self, address: str, port: int) -> bool:
        """Whether a TCP socket accepts connections there. It is one look-up, not a dump. Raises OSError."""
        try:
            return bool(self.query(_SOCK_DIAG_BY_FAMILY, _encode_lookup((address, port), (address, 0))))
        except FileNotFoundError:
            return False

    def list_sending_ports(self, family: int) -> set[int]:
        """Return the local ports of the open TCP connections that have unacknowledged data. Raises OSError."""
        replies = self._dump_tcp(family, 1 << _TCP_ESTABLISHED | 1 << _TCP_CLOSE_WAIT)
        return {_LOCAL_PORT.unpack_from(reply)[0] for reply in replies if _SEND_QUEUE.unpack_from(reply)[0]}

    def list_listening_ports(self) -> set[int]:
        """Return the ports on which TCP sockets of either family accept connections. Raises OSError."""
        families = socket.AF_INET, socket.AF_INET6
        return {
            _LOCAL_PORT.unpack_from(reply)[0] for each in families for reply in self._dump_tcp(each, 1 << _TCP_LISTEN)
        }

    def list_connections(self) -> Iterator[tuple[bytes, bytes, int, int]]:
        """Yield the local and remote packed address, and the two ports, of each established TCP connection."""
        for family, size in (socket.AF_INET, 4), (socket.AF_INET6, 16):
            for port, remote_port, *addresses in map(_ENDS.unpack_from, self._dump_tcp(family, 1 << _TCP_ESTABLISHED)):
                local, remote = (address[:size].removeprefix(_IPV4_MAPPED) for address in addresses)
                yield local, remote, port, remote_port

    def _dump_tcp(self, family: int, states: int) -> list[bytes]:
        request = _REQUEST_HEAD.pack(family, socket.IPPROTO_TCP, 0, states)
        return self.dump(_SOCK_DIAG_BY_FAMILY, request + bytes(_SOCKET_ID_BYTES))


def _encode_lookup(local: tuple[str, int], remote: tuple[str, int]) -> bytes:
    addresses = [ip_address(end[0].partition("%")[0]).packed for end in (local, remote)]
    family = socket.AF_INET if len(addresses[0]) == 4 else socket.AF_INET6
    request = _REQUEST_HEAD.pack(family, socket.IPPROTO_TCP, 0, _ANY_STATE) + _PORTS.pack(local[1], remote[1])
    request += b"".join(address.ljust(16, b"\0") for address in addresses)
    return request + _REQUEST_TAIL.pack(_LOOPBACK_INDEX, _NO_COOKIE, _NO_COOKIE)


def find_tcp_client_uid(client: tuple[str, int], server: tuple[str, int]) -> int | None:
    """Return the UID that owns the client's socket of a loopback connection; None if no process has that socket."""
    request = _encode_lookup(client, server)
    try:
        with SocketDiagnostics() as session:
            state, uid, inode = _INET_DIAG_MSG.unpack_from(session.query(_SOCK_DIAG_BY_FAMILY, request))
    except OSError:
        return None
    # A closed socket has no inode, and its UID is reported as 0. If there is no such connection, the kernel reports
    # a listener on the client's port instead.
    return None if inode == 0 or state == _TCP_LISTEN else int(uid)


def find_tcp_peer_uid(connection: socket.socket) -> int | None:
    """Return the UID at the other end of a TCP connection; None unless a process on this host has that end."""
    try:
        uid = find_tcp_client_uid(connection.getpeername(), connection.getsockname())
        # After a reset, another user's connection may have the same ports.
        state = connection.getsockopt(socket.IPPROTO_TCP, socket.TCP_INFO, 1)[0]
    except OSError:
        return None
    return None if state == _TCP_CLOSE else uid


def get_unix_peer_uid(connection: socket.socket) -> int:
    """Return the UID that connected to a Unix socket."""
    return int(_UCRED.unpack(connection.getsockopt(socket.SOL_SOCKET, socket.SO_PEERCRED, _UCRED.size))[1])
