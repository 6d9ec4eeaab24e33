"""An HTTP/1.1 server on asyncio. The requests of a connection are answered one after another.

A client that has half-closed its socket still gets its responses (RFC 9112 9.6), while one that has closed it has its
request cancelled. For a client on this host, the kernel shows the difference. For other hosts both look the same, so
only requests that can block indefinitely are cancelled, after a short time.
"""

import asyncio
import contextlib
import time
from collections.abc import AsyncGenerator, Awaitable, Callable
from typing import NamedTuple, cast
from weakref import WeakValueDictionary

from mesh.base.timers import Backoff
from weave_py.shared.http.clients import CpuAccount, MeteredCoroutine, has_closed, identify_source
from weave_py.shared.http.messages import ClientClass, ClientSource, HttpError, Request, Response, error_response
from weave_py.shared.http.parser import Continue, ParsedRequest, RequestParser
from weave_py.shared.http.request_policy import RequestPolicy

# The time for the client to read a response, or for a throttled request to get its turn.
_WRITE_S = 300.0
# The time for requests in progress to finish when the server stops.
_SHUTDOWN_S = 1.0
_MAX_HEAD_BYTES = 16 << 10
_MAX_BODY_BYTES = 256 << 10
# Reading pauses while more than this waits for the parser, or has been discarded after the last response.
_MAX_UNPARSED_BYTES, _MAX_DISCARDED_BYTES = 16 << 10, 8 << 20


class Timing(NamedTuple):
    """The server's timeouts, in seconds."""

    # A connection that sends no request holds a descriptor for nothing (a Slowloris attack).
    first_request: float = 10.0
    # The idle timeout between two requests. It outlasts the usual scrape intervals of Prometheus.
    keep_alive: float = 75.0
    # The time for a refused client to read the error and close (lingering close).
    linger: float = 5.0
    # The time between two checks of whether a half-closed connection has been closed completely.
    half_close: Backoff = Backoff(0.01, 1.0)


TIMING = Timing()


