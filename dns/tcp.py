"""The DNS server's TCP side: several queries on each connection, within limits.

Each message has its length in front. The number of connections is limited for one address and in total; at the total,
the client with the most loses its oldest. A connection is closed after some time without a query, after many queries,
if its client does not read, and at a message that is no query. Source: RFC 7766.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from typing import cast

from dns.clients import COST_OTHER, Clients, packed
from dns.shares import Shares

_IDLE_S = 8.0
_MAX_QUERIES = 128
_MAX_CONNECTIONS, _MAX_PER_SOURCE = 256, 64
# Queries of one connection that may wait for answers.
_MAX_WAITING = 16
_WRITE_BUFFER_BYTES = 128 << 10


class TcpClient:
    """The client of one query on a connection (`dns.interfaces.Client`)."""

    __slots__ = ("_connection", "_waits", "address")
    tcp = True

    def __init__(self, connection: "_Connection") -> None:
        self._connection = connection
        self._waits = True
        self.address = connection.address

    def send(self, reply: bytes) -> None:
        if self._waits:
            self._waits = False
            self._connection.answered(reply)


# Returns False if the message is no query and gets no answer.
Ask = Callable[[bytes, TcpClient], bool]


class TcpServer:
    """Creates the protocol object of each accepted connection. `only_client`: as for `dns.udp.UdpServer`."""

    def __init__(self, ask: Ask, clients: Clients, counts: Counter[str], only_client: bytes = b"") -> None:
        self.only_client = only_client
        self.ask = ask
        self.clients = clients
        self.counts = counts
        self._open: Shares[_Connection] = Shares()

    def __call__(self) -> asyncio.Protocol:
        return _Connection(self)

    def close(self) -> None:
        """Close every connection."""
        for connection in list(self._open):
            connection.abort()

    def opened(self, connection: "_Connection") -> bool:
        """Whether to accept another connection from this client."""
        client = connection.address
        if not self.clients.admit(client, COST_OTHER):
            return False
        if self._open.count(client) < _MAX_PER_SOURCE and self._open.total >= _MAX_CONNECTIONS:
            victim = self._open.choose_victim(client)
            if victim is not None:
                self.counts["connections-evicted"] += 1
                victim.abort()
        if self._open.count(client) >= _MAX_PER_SOURCE or self._open.total >= _MAX_CONNECTIONS:
            self.counts["connections-refused"] += 1
            return False
        self._open.add(client, connection)
        return True

    def closed(self, connection: "_Connection") -> None:
        """Release the place of a connection that `opened` accepted."""
        self._open.remove(connection.address, connection)


class _Connection(asyncio.Protocol):
    """One connection: its unprocessed bytes, remaining number of queries, and time of the last one."""

    def __init__(self, server: TcpServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self.address = b""
        self._received = bytearray()
        self._left = _MAX_QUERIES
        self._waiting = 0
        self._full = False
        self._ended = False
        self._last = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not inherit from asyncio's.
        transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = (self._server.only_client or packed(str(peer[0]))) if peer else b""
        if not self.address or not self._server.opened(self):
            transport.abort()
            return
        self._transport = transport
        transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        self._timer = self._loop.call_later(_IDLE_S, self._check)

    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport is not None:
            self._server.closed(self)
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        self._received += data
        self._take()

    def eof_received(self) -> bool:
        """The client has sent everything, but may still read."""
        self._left = 0
        self._ended = True
        self._received.clear()
        return self._waiting > 0

    def pause_writing(self) -> None:
        self._full = True
        self._regulate()

    def resume_writing(self) -> None:
        self._full = False
        self._take()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()
            # The transport reports the loss only in the next turn, but the place is needed now.
            self.connection_lost(None)

    def answered(self, reply: bytes) -> None:
        """One query fewer waits for an answer."""
        self._waiting -= 1
        # uvloop raises an error for a write to a closing transport, which would cost other clients their answers.
        if self._transport is None or self._transport.is_closing():
            return
        self._last = self._loop.time()
        self._transport.write(len(reply).to_bytes(2, "big") + reply)
        if not self._left and not self._waiting:
            if self._ended:
                self._transport.close()
            else:
                # Go on reading and ignore the data: closing with unread data would discard our answers.
                self._transport.write_eof()
        elif self._received:
            # Later, since this call may happen while a query is processed.
            self._loop.call_soon(self._take)
        else:
            self._regulate()

    @property
    def _busy(self) -> bool:
        return self._full or self._waiting >= _MAX_WAITING

    def _take(self) -> None:
        """Process complete queries as long as the client reads its answers."""
        received = self._received
        while self._left and not self._busy and len(received) >= 2 and self._transport is not None:
            size = int.from_bytes(received[:2], "big")
            if len(received) < 2 + size:
                break
            query = bytes(received[2 : 2 + size])
            del received[: 2 + size]
            self._left -= 1
            self._waiting += 1
            self._last = self._loop.time()
            self._server.counts["tcp-queries"] += 1
            if not self._server.clients.admit(self.address, COST_OTHER) or not self._server.ask(query, TcpClient(self)):
                self.abort()
                return
        if not self._left:
            received.clear()
        self._regulate()

    def _regulate(self) -> None:
        """Stop reading while earlier queries wait."""
        if self._transport is None or self._transport.is_closing():
            return
        if self._busy:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def _check(self) -> None:
        # The forwarder's timeout ends every wait, and may be longer than the idle time.
        rest = _IDLE_S if self._waiting else self._last + _IDLE_S - self._loop.time()
        if rest > 0:
            self._timer = self._loop.call_later(rest, self._check)
        else:
            self.abort()
