"""Identifies the client of an HTTP connection, and charges it for the CPU time of its requests.

Time counts both on the event loop (`MeteredCoroutine`) and in threads (`CpuAccount.run_in_thread`). `request_policy`
decides how long a source is then throttled. Root is never throttled.
"""

import asyncio
import select
import socket
import time
from collections.abc import Callable, Coroutine, Generator
from concurrent.futures import ThreadPoolExecutor
from functools import cache
from typing import Any

from linux.netlink import sock_diag as socket_owner
from weave_py.shared.http.messages import ClientClass, ClientSource
from weave_py.shared.http.request_policy import RequestPolicy, identify_remote_source


def identify_source(transport: asyncio.BaseTransport) -> ClientSource:
    """Identify the source of a new connection. Clients on this host are distinguished by their user ID."""
    if _is_unix(transport):
        user: int | None = socket_owner.get_unix_peer_uid(transport.get_extra_info("socket"))
        return ClientSource(ClientClass.ROOT_SOCKET) if user == 0 else ClientSource(ClientClass.USER, str(user))
    peer, local = (transport.get_extra_info(name) for name in ("peername", "sockname"))
    if not peer or not local:
        # The connection has been reset already.
        return ClientSource(ClientClass.USER)
    remote = identify_remote_source(peer[0])
    user = _find_tcp_user(transport) if remote is None or peer[0] == local[0] else None
    if user is None:
        return remote or ClientSource(ClientClass.USER)
    return ClientSource(ClientClass.ROOT) if user == 0 else ClientSource(ClientClass.USER, str(user))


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
    return socket_owner.find_tcp_peer_uid(transport.get_extra_info("socket"))


@cache
def _get_executor(*, for_root: bool) -> ThreadPoolExecutor:
    """The thread for computations. The default executor is avoided, since IPAM and CNI depend on its threads."""
    return ThreadPoolExecutor(1, "http")


class CpuAccount:
    """Accounts for the CPU time of one source. It implements `weave_py.shared.http.messages.Client`."""

    def __init__(self, source: ClientSource, policy: RequestPolicy[Any]) -> None:
        self.source = source
        self._policy = policy
        self._loop = asyncio.get_running_loop()
        # Only the first of a source's waiting requests has a timer.
        self._queue = asyncio.Lock()

    @property
    def must_wait(self) -> bool:
        return self._queue.locked() or self._policy.throttle_delay(self.source, self._loop.time()) > 0

    def charge(self, seconds: float) -> None:
        self._policy.charge(self.source, seconds, self._loop.time())

    async def wait_turn(self) -> None:
        """Wait until the source may use more CPU time."""
        async with self._queue:
            await self._wait_for_budget()

    async def _wait_for_budget(self) -> None:
        while delay := self._policy.throttle_delay(self.source, self._loop.time()):
            await asyncio.sleep(max(delay, 0.001))

    async def run_in_thread[T](self, compute: Callable[[], T]) -> T:
        def run_metered() -> T:
            started = time.thread_time()
            try:
                return compute()
            finally:
                # The time is charged even if the request has been cancelled.
                self._loop.call_soon_threadsafe(self.charge, time.thread_time() - started)

        if self.source.is_root:
            return await self._loop.run_in_executor(_get_executor(for_root=True), compute)
        async with self._queue:
            await self._wait_for_budget()
            return await self._loop.run_in_executor(_get_executor(for_root=False), run_metered)


class MeteredCoroutine(Coroutine[Any, Any, None]):
    """Wraps a task's coroutine and charges each of its steps, but not the time in which it is suspended."""

    def __init__(self, coroutine: Coroutine[Any, Any, None], charge: Callable[[float], None]) -> None:
        self._coroutine = coroutine
        self._charge = charge

    def send(self, value: Any) -> Any:
        return self._run_step(self._coroutine.send, value)

    def throw(self, *error: Any) -> Any:
        return self._run_step(self._coroutine.throw, *error)

    def close(self) -> None:
        self._coroutine.close()

    def __await__(self) -> Generator[Any, Any]:
        raise TypeError("only a task can run this coroutine")

    def _run_step(self, resume: Callable[..., Any], *arguments: Any) -> Any:
        started = time.thread_time()
        try:
            return resume(*arguments)
        finally:
            self._charge(time.thread_time() - started)