class HttpConnection(asyncio.Protocol):
    """One client's connection. `endless` is set while its current request may block indefinitely."""

    def __init__(self, server: HttpServer) -> None:
        self._server = server
        self._parser = RequestParser(_MAX_HEAD_BYTES, _MAX_BODY_BYTES)
        self.task: asyncio.Task[None] | None = None
        self._timer: asyncio.TimerHandle | None = None
        self._half_close_timer: asyncio.TimerHandle | None = None
        self._writable = asyncio.Event()
        self._writable.set()
        self._reading = True
        self._input_ended = False
        # The number of bytes that arrived after the final response, or None before it.
        self._discarded: int | None = None
        self._body_bytes = 0
        self.endless = False
        self.streaming = False

    # --- events of the transport ---

    def connection_made(self, transport: asyncio.BaseTransport) -> None:
        started = time.thread_time()
        # uvloop's transports do not inherit from asyncio's.
        self.transport = cast(asyncio.Transport, transport)
        source = identify_source(transport)
        self._account = self._server.find_account(source)
        self._limiter = self._server.policy.find_limiter(source)
        self._server.connections.add(self)
        victim = self._limiter.admit(self, source)
        self._mark_idle(TIMING.first_request)
        self._evict_connection(victim)
        self._account.charge(time.thread_time() - started)

    def connection_lost(self, error: Exception | None) -> None:
        self._server.connections.discard(self)
        self._limiter.release(self)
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
            serve = self._serve_requests()
            if not self._account.source.is_root:
                serve = MeteredCoroutine(serve, self._account.charge)
            self.task = asyncio.get_running_loop().create_task(serve)
            self.task.add_done_callback(self._report_failure)

    def eof_received(self) -> bool:
        self._input_ended = True
        if self.task is None:
            return False
        # The check is deferred, so that a request that arrived just before is still carried out.
        self._half_close_timer = asyncio.get_running_loop().call_later(0, self._check_half_close, 1)
        return True

    def _check_half_close(self, attempt: int) -> None:
        if self.task is None or self.transport.is_closing():
            return
        remote, delay = self._account.source.origin is ClientClass.REMOTE, TIMING.half_close.delay(attempt)
        if (self.endless and delay >= TIMING.half_close.maximum) if remote else has_closed(self.transport):
            self.task.cancel()
            self.transport.abort()
        else:
            self._half_close_timer = asyncio.get_running_loop().call_later(delay, self._check_half_close, attempt + 1)

    def pause_writing(self) -> None:
        self._writable.clear()

    def resume_writing(self) -> None:
        self._writable.set()

    # --- responses ---

    async def _serve_requests(self) -> None:
        """Answer all received requests in order."""
        while self._parser.pending and not self.transport.is_closing():
            await self._wait_turn()
            event = self._parser.next_event()
            self._body_bytes = len(event.request.body) if isinstance(event, ParsedRequest) else 0
            self._limit_buffers()
            if isinstance(event, Continue):
                await self._write_bytes(b"HTTP/1.1 100 Continue\r\n\r\n")
            elif isinstance(event, HttpError):
                self._server.policy.counts[event.reason] += 1
                await self._write_bytes(
                    error_response(event.status, str(event)).encode(version="1.1", keep=False, bodiless=False)
                )
                self._close_connection(linger=True)
                return
            elif event is not None:
                if not await self._answer_request(event):
                    self._close_connection(linger=self._parser.unparsed_bytes > 0)
                    return
                self._mark_idle(TIMING.keep_alive)
            if self._parser.pending:
                # Pipelined requests must not keep the event loop from other work.
                await asyncio.sleep(0)
        self.task = None
        if self._input_ended:
            self.transport.close()

    async def _wait_turn(self) -> None:
        """Wait out the source's rate limit. Meanwhile the connection counts as idle, so it can be evicted."""
        if self._account.must_wait:
            self._server.policy.counts["delayed"] += 1
            self._mark_idle(_WRITE_S)
            await self._account.wait_turn()

    async def _answer_request(self, received: ParsedRequest) -> bool:
        """Run the handler and send its response. Returns whether the connection stays open."""
        request = received.request
        request.client = self._account
        self._mark_busy()
        response = await self._server.answer(request, self)
        try:
            self.endless, self._body_bytes = False, 0
            self._mark_idle(_WRITE_S)
            head, keep = request.method == "HEAD", received.keep_alive and response.stream is None
            await self._write_bytes(response.encode(version=received.version, keep=keep, bodiless=head))
            if response.stream is not None and not head:
                await self._write_stream(response.stream)
            return keep
        finally:
            response.finished()

    async def _write_stream(self, chunks: AsyncGenerator[bytes]) -> None:
        """Send a stream as fast as the client reads it. The connection counts as idle."""
        self.streaming = self.endless = True
        async with contextlib.aclosing(chunks):
            async for chunk in chunks:
                self._mark_idle(_WRITE_S)
                await self._write_bytes(chunk)
                await self._account.wait_turn()

    async def _write_bytes(self, encoded: bytes) -> None:
        if self.transport.is_closing():
            return
        self.transport.write(encoded)
        self._limit_buffers()
        if not self._writable.is_set():
            await self._writable.wait()
            self._limit_buffers()

    def _close_connection(self, *, linger: bool) -> None:
        """Close the connection. With unread input, linger: a close would reset it and could lose the response."""
        self.task, self._discarded = None, 0
        if linger and not self._input_ended and not self.transport.is_closing():
            self._mark_idle(TIMING.linger)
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
        while (victim := self._limiter.record_buffered(self, held)) is not None:
            self._evict_connection(victim)

    def _set_reading(self, reading: bool) -> None:
        if reading != self._reading and not self._input_ended and not self.transport.is_closing():
            self._reading = reading
            (self.transport.resume_reading if reading else self.transport.pause_reading)()

    def _evict_connection(self, victim: HttpConnection | None) -> None:
        if victim is not None:
            self._server.policy.counts["connections"] += 1
            victim.transport.abort()

    def _mark_busy(self) -> None:
        self._limiter.set_idle(self, idle=False)
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _mark_idle(self, timeout: float) -> None:
        self._mark_busy()
        self._limiter.set_idle(self, idle=True)
        self._timer = asyncio.get_running_loop().call_later(timeout, self.transport.abort)


RequestHandler = Callable[[Request, HttpConnection], Awaitable[Response]]


class HttpServer:
    """The protocol factory: creates an `HttpConnection` for each stream, even one that another server accepted."""

    def __init__(self, answer: RequestHandler, policy: RequestPolicy[HttpConnection]) -> None:
        self.answer = answer
        self.policy = policy
        self.connections: set[HttpConnection] = set()
        self._accounts: WeakValueDictionary[ClientSource, CpuAccount] = WeakValueDictionary()
        self._listeners: list[asyncio.Server] = []

    def __call__(self) -> HttpConnection:
        return HttpConnection(self)

    def find_account(self, source: ClientSource) -> CpuAccount:
        """The account that a source's connections share."""
        return self._accounts.setdefault(source, CpuAccount(source, self.policy))

    def add_listener(self, listener: asyncio.Server) -> None:
        """Add a listening server of the event loop, to be closed together with this one."""
        self._listeners.append(listener)

    @property
    def port(self) -> int:
        """The TCP port of the first listener."""
        return int(self._listeners[0].sockets[0].getsockname()[1])

    async def cleanup(self) -> None:
        """Close the listeners. Requests in progress get a moment to finish."""
        for listener in self._listeners:
            listener.close()
        in_progress = [client.task for client in self.connections if client.task is not None and not client.streaming]
        if in_progress:
            await asyncio.wait(in_progress, timeout=_SHUTDOWN_S)
        remaining = [client.task for client in self.connections if client.task is not None]
        for connection in list(self.connections):
            connection.transport.close()
        for task in remaining:
            task.cancel()
        if remaining:
            await asyncio.wait(remaining, timeout=_SHUTDOWN_S)
