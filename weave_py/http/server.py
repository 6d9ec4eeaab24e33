"""An HTTP/1.1 server on asyncio: handlers answer the requests of a connection one after another.

A client that has finished sending still gets its responses (RFC 9112 9.6); one that has closed its socket has its
request cancelled. For a client on this host the kernel shows the difference. For other hosts both look the same, so
only requests that can last for ever are cancelled, after a short time.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import cast
from weakref import WeakValueDictionary

from weave_py.http.clients import Account, Metered, has_closed, identify_source
from weave_py.http.messages import HttpError, Origin, Request, Response, Source, refusal
from weave_py.http.parser import Continue, Received, RequestParser
from weave_py.http.request_policy import Gate

_MAX_HEAD_BYTES = 16 << 10
_MAX_BODY_BYTES = 256 << 10
# Reading pauses while more than this waits for the parser, or has been discarded after the last response.
_MAX_UNPARSED_BYTES, _MAX_DISCARDED_BYTES = 16 << 10, 8 << 20
# Seconds to wait for the first request, for the next one, for an answer to be read, and for a refused client to close.
_FIRST_REQUEST_S, _NEXT_REQUEST_S, _ANSWER_READ_S, _REFUSED_S = 10.0, 75.0, 300.0, 5.0
# The first and the longest interval between two checks of a half-closed connection.
_FIRST_CHECK_S, _LONGEST_CHECK_S = 0.01, 1.0
# Seconds for current requests to finish when the server stops.
_STOP_LIMIT_S = 1.0


class Connection(asyncio.Protocol):
    """One client's connection. `endless`: the current request may last for ever."""

    def __init__(self, server: "HttpServer") -> None:
        self._server = server
        self._parser = RequestParser(_MAX_HEAD_BYTES, _MAX_BODY_BYTES)
        self.task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._half_close_timer: asyncio.TimerHandle | None = None
        self._writable = asyncio.Event()
        self._writable.set()
        self._reading = True
        self._input_ended = False
        # The bytes that arrived after the last response; None before it.
        self._discarded: int | None = None
        self._body_bytes = 0
        self.endless = False
        self.streaming = False

    # --- events of the transport ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        begun = time.thread_time()
        # uvloop's transports do not inherit from asyncio's.
        self.transport = cast(asyncio.Transport, transport)
        source = identify_source(transport)
        self._account = self._server.find_account(source)
        self._places = self._server.gate.places(source)
        self._server.connections.add(self)
        victim = self._places.enter(self, source)
        self._silent(_FIRST_REQUEST_S)
        self._evict(victim)
        self._account.charge(time.thread_time() - begun)

    def connection_lost(self, error: Exception | None) -> None:
        self._server.connections.discard(self)
        self._places.leave(self)
        for pending in (self._timer, self._half_close_timer, self.task):
            if pending is not None:
                pending.cancel()

    def data_received(self, data: bytes) -> None:
        if self._discarded is not None:
            self._discarded += len(data)
            self._set_reading(self._discarded <= _MAX_DISCARDED_BYTES)
            return
        self._parser.feed(data)
        self._limit_buffers()
        if self.task is None:
            serve = self._serve() if self._account.source.is_root else Metered(self._serve(), self._account.charge)
            self.task = asyncio.get_running_loop().create_task(serve)
            self.task.add_done_callback(self._report_failure)

    def eof_received(self) -> bool:
        self._input_ended = True
        if self.task is None:
            return False
        # Later, so that a request that arrived just before is carried out.
        self._half_close_timer = asyncio.get_running_loop().call_later(0, self._check_half_close, _FIRST_CHECK_S)
        return True

    def _check_half_close(self, interval: float) -> None:
        if self.task is None or self.transport.is_closing():
            return
        remote = self._account.source.origin is Origin.REMOTE
        if (self.endless and interval >= _LONGEST_CHECK_S) if remote else has_closed(self.transport):
            self.task.cancel()
            self.transport.abort()
        else:
            following = min(2 * interval, _LONGEST_CHECK_S)
            self._half_close_timer = asyncio.get_running_loop().call_later(interval, self._check_half_close, following)

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    # --- responses ---

    async def _serve(self) -> None:
        """Answer all received requests in order."""
        while self._parser.pending and not self.transport.is_closing():
            await self._wait_turn()
            event = self._parser.next_event()
            self._body_bytes = len(event.request.body) if isinstance(event, Received) else 0
            self._limit_buffers()
            if isinstance(event, Continue):
                await self._write(b"HTTP/1.1 100 Continue\r\n\r\n")
            elif isinstance(event, HttpError):
                self._server.gate.counts[event.reason] += 1
                await self._write(refusal(event.status, str(event)).encode(version="1.1", keep=False, bodiless=False))
                self._end(linger=True)
                return
            elif event is not None:
                if not await self._respond(event):
                    self._end(linger=self._parser.unparsed_bytes > 0)
                    return
                self._silent(_NEXT_REQUEST_S)
            if self._parser.pending:
                # Pipelined requests must not keep the event loop from other work.
                await asyncio.sleep(0)
        self.task = None
        if self._input_ended:
            self.transport.close()

    async def _wait_turn(self) -> None:
        """Wait until the source may use more time. Until then a new connection may take the place of this one."""
        if self._account.must_wait:
            self._server.gate.counts["delayed"] += 1
            self._silent(_ANSWER_READ_S)
            await self._account.wait_turn()

    async def _respond(self, received: Received) -> bool:
        """Returns whether the connection stays open."""
        request = received.request
        request.client = self._account
        self._busy()
        response = await self._server.answer(request, self)
        try:
            self.endless, self._body_bytes = False, 0
            self._silent(_ANSWER_READ_S)
            head, keep = request.method == "HEAD", received.keep_alive and response.stream is None
            await self._write(response.encode(version=received.version, keep=keep, bodiless=head))
            if response.stream is not None and not head:
                await self._stream(response.stream)
            return keep
        finally:
            response.finished()

    async def _stream(self, parts: AsyncGenerator[bytes, None]) -> None:
        """Send a response without end, as fast as the client reads it. The connection counts as silent."""
        self.streaming = self.endless = True
        async with contextlib.aclosing(parts):
            async for part in parts:
                self._silent(_ANSWER_READ_S)
                await self._write(part)
                await self._account.wait_turn()

    async def _write(self, encoded: bytes) -> None:
        if self.transport.is_closing():
            return
        self.transport.write(encoded)
        self._limit_buffers()
        if not self._writable.is_set():
            await self._writable.wait()
            self._limit_buffers()

    def _end(self, *, linger: bool) -> None:
        """Close the connection. With unread input the kernel would reset it, and the response could be lost."""
        self.task, self._discarded = None, 0
        if linger and not self._input_ended and not self.transport.is_closing():
            self._silent(_REFUSED_S)
            self._set_reading(True)
            with contextlib.suppress(OSError):
                self.transport.write_eof()
        else:
            self.transport.close()

    def _report_failure(self, task: asyncio.Task[None]) -> None:
        if not task.cancelled() and (error := task.exception()) is not None:
            self.transport.abort()
            task.get_loop().call_exception_handler({"message": "an HTTP response failed", "exception": error})

    # --- limits ---

    def _limit_buffers(self) -> None:
        self._set_reading(self._parser.unparsed_bytes <= _MAX_UNPARSED_BYTES)
        held = self._parser.held_bytes + self._body_bytes + self.transport.get_write_buffer_size()
        while (victim := self._places.hold(self, held)) is not None:
            self._evict(victim)

    def _set_reading(self, wanted: bool) -> None:
        if wanted != self._reading and not self._input_ended and not self.transport.is_closing():
            self._reading = wanted
            (self.transport.resume_reading if wanted else self.transport.pause_reading)()

    def _evict(self, victim: "Connection | None") -> None:
        if victim is not None:
            self._server.gate.counts["connections"] += 1
            victim.transport.abort()

    def _busy(self) -> None:
        self._places.mark(self, silent=False)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _silent(self, limit: float) -> None:
        self._busy()
        self._places.mark(self, silent=True)
        self._timer = asyncio.get_running_loop().call_later(limit, self.transport.abort)


