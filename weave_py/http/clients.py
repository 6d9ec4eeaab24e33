"""Identifies the client of an HTTP connection, and charges it for the processor time of its requests.

All time is charged: in the event loop (`Metered`), and in threads (`Account.run_in_thread`). `gate` decides how long a
source then waits. Root never waits.
"""

import asyncio
import select
import socket
import time
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any, TypeVar

from linux.netlink import sock_diag as socket_owner
from weave_py.http.messages import Origin, Source
from weave_py.http.request_policy import Gate, remote_source

T = TypeVar("T")


def identify_source(transport: asyncio.BaseTransport) -> Source:
    """The source of a new connection. Clients on this host are distinguished by their user."""
    if _is_unix(transport):
        user: int | None = socket_owner.of_unix(transport.get_extra_info("socket"))
        return Source(Origin.ROOT_SOCKET) if user == 0 else Source(Origin.USER, str(user))
    peer, ours = (transport.get_extra_info(name) for name in ("peername", "sockname"))
    if not peer or not ours:
        # The connection has been reset already.
        return Source(Origin.USER)
    remote = remote_source(peer[0])
    user = _find_tcp_user(transport) if remote is None or peer[0] == ours[0] else None
    if user is None:
        return remote or Source(Origin.USER)
    return Source(Origin.ROOT) if user == 0 else Source(Origin.USER, str(user))


def has_closed(transport: asyncio.BaseTransport) -> bool:
    """Whether a client on this host has closed its socket, rather than only finished sending."""
    if not _is_unix(transport):
        return _find_tcp_user(transport) is None
    poller = select.poll()
    poller.register(transport.get_extra_info("socket").fileno(), select.POLLHUP)
    return bool(poller.poll(0))


def _is_unix(transport: asyncio.BaseTransport) -> bool:
    return bool(transport.get_extra_info("socket").family == socket.AF_UNIX)


def _find_tcp_user(transport: asyncio.BaseTransport) -> int | None:
    return socket_owner.of_accepted(transport.get_extra_info("socket"))


@cache
def _executor(*, for_root: bool) -> ThreadPoolExecutor:
    """Not the event loop's default executor, whose threads store addresses and connect containers."""
    return ThreadPoolExecutor(1, "http")


class Account:
    """The processor time of one source (`weave_py.http.messages.Client`)."""

    def __init__(self, source: Source, gate: Gate[Any]) -> None:
        self.source = source
        self._gate = gate
        self._loop = asyncio.get_running_loop()
        # Only the first of a source's waiting requests has a timer.
        self._queue = asyncio.Lock()

    @property
    def must_wait(self) -> bool:
        return self._queue.locked() or self._gate.pause(self.source, self._loop.time()) > 0

    def charge(self, seconds: float) -> None:
        self._gate.charge(self.source, seconds, self._loop.time())

    async def wait_turn(self) -> None:
        """Return when the source may use more time."""
        async with self._queue:
            await self._pause()

    async def _pause(self) -> None:
        while pause := self._gate.pause(self.source, self._loop.time()):
            await asyncio.sleep(max(pause, 0.001))

    async def run_in_thread(self, compute: Callable[[], T]) -> T:
        def metered() -> T:
            begun = time.thread_time()
            try:
                return compute()
            finally:
                # Also if the request was cancelled meanwhile.
                self._loop.call_soon_threadsafe(self.charge, time.thread_time() - begun)

        if self.source.is_root:
            return await self._loop.run_in_executor(_executor(for_root=True), compute)
        async with self._queue:
            await self._pause()
            return await self._loop.run_in_executor(_executor(for_root=False), metered)


class Metered(Coroutine[Any, Any, None]):
    """A task's coroutine whose steps are charged, without the time that other tasks use while it is suspended."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], charge: Callable[[float], None]) -> None:
        self._coroutine = coroutine
        self._charge = charge

    def send(self, value: Any) -> Any:
        return self._step(self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        return self._step(self._coroutine.throw, *error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, Any, None]:
        raise TypeError("only a task can run this coroutine")

    def _step(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        begun = time.thread_time()
        try:
            return resume(*arguments)
        finally:
            self._charge(time.thread_time() - begun)
