"""Sockets towards upstream servers, and the file that names the servers.

Each query has a connected socket with a random port of its own, so that only its server can answer. Sockets are reused:
Linux frees the port of a socket that is disconnected and picks a new one when it connects again, which costs a fraction
of a new socket. Source: RFC 5452 §9.2, connect(2).
"""

import asyncio
import codecs
import logging
import os
import select
import socket
from collections.abc import Callable, Sequence
from functools import lru_cache
from pathlib import Path
from typing import Any

from dns.forwarder import Forwarder
from dns.mmsg import disconnect
from dns.resolv_conf import Server, parse_resolv_conf

_MOST_IDLE_SOCKETS = 128
_BATCH_DATAGRAMS = 64
_LARGEST_ANSWER_BYTES = 2048
_TCP_CONNECT_S = 2.0
_CHECK_INTERVAL_S = 5.0
_LARGEST_FILE_BYTES = 64 << 10


class UpstreamSockets:
    """`dns.forwarder.Upstream` on the event loop. `timeout`: seconds for a TCP exchange."""

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout: float) -> None:
        self._loop = loop
        self._timeout = timeout
        self._forwarder: Forwarder | None = None
        # All UDP sockets are behind one descriptor, so that many replies cost one callback of the event loop.
        self._epoll: select.epoll | None = None
        # The sockets in use by query id, each with its address family, and the query ids by descriptor.
        self._busy: dict[int, tuple[socket.socket, int]] = {}
        self._numbers: dict[int, int] = {}
        self._idle: dict[int, list[socket.socket]] = {socket.AF_INET: [], socket.AF_INET6: []}
        self._just_read = -1
        self._tasks: set[asyncio.Task[None]] = set()

    def serve(self, forwarder: Forwarder) -> None:
        """Set the forwarder that gets the answers."""
        self._forwarder = forwarder

    def send(self, server: Server, number: int, message: bytes) -> None:
        try:
            if number in self._busy:
                sock = self._busy[number][0]
            else:
                family, address = _resolve_scope(server) if "%" in server.host else _resolve_cached(server)
                idle = self._idle[family]
                sock = idle.pop() if idle else self._open_socket(family)
                self._busy[number] = sock, family
                self._numbers[sock.fileno()] = number
                sock.connect(address)
            sock.send(message)
        except BlockingIOError:
            # Treat it like a packet lost in the network.
            pass
        except OSError:
            assert self._forwarder is not None
            self._loop.call_soon(self._forwarder.failed, number)

    def release(self, number: int) -> None:
        if number not in self._busy:
            return
        sock, family = self._busy.pop(number)
        descriptor, idle = sock.fileno(), self._idle[family]
        del self._numbers[descriptor]
        # Only a socket whose reply was just read is reused. Any other may hold a datagram or an error.
        if descriptor == self._just_read and len(idle) < _MOST_IDLE_SOCKETS and disconnect(descriptor):
            idle.append(sock)
        else:
            sock.close()

    def ask_tcp(self, server: Server, message: bytes, done: Callable[[bytes | None], None]) -> None:
        task = self._loop.create_task(self._exchange(server, message, done))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        for number in list(self._busy):
            self.release(number)
        for idle in self._idle.values():
            while idle:
                idle.pop().close()
        if self._epoll is not None:
            self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()
            self._epoll = None

    def _open_socket(self, family: int) -> socket.socket:
        if self._epoll is None:
            self._epoll = select.epoll()
            self._loop.add_reader(self._epoll.fileno(), self._read_replies)
        sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        self._epoll.register(sock, select.EPOLLIN)
        return sock

    def _read_replies(self) -> None:
        assert self._forwarder is not None and self._epoll is not None
        for descriptor, _ in self._epoll.poll(0, _BATCH_DATAGRAMS):
            number = self._numbers.get(descriptor)
            if number is None:
                self._discard_idle(descriptor)
                continue
            try:
                datagram = self._busy[number][0].recv(_LARGEST_ANSWER_BYTES)
            except BlockingIOError:
                continue
            except OSError:
                # An ICMP error: no server listens there.
                self._forwarder.failed(number)
                continue
            self._just_read = descriptor
            self._forwarder.received(number, datagram)
            self._just_read = -1

    def _discard_idle(self, descriptor: int) -> None:
        """Close an idle socket that holds a second reply to its last query."""
        for idle in self._idle.values():
            for sock in [sock for sock in idle if sock.fileno() == descriptor]:
                idle.remove(sock)
                sock.close()

    async def _connected_stream(self, server: Server) -> socket.socket:
        """A TCP connection to a server. Not by the event loop, since uvloop does not support addresses with a scope."""
        family, address = _resolve_scope(server)
        sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        connected = asyncio.Event()
        try:
            sock.connect_ex(address)
            self._loop.add_writer(sock.fileno(), connected.set)
            try:
                await connected.wait()
            finally:
                self._loop.remove_writer(sock.fileno())
            error = sock.getsockopt(socket.SOL_SOCKET, socket.SO_ERROR)
            if error:
                raise OSError(error, os.strerror(error))
        except BaseException:
            sock.close()
            raise
        return sock

    async def _exchange(self, server: Server, message: bytes, done: Callable[[bytes | None], None]) -> None:
        reply: bytes | None = None
        writer: asyncio.StreamWriter | None = None
        try:
            async with asyncio.timeout(self._timeout):
                async with asyncio.timeout(_TCP_CONNECT_S):
                    reader, writer = await asyncio.open_connection(sock=await self._connected_stream(server))
                writer.write(len(message).to_bytes(2, "big") + message)
                size = int.from_bytes(await reader.readexactly(2), "big")
                reply = await reader.readexactly(size)
        except (OSError, TimeoutError, asyncio.IncompleteReadError):
            reply = None
        finally:
            if writer is not None:
                writer.close()
            done(reply)


