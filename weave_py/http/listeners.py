"""The addresses on which the HTTP API listens: TCP, on loopback reachable from this host only, and unix sockets."""

import asyncio
import contextlib
import os
import socket
import stat
from ipaddress import ip_address

from weave_py.http.server import HttpServer

_MAX_PORT = 65535
_LOOPBACK = "127.0.0.1"
_BACKLOG = 128


def is_local(address: str) -> bool:
    """Whether only this host can reach an address."""
    host = address.rpartition(":")[0].strip("[]")
    try:
        return address.startswith("/") or host == "localhost" or ip_address(host).is_loopback
    except ValueError:
        return False


def port_to_close(address: str) -> int | None:
    """The port on 127.0.0.1 that a packet rule must close to other hosts, or None.

    Other hosts reach it if the kernel routes that network (route_localnet), unless the listener is bound to the
    loopback device, which needs CAP_NET_RAW before Linux 5.7.
    """
    host, _, port = address.rpartition(":")
    if host != _LOOPBACK or not port.isdecimal():
        return None
    with socket.socket() as probe:
        return None if _bound_to_loopback(probe) else int(port)


def _bound_to_loopback(sock: socket.socket) -> bool:
    try:
        sock.setsockopt(socket.SOL_SOCKET, socket.SO_BINDTODEVICE, b"lo")
    except OSError:
        return False
    return True


async def listen(server: HttpServer, address: str) -> None:
    """Listen on `host:port` or on a unix socket's path. Raises OSError, and ValueError for an invalid address."""
    loop = asyncio.get_running_loop()
    if address.startswith("/"):
        # Not `create_unix_server`, which from Python 3.13 on removes the file when it closes.
        server.add(await loop.create_server(server, sock=unix_listener(address), backlog=_BACKLOG))
        return
    host, colon, port = address.rpartition(":")
    if not colon or not port.isdecimal() or int(port) > _MAX_PORT:
        raise ValueError(f"address {address!r} is not host:port")
    if host == _LOOPBACK:
        server.add(await loop.create_server(server, sock=_loopback_listener(int(port)), backlog=_BACKLOG))
    else:
        where = host.strip("[]") or None
        server.add(await loop.create_server(server, where, int(port), reuse_address=True, backlog=_BACKLOG))


def _loopback_listener(port: int) -> socket.socket:
    """A socket on 127.0.0.1, bound to the loopback device if permitted. Raises OSError."""
    listener = socket.socket()
    try:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        _bound_to_loopback(listener)
        listener.bind((_LOOPBACK, port))
    except BaseException:
        listener.close()
        raise
    return listener


def unix_listener(path: str) -> socket.socket:
    """A unix socket for root only. Raises OSError if a router answers there, or if the path is another kind of file."""
    _remove_dead_socket(path)
    os.makedirs(os.path.dirname(path), exist_ok=True)
    listener = socket.socket(socket.AF_UNIX, socket.SOCK_STREAM)
    # Create the file with these permissions, rather than changing them afterwards.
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
    """Remove the socket of a killed router. Raises OSError if a router answers there, or if the file is no socket."""
    with contextlib.suppress(FileNotFoundError):
        if not stat.S_ISSOCK(os.lstat(path).st_mode):
            raise FileExistsError(f"{path} exists and is no socket")
        with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM) as probe:
            try:
                probe.connect(path)
            except ConnectionRefusedError:
                os.unlink(path)
            else:
                raise OSError(f"another router listens on {path}")
