"""The DNS server's TCP transport, with pipelining of queries.

Each message is preceded by its length. The number of connections is limited for each client and in total; at the total
limit, the client with the most loses its oldest. A connection is closed when it is idle, after many queries, if its
client does not read, and at a message that is no query. Source: RFC 7766.
"""

import asyncio
from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import cast

from dns.clients import COST_SLOW_PATH, ClientPolicy, pack_address
from dns.shares import Shares

_MAX_QUERIES = 128
_MAX_CONNECTIONS, _MAX_PER_SOURCE = 256, 64
# The number of queries on one connection that may wait for responses.
_MAX_WAITING = 16
_WRITE_BUFFER_BYTES = 128 << 10
_IDLE_S = 8.0  # then a client's connection is closed, so that others can have its slot (RFC 7766 §6.2.3)


class TcpClient:
    """The client of one query on a connection (`dns.interfaces.DnsClient`)."""

    __slots__ = ("_connection", "_unanswered", "address")
    tcp = True

    def __init__(self, connection: _Connection) -> None:
        self._connection = connection
        self._unanswered = True
        self.address = connection.address

    def send(self, response: bytes) -> None:
        if self._unanswered:
            self._unanswered = False
            self._connection.send_response(response)


# Handles a message; returns False if it is no query and gets no response.
MessageHandler = Callable[[bytes, TcpClient], bool]


class TcpServer:
    """Creates the protocol object of each accepted connection. `only_client`: as for `dns.udp.UdpServer`."""

    def __init__(
        self, handle_message: MessageHandler, clients: ClientPolicy, counts: Counter[str], only_client: bytes = b""
    ) -> None:
        self.only_client = only_client
        self.handle_message = handle_message
        self.clients = clients
        self.counts = counts
        self._connections: Shares[_Connection] = Shares()

    def __call__(self) -> asyncio.Protocol:
        return _Connection(self)

    def close(self) -> None:
        for connection in list(self._connections):
            connection.abort()

    def admit_connection(self, connection: _Connection) -> bool:
        """Register a new connection; returns False if it must be refused."""
        client = connection.address
        if not self.clients.admit(client, COST_SLOW_PATH):
            return False
        if self._connections.count(client) < _MAX_PER_SOURCE and self._connections.total >= _MAX_CONNECTIONS:
            victim = self._connections.choose_victim(client)
            if victim is not None:
                self.counts["connections-evicted"] += 1
                victim.abort()
        if self._connections.count(client) >= _MAX_PER_SOURCE or self._connections.total >= _MAX_CONNECTIONS:
            self.counts["connections-refused"] += 1
            return False
        self._connections.add(client, connection)
        return True

    def remove_connection(self, connection: _Connection) -> None:
        """Release the slot of a connection that `admit_connection` accepted."""
        self._connections.remove(connection.address, connection)


class _Connection(asyncio.Protocol):
    def __init__(self, server: TcpServer) -> None:
        self._server = server
        self._loop = asyncio.get_running_loop()
        self._transport: asyncio.Transport | None = None
        self.address = b""
        self._received = bytearray()
        self._queries_left = _MAX_QUERIES
        self._waiting = 0
        self._write_paused = False
        self._eof = False
        # The transport, while its admission waits for a scan of the host's networks.
        self._deferred: asyncio.Transport | None = None
        self._active_at = self._loop.time()
        self._timer: asyncio.TimerHandle | None = None

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        # uvloop's transports do not inherit from asyncio's.
        transport = cast(asyncio.Transport, transport)
        peer = transport.get_extra_info("peername")
        self.address = (self._server.only_client or pack_address(str(peer[0]))) if peer else b""
        self._seek_admission(transport)

    def _seek_admission(self, transport: asyncio.Transport) -> None:
        if transport.is_closing():
            return
        if not self.address or not self._server.admit_connection(self):
            if self.address and self._server.clients.defer(self.address, partial(self._seek_admission, transport)):
                self._deferred = transport
            else:
                transport.abort()
            return
        self._transport = transport
        transport.set_write_buffer_limits(high=_WRITE_BUFFER_BYTES)
        self._timer = self._loop.call_later(_IDLE_S, self._close_if_idle)
        if self._deferred is not None:
            self._deferred = None
            self._process_queries()

    def connection_lost(self, exc: Exception | None) -> None:
        if self._transport is not None:
            self._server.remove_connection(self)
        self._transport = None
        if self._timer is not None:
            self._timer.cancel()

    def data_received(self, data: bytes) -> None:
        self._received += data
        if self._deferred is not None:
            self._deferred.pause_reading()
        self._process_queries()

    def eof_received(self) -> bool:
        """The client has sent everything, but may still read."""
        self._queries_left = 0
        self._eof = True
        self._received.clear()
        return self._waiting > 0

    def pause_writing(self) -> None:
        self._write_paused = True
        self._update_flow_control()

    def resume_writing(self) -> None:
        self._write_paused = False
        self._process_queries()

    def abort(self) -> None:
        if self._transport is not None:
            self._transport.abort()
            # The transport reports the loss only in the next turn, but the slot is needed now.
            self.connection_lost(None)

    def send_response(self, response: bytes) -> None:
        """Send the response to one of the waiting queries."""
        self._waiting -= 1
        # uvloop raises an error for a write to a closing transport, which would cost other clients their responses.
        if self._transport is None or self._transport.is_closing():
            return
        self._active_at = self._loop.time()
        self._transport.write(len(response).to_bytes(2, "big") + response)
        if not self._queries_left and not self._waiting:
            if self._eof:
                self._transport.close()
            else:
                # Keep reading and ignore the data, since closing with unread data resets the connection.
                self._transport.write_eof()
        elif self._received:
            # Continue later, since this call may happen while a query is processed.
            self._loop.call_soon(self._process_queries)
        else:
            self._update_flow_control()

    @property
    def _is_congested(self) -> bool:
        return self._write_paused or self._waiting >= _MAX_WAITING

    def _process_queries(self) -> None:
        """Process complete queries as long as the client reads its responses."""
        received = self._received
        while self._queries_left and not self._is_congested and len(received) >= 2 and self._transport is not None:
            size = int.from_bytes(received[:2], "big")
            if len(received) < 2 + size:
                break
            query = bytes(received[2 : 2 + size])
            del received[: 2 + size]
            self._queries_left -= 1
            self._waiting += 1
            self._active_at = self._loop.time()
            self._server.counts["tcp-queries"] += 1
            if not self._server.clients.admit(self.address, COST_SLOW_PATH) or not self._server.handle_message(
                query, TcpClient(self)
            ):
                self.abort()
                return
        if not self._queries_left:
            received.clear()
        self._update_flow_control()

    def _update_flow_control(self) -> None:
        """Apply backpressure: stop reading while earlier queries wait."""
        if self._transport is None or self._transport.is_closing():
            return
        if self._is_congested:
            self._transport.pause_reading()
        else:
            self._transport.resume_reading()

    def _close_if_idle(self) -> None:
        # The forwarder's timeout ends every wait, and may be longer than the idle time.
        remaining = _IDLE_S + (0 if self._waiting else self._active_at - self._loop.time())
        if remaining > 0:
            self._timer = self._loop.call_later(remaining, self._close_if_idle)
        else:
            self.abort()
