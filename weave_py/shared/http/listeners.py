"""Opens the listening sockets of the HTTP API: TCP sockets and unix sockets."""

import asyncio
import contextlib
import os
import socket
import stat
from ipaddress import ip_address

from linux import descriptors
from weave_py.shared.http.server import HttpServer

_MAX_PORT = 65535
_LOOPBACK = "127.0.0.1"
_BACKLOG = 128


def is_local(address: str) -> bool:
    """Whether only this host can reach a listening address."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return address.startswith("/") or host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def find_port_to_block(address: str) -> int | None:
    """The port on 127.0.0.1 that a firewall rule must close to other hosts, or None.

    With route_localnet, other hosts can reach 127.0.0.1, unless the listener is bound to the loopback device. Before
    Linux 5.7, that binding needs CAP_NET_RAW.
    """
    host, _, port = address.rpartition(":")
    if host != _LOOPBACK or not port.isdecimal():
        return None
    with socket.socket() as probe:
        return None if _bind_to_loopback(probe) else int(port)


def _bind_to_loopback(sock: socket.socket) -> bool:
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    except OSError:
        return False
    return True


def split_address(address: str) -> tuple[str, int]:
    """Split `host:port`, whose host may be empty or in brackets. Raises ValueError."""
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or int(port) > _MAX_PORT:
        raise ValueError(f"address {address!r} is not host:port")
    return host.strip("[]"), int(port)


async def listen(server: HttpServer, address: str, *, is_kept: bool = False) -> None:
    """Listen on `host:port` or on a unix socket's path. Raises OSError, and ValueError for an invalid address.

    With `is_kept`, a socket on 127.0.0.1 outlives the router, so that requests wait for its successor.
    """
    loop = asyncio.get_running_loop()
    if address.startswith("/"):
        # `create_unix_server` is avoided because it removes the file when it closes.
        server.add_listener(await loop.create_server(server, sock=open_unix_listener(address), backlog=_BACKLOG))
        return
    host, port = split_address(address)
    if host == _LOOPBACK and is_kept:
        (sock,) = descriptors.keep_sockets("http", lambda: [_open_loopback_listener(port)])
        opening = loop.create_server(server, sock=sock, backlog=_BACKLOG)
    elif host == _LOOPBACK:
        opening = loop.create_server(server, sock=_open_loopback_listener(port), backlog=_BACKLOG)
    else:
        opening = loop.create_server(server, host or None, port, reuse_address=True, backlog=_BACKLOG)
    server.add_listener(await opening)


def _open_loopback_listener(port: int) -> socket.socket:
    """Open a socket on 127.0.0.1, bound to the loopback device if that is permitted. Raises OSError."""
    listener = socket.socket()
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _bind_to_loopback(listener)
        listener.bind((_LOOPBACK, port))
    except BaseException:
        listener.close()
        raise
    return listener


def open_unix_listener(path: str) -> socket.socket:
    """Open a unix socket that only root can use. Raises OSError if a router listens there, or on any other file."""
    _remove_dead_socket(path)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    # The umask sets the permissions at creation; a later chmod would leave a race.
    mask = os.umask(0o177)
    try:
        listener.bind(path)
        listener.listen(_BACKLOG)
    except BaseException:
        listener.close()
        raise
    finally:
        os.umask(mask)
    return listener


def _remove_dead_socket(path: str) -> None:
    """Remove the socket that a killed router left. Raises OSError if it is in use, or is not a socket."""
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISSOCK(os.lstat(path).st_mode):
            raise FileExistsError(f"{path} exists and is not a socket")
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            try:
                probe.connect(path)
            except ConnectionRefusedError:
                os.unlink(path)
            else:
                raise OSError(f"another router listens on {path}")
