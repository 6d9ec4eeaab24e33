"""The sockets towards upstream servers, and the resolv.conf that names the servers.

Each query has a connected socket with a random source port, so that only its server can respond. Sockets are reused:
Linux frees the port of a disconnected socket and picks a new one at the next connect, for a fraction of the cost of a
new socket. The system calls for many queries are made in a row: alternating them with Python code would keep the CPU's
caches cold for both. Source: RFC 5452 §9.2, connect(2).
"""

import asyncio
import logging
import os
import select
import socket
from collections import defaultdict
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import lru_cache
from typing import Any

from dns.forwarder import QueryForwarder
from dns.mmsg import disconnect
from dns.resolv_conf import UpstreamServer, parse_resolv_conf
from mesh.base.notices import Notices
from mesh.base.text import decode_text

# A server that drops TCP must leave the other servers a part of `--dns-fallback-timeout`.
_TCP_CONNECT_S = 2.0
# The shortest time between two checks of resolv.conf, which queries trigger.
_MAX_IDLE_SOCKETS = 128
_BATCH_DATAGRAMS = 64
# Some servers exceed the size that the query announces, and a smaller buffer would cut their responses silently.
_MAX_RESPONSE_BYTES = 65535
_MAX_FILE_BYTES = 64 << 10


@dataclass(slots=True, eq=False, repr=False)
class _QuerySocket:
    """A UDP socket, the pool to which it returns when idle, and its query's ID (None while it has no query)."""

    sock: socket.socket
    pool: list[_QuerySocket]
    query_id: int | None = None