def _resolve_scope(server: Server) -> tuple[int, Any]:
    """A server's address family and socket address, with the scope of `fe80::1%eth0`, as routers announce it."""
    flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    family, _, _, _, address = socket.getaddrinfo(server.host, server.port, type=socket.SOCK_DGRAM, flags=flags)[0]
    return int(family), address


# Not for addresses with a scope, since an interface's index can change.
_resolve_cached = lru_cache(maxsize=32)(_resolve_scope)


class ResolvConf:
    """A resolv.conf that is read again after changes. An unreadable file changes nothing."""

    def __init__(self, path: str, own_host: str, log: logging.Logger) -> None:
        self._path = Path(path)
        self._own_host = own_host
        self._log = log
        self._seen: tuple[int, int, int] | None = None
        self._error = ""
        self._check_at = 0.0
        self.servers: Sequence[Server] = ()

    def check(self, now: float) -> bool:
        """Read the file if it changed, at most every 5 s; returns whether it was.

        `now`: seconds of a monotonic clock.
        """
        if now < self._check_at:
            return False
        self._check_at = now + _CHECK_INTERVAL_S
        try:
            stat = os.stat(self._path)
            seen = (stat.st_mtime_ns, stat.st_ino, stat.st_size)
            if seen == self._seen:
                return False
            with open(self._path, "rb") as file:
                data = file.read(_LARGEST_FILE_BYTES)
        except OSError as error:
            if self._error != (error.strerror or ""):
                self._error = error.strerror or ""
                self._log.warning("%s: %s; upstream DNS servers are unchanged", self._path, self._error.lower())
            return False
        self._seen, self._error = seen, ""
        # Editors on Windows put a byte order mark first, or write UTF-16.
        encoding = "utf-16" if data.startswith((codecs.BOM_UTF16_LE, codecs.BOM_UTF16_BE)) else "utf-8-sig"
        self.servers = parse_resolv_conf(data.decode(encoding, "replace"), self._own_host)
        self._log.info("upstream DNS servers: %s", ", ".join(map(str, self.servers)) or "none")
        return True