Answer = Callable[[Request, Connection], Awaitable[Response]]


class HttpServer:
    """Creates a `Connection` for each accepted stream, also for those that another server accepted."""

    def __init__(self, answer: Answer, gate: Gate[Connection]) -> None:
        self.answer = answer
        self.gate = gate
        self.connections: set[Connection] = set()
        self._accounts: WeakValueDictionary[Source, Account] = WeakValueDictionary()
        self._listeners: list[asyncio.Server] = []

    def __call__(self) -> Connection:
        return Connection(self)

    def find_account(self, source: Source) -> Account:
        """The account that a source's connections share."""
        return self._accounts.setdefault(source, Account(source, self.gate))

    def add(self, listener: asyncio.Server) -> None:
        """Add a listening server of the event loop, to be closed together with this one."""
        self._listeners.append(listener)

    async def cleanup(self) -> None:
        """Close the listeners; current requests get a moment to finish."""
        for listener in self._listeners:
            listener.close()
        under_way = [one.task for one in self.connections if one.task is not None and not one.streaming]
        if under_way:
            await asyncio.wait(under_way, timeout=_STOP_LIMIT_S)
        remaining = [one.task for one in self.connections if one.task is not None]
        for connection in list(self.connections):
            connection.transport.close()
        for task in remaining:
            task.cancel()
        if remaining:
            await asyncio.wait(remaining, timeout=_STOP_LIMIT_S)
