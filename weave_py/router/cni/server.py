"""The router's Unix socket: serves calls of the CNI shim, and passes other connections to the HTTP API.

The first byte distinguishes them, because no HTTP request begins with a zero byte. The size, duration and number of
requests are limited; further connections wait in the listen backlog. A call is cancelled when the shim disconnects.
"""

import asyncio
import contextlib
import logging
import os
import socket
from array import array
from collections.abc import Awaitable, Callable

from weave_py.router.cni import wire

_IDLE_TIMEOUT_S = 300.0  # for the first byte of a connection; clients of the HTTP API may connect in advance
_TRANSFER_TIMEOUT_S = 10.0  # for receiving a request, and for sending a response
_ACCEPT_RETRY_S = 1.0  # after accept() failed, for example for lack of file descriptors
_MAX_CALLS = 64
_MAX_CONNECTIONS = 256
_CHUNK_BYTES = 1 << 16
_MAX_DESCRIPTORS = 4

Respond = Callable[[wire.ShimRequest], Awaitable[wire.ShimResponse]]
ServeHttp = Callable[[socket.socket], Awaitable[object]]


class CniServer:
    """Serves a listening socket. `serve_http` takes over the connections that are not from the shim."""

    def __init__(self, listener: socket.socket, respond: Respond, serve_http: ServeHttp, log: logging.Logger) -> None:
        self._listener = listener
        self._respond = respond
        self._serve_http = serve_http
        self._log = log
        self._call_slots = asyncio.Semaphore(_MAX_CALLS)
        self._tasks: set[asyncio.Task[None]] = set()
        listener.setblocking(False)

    async def stop(self) -> None:
        """Cancel the current calls and close the listener, after `accept_connections` was cancelled."""
        tasks = list(self._tasks)
        for task in tasks:
            task.cancel()
        if tasks:
            await asyncio.wait(tasks)
        self._listener.close()

    async def accept_connections(self) -> None:
        loop = asyncio.get_running_loop()
        while True:
            while len(self._tasks) >= _MAX_CONNECTIONS:
                await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
            try:
                connection, _ = await loop.sock_accept(self._listener)
            except OSError as error:
                self._log.error("[cni] unable to accept a connection: %s", error)
                await asyncio.sleep(_ACCEPT_RETRY_S)
                continue
            connection.setblocking(False)
            task = loop.create_task(self._serve_connection(connection))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _serve_connection(self, connection: socket.socket) -> None:
        try:
            async with asyncio.timeout(_IDLE_TIMEOUT_S):
                await _wait_readable(connection)
            if connection.recv(1, socket.MSG_PEEK) != wire.MAGIC[:1]:
                await self._serve_http(connection)
                return
            with contextlib.closing(connection):
                await self._serve_call(connection)
        except (OSError, TimeoutError) as error:
            self._log.debug("[cni] a connection ended early: %s", error)
            connection.close()
        except wire.ShimProtocolError as error:
            self._log.warning("[cni] refused a request: %s", error)
        except asyncio.CancelledError:
            connection.close()
            raise
        except Exception:
            # An unexpected error on one connection must not stop the server.
            self._log.exception("[cni] unexpected error while serving a connection")
            connection.close()

    async def _serve_call(self, connection: socket.socket) -> None:
        descriptors: list[int] = []
        try:
            async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                message = await _receive_request(connection, descriptors)
            if len(descriptors) > 1:
                raise wire.ShimProtocolError(f"{len(descriptors)} descriptors were sent instead of one")
            request = wire.decode_request(message, descriptors[0] if descriptors else None)
            async with self._call_slots:
                response = await _await_while_connected(connection, self._respond(request))
            if response is not None:
                async with asyncio.timeout(_TRANSFER_TIMEOUT_S):
                    await asyncio.get_running_loop().sock_sendall(connection, response.encode())
        finally:
            for descriptor in descriptors:
                os.close(descriptor)


async def _wait_readable(connection: socket.socket) -> None:
    """Wait until there is data to read, or the connection ends."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()

    def on_readable() -> None:
        if not ready.done():
            ready.set_result(None)

    loop.add_reader(connection.fileno(), on_readable)
    try:
        await ready
    finally:
        loop.remove_reader(connection.fileno())


async def _receive_request(connection: socket.socket, descriptors: list[int]) -> bytes:
    """Receive a request, and append its descriptors to the list for the caller to close. Raises ShimProtocolError."""
    message = bytearray()
    size = wire.HEADER_SIZE
    while len(message) < size:
        try:
            chunk = _receive_chunk(connection, min(size - len(message), _CHUNK_BYTES), descriptors)
        except BlockingIOError:
            await _wait_readable(connection)
            continue
        if not chunk:
            raise wire.ShimProtocolError("the request is truncated")
        message += chunk
        if len(message) == wire.HEADER_SIZE:
            size = wire.parse_request_size(bytes(message))
    return bytes(message)


def _receive_chunk(connection: socket.socket, size: int, descriptors: list[int]) -> bytes:
    ancillary_size = socket.CMSG_SPACE(_MAX_DESCRIPTORS * array("i").itemsize)
    chunk, ancillary, _, _ = connection.recvmsg(size, ancillary_size, socket.MSG_CMSG_CLOEXEC)
    for level, kind, payload in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            received = array("i")
            received.frombytes(payload[: len(payload) - len(payload) % received.itemsize])
            descriptors.extend(received)
    return chunk


async def _await_while_connected(
    connection: socket.socket, work: Awaitable[wire.ShimResponse]
) -> wire.ShimResponse | None:
    """Await `work`. If the client disconnects first, cancel it and return None."""
    task = asyncio.ensure_future(work)
    disconnected = asyncio.ensure_future(_wait_readable(connection))
    try:
        await asyncio.wait((task, disconnected), return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            task.cancel()
            await asyncio.wait([task])
        return None if task.cancelled() else task.result()
    finally:
        # Both tasks must have ended before the connection is closed.
        disconnected.cancel()
        task.cancel()
        await asyncio.wait((task, disconnected))
