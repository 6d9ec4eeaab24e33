"""The router's unix socket: answers calls of the CNI plugin, and passes other connections to the HTTP API.

The first byte tells them apart, since no HTTP request begins with zero. Size, duration and number of requests are
limited; further ones wait in the kernel's queue. If the plugin closes its connection, the call is cancelled. Source:
unix(7).
"""

import asyncio
import contextlib
import logging
import os
import socket
from array import array
from collections.abc import Awaitable, Callable

from weave_py.cni.wire import HEADER_SIZE, MAGIC, Answer, Request, WireError, decode_request, request_size

_MAX_CALLS = 64
_MAX_CONNECTIONS = 256
# Seconds for receiving a request, and for sending an answer.
_REQUEST_LIMIT_S = 10.0
# Seconds until a client of the HTTP API must have sent something.
_SILENCE_LIMIT_S = 300.0
_CHUNK_BYTES = 1 << 16
_MAX_DESCRIPTORS = 4

Respond = Callable[[Request], Awaitable[Answer]]
HandOn = Callable[[socket.socket], Awaitable[object]]


class CniServer:
    """Serves a listening socket. `hand_on` takes over connections that are not from the plugin."""

    def __init__(self, listener: socket.socket, respond: Respond, hand_on: HandOn, log: logging.Logger) -> None:
        self._listener = listener
        self._respond = respond
        self._hand_on = hand_on
        self._log = log
        self._slots = asyncio.Semaphore(_MAX_CALLS)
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
        """Accept and serve connections until cancelled."""
        loop = asyncio.get_running_loop()
        while True:
            while len(self._tasks) >= _MAX_CONNECTIONS:
                await asyncio.wait(self._tasks, return_when=asyncio.FIRST_COMPLETED)
            try:
                connection, _ = await loop.sock_accept(self._listener)
            except OSError as error:
                # Out of file descriptors, for example: try again later.
                self._log.error("[cni] unable to take a connection: %s", error)
                await asyncio.sleep(1)
                continue
            connection.setblocking(False)
            task = loop.create_task(self._serve(connection))
            self._tasks.add(task)
            task.add_done_callback(self._tasks.discard)

    async def _serve(self, connection: socket.socket) -> None:
        try:
            async with asyncio.timeout(_SILENCE_LIMIT_S):
                await _readable(connection)
            if connection.recv(1, socket.MSG_PEEK) != MAGIC[:1]:
                await self._hand_on(connection)
                return
            with contextlib.closing(connection):
                await self._call(connection)
        except (OSError, TimeoutError) as error:
            self._log.debug("[cni] a connection ended early: %s", error)
            connection.close()
        except WireError as error:
            self._log.warning("[cni] a request is refused: %s", error)
        except asyncio.CancelledError:
            connection.close()
            raise
        except Exception:
            # An unexpected error of one connection must not stop the server.
            self._log.exception("[cni] unexpected error while serving a connection")
            connection.close()

    async def _call(self, connection: socket.socket) -> None:
        descriptors: list[int] = []
        try:
            async with asyncio.timeout(_REQUEST_LIMIT_S):
                data = await _receive(connection, descriptors)
            if len(descriptors) > 1:
                raise WireError(f"{len(descriptors)} descriptors were sent instead of one")
            request = decode_request(data, descriptors[0] if descriptors else None)
            async with self._slots:
                answer = await _while_connected(connection, self._respond(request))
            if answer is not None:
                async with asyncio.timeout(_REQUEST_LIMIT_S):
                    await asyncio.get_running_loop().sock_sendall(connection, answer.encode())
        finally:
            for descriptor in descriptors:
                os.close(descriptor)


async def _readable(connection: socket.socket) -> None:
    """Wait until there is data to read, or the connection ends."""
    loop = asyncio.get_running_loop()
    ready: asyncio.Future[None] = loop.create_future()

    def arrived() -> None:
        if not ready.done():
            ready.set_result(None)

    loop.add_reader(connection.fileno(), arrived)
    try:
        await ready
    finally:
        loop.remove_reader(connection.fileno())


async def _receive(connection: socket.socket, descriptors: list[int]) -> bytes:
    """Receive a whole request. File descriptors that come with it are added to `descriptors`; the caller closes them.

    Raises WireError.
    """
    data = bytearray()
    size = HEADER_SIZE
    while len(data) < size:
        try:
            part = _take(connection, min(size - len(data), _CHUNK_BYTES), descriptors)
        except BlockingIOError:
            await _readable(connection)
            continue
        if not part:
            raise WireError("the request is truncated")
        data += part
        if len(data) == HEADER_SIZE:
            size = request_size(bytes(data))
    return bytes(data)


def _take(connection: socket.socket, size: int, descriptors: list[int]) -> bytes:
    room = socket.CMSG_SPACE(_MAX_DESCRIPTORS * array("i").itemsize)
    part, ancillary, _, _ = connection.recvmsg(size, room, socket.MSG_CMSG_CLOEXEC)
    for level, kind, payload in ancillary:
        if (level, kind) == (socket.SOL_SOCKET, socket.SCM_RIGHTS):
            numbers = array("i")
            numbers.frombytes(payload[: len(payload) - len(payload) % numbers.itemsize])
            descriptors.extend(numbers)
    return part


async def _while_connected(connection: socket.socket, work: Awaitable[Answer]) -> Answer | None:
    """Run `work` while the connection lasts.

    Returns its answer; None if the caller closed the connection, which cancels it.
    """
    task = asyncio.ensure_future(work)
    watch = asyncio.ensure_future(_readable(connection))
    try:
        await asyncio.wait((task, watch), return_when=asyncio.FIRST_COMPLETED)
        if not task.done():
            task.cancel()
            await asyncio.wait([task])
        return None if task.cancelled() else task.result()
    finally:
        # Both tasks must have ended before the connection is closed.
        watch.cancel()
        task.cancel()
        await asyncio.wait((task, watch))