class UpstreamSockets:
    """Implements `dns.forwarder.Upstream` on the event loop. `timeout`: seconds for a TCP exchange."""

    forwarder: QueryForwarder

    def __init__(self, loop: asyncio.AbstractEventLoop, timeout: float) -> None:
        self._loop = loop
        self._timeout = timeout
        # All UDP sockets are behind one descriptor, so that many responses cost one callback of the event loop.
        self._epoll: select.epoll | None = None
        self._by_descriptor: dict[int, _QuerySocket] = {}
        self._by_id: dict[int, _QuerySocket] = {}
        # The idle sockets, by address family and source address.
        self._pools = defaultdict[tuple[int, str], list[_QuerySocket]](list)
        self._outbox: list[tuple[UpstreamServer, int, bytes]] = []
        # The sockets that were released while responses are handled; None at other times.
        self._released: list[_QuerySocket] | None = None
        self._tasks: set[asyncio.Task[None]] = set()

    def send(self, server: UpstreamServer, query_id: int, message: bytes) -> None:
        self._outbox.append((server, query_id, message))
        if not self._by_id:
            # With no other query outstanding, a batch is unlikely to follow.
            self._flush_queries()
        elif len(self._outbox) == 1:
            self._loop.call_soon(self._flush_queries)

    def _flush_queries(self) -> None:
        outbox, self._outbox = self._outbox, []
        for server, query_id, message in outbox:
            try:
                entry = self._by_id.get(query_id)
                if entry is None:
                    family, address = _resolve_scope(server) if "%" in server.host else _resolve_cached(server)
                    pool = self._pools[family, server.source]
                    entry = self._by_id[query_id] = pool.pop() if pool else self._open_socket(family, server.source)
                    entry.query_id = query_id
                    entry.sock.connect(address)
                entry.sock.send(message)
            except BlockingIOError:
                # Treat it like a packet lost in the network.
                pass
            except OSError:
                self._loop.call_soon(self.forwarder.on_unreachable, query_id)

    def release(self, query_id: int) -> None:
        if self._outbox:
            self._flush_queries()
        entry = self._by_id.pop(query_id, None)
        if entry is None:
            return
        entry.query_id = None
        if self._released is None:
            self._close_socket(entry)
        else:
            self._released.append(entry)

    def query_over_tcp(self, server: UpstreamServer, message: bytes, done: Callable[[bytes | None], None]) -> None:
        task = self._loop.create_task(self._exchange_over_tcp(server, message, done))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        # This raises the task's exception, if any, so that the event loop logs it at once.
        task.add_done_callback(lambda task: task.cancelled() or task.result())

    def close(self) -> None:
        for task in self._tasks:
            task.cancel()
        for entry in list(self._by_descriptor.values()):
            self._close_socket(entry)
        self._outbox, self._by_id = [], {}
        self._pools.clear()
        if self._epoll is not None:
            self._loop.remove_reader(self._epoll.fileno())
            self._epoll.close()
            self._epoll = None

    def _open_socket(self, family: int, source: str) -> _QuerySocket:
        if self._epoll is None:
            self._epoll = select.epoll()
            self._loop.add_reader(self._epoll.fileno(), self._read_responses, self._epoll)
        sock = socket.socket(family, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        if source:
            sock.bind((source, 0))
        self._epoll.register(sock, select.EPOLLIN)
        entry = self._by_descriptor[sock.fileno()] = _QuerySocket(sock, self._pools[family, source])
        return entry

    def _close_socket(self, entry: _QuerySocket) -> None:
        del self._by_descriptor[entry.sock.fileno()]
        entry.sock.close()

    def _read_responses(self, epoll: select.epoll) -> None:
        # The datagram of each readable socket, or None for an ICMP error: no server listens there.
        datagrams: dict[_QuerySocket, bytes | None] = {}
        for descriptor, _ in epoll.poll(0, _BATCH_DATAGRAMS):
            entry = self._by_descriptor[descriptor]
            if entry.query_id is None:
                # An idle socket holds a second response to its last query.
                entry.pool.remove(entry)
                self._close_socket(entry)
                continue
            try:
                datagrams[entry] = entry.sock.recv(_MAX_RESPONSE_BYTES)
            except BlockingIOError:
                pass
            except OSError:
                datagrams[entry] = None
        released = self._released = []
        try:
            for entry, datagram in datagrams.items():
                if entry.query_id is not None and datagram is not None:
                    self.forwarder.on_datagram(entry.query_id, datagram)
                elif entry.query_id is not None:
                    self.forwarder.on_unreachable(entry.query_id)
        finally:
            self._released = None
            for entry in released:
                # Only a socket whose response was just read is reused. Any other may hold a datagram or an error.
                if datagrams.get(entry) and len(entry.pool) < _MAX_IDLE_SOCKETS and disconnect(entry.sock.fileno()):
                    entry.pool.append(entry)
                else:
                    self._close_socket(entry)

    async def _connect_stream(self, server: UpstreamServer) -> socket.socket:
        """Connect to a server without the event loop's help, since uvloop does not support addresses with a scope."""
        family, address = _resolve_scope(server)
        sock = socket.socket(family, socket.SOCK_STREAM | socket.SOCK_NONBLOCK)
        connected = asyncio.Event()
        try:
            if server.source:
                sock.bind((server.source, 0))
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

    async def _exchange_over_tcp(
        self, server: UpstreamServer, message: bytes, done: Callable[[bytes | None], None]
    ) -> None:
        response: bytes | None = None
        writer: asyncio.StreamWriter | None = None
        try:
            async with asyncio.timeout(self._timeout):
                async with asyncio.timeout(_TCP_CONNECT_S):
                    reader, writer = await asyncio.open_connection(sock=await self._connect_stream(server))
                writer.write(len(message).to_bytes(2, "big") + message)
                size = int.from_bytes(await reader.readexactly(2), "big")
                response = await reader.readexactly(size)
        except OSError, TimeoutError, asyncio.IncompleteReadError:
            response = None
        finally:
            if writer is not None:
                writer.close()
            done(response)


def _resolve_scope(server: UpstreamServer) -> tuple[int, Any]:
    """A server's address family and socket address. Router advertisements name servers with a scope: `fe80::1%eth0`."""
    flags = socket.AI_NUMERICHOST | socket.AI_NUMERICSERV
    family, _, _, _, address = socket.getaddrinfo(server.host, server.port, type=socket.SOCK_DGRAM, flags=flags)[0]
    return int(family), address


# Addresses with a scope are not cached, since an interface's index can change.
_resolve_cached = lru_cache(maxsize=32)(_resolve_scope)


class ResolvConf:
    """A resolv.conf that is read again after changes. An unreadable file changes nothing."""

    def __init__(self, path: str, own_host: str, log: logging.Logger) -> None:
        self._path = path
        self._own_host = own_host
        self._log = log
        self._version: tuple[int, int, int] | None = None
        self._error = Notices(log, logging.WARNING, "%s; upstream DNS servers are unchanged")
        self.servers: Sequence[UpstreamServer] = ()

    def reload_if_changed(self) -> bool:
        """Read the file if it has changed, and return whether it was read. Blocks."""
        try:
            stat = os.stat(self._path)
            version = (stat.st_mtime_ns, stat.st_ino, stat.st_size)
            if version == self._version:
                return False
            with open(self._path, "rb") as file:
                content = file.read(_MAX_FILE_BYTES)
        except OSError as error:
            self._error.replace(f"{self._path}: {(error.strerror or '').lower()}")
            return False
        self._version = version
        self._error.replace()
        self.servers = parse_resolv_conf(decode_text(content, "replace"), self._own_host)
        self._log.info("upstream DNS servers: %s", ", ".join(map(str, self.servers)) or "none")
        return True
