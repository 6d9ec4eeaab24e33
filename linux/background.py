"""Lets code that cannot wait, such as a protocol's callback, have the kernel or the disk read or written."""

import asyncio
import concurrent.futures
import contextlib
from collections.abc import Awaitable, Callable
from typing import Any

# A healthy kernel or disk needs about a millisecond.
_BRIEF_WAIT_S = 0.05


class BackgroundJob:
    """A step that runs in a task on request. Runs never overlap, and requests share a run that has not begun yet.

    The step does its blocking work in a thread, so a kernel or disk that hangs costs one thread and no more.
    """

    def __init__(self, step: Callable[[], Awaitable[object]]) -> None:
        self._step = step
        self._lock = asyncio.Lock()
        self._next_run: asyncio.Task[None] | None = None

    def request(self) -> asyncio.Task[None]:
        """Return the task of a run that begins after this call."""
        if self._next_run is None:
            self._next_run = asyncio.create_task(self._run_step())
        return self._next_run

    async def run(self, timeout: float | None = None) -> None:
        """Request a run, and wait for it for `timeout` seconds at most. It goes on if the caller stops waiting."""
        done, _ = await asyncio.wait([self.request()], timeout=timeout)
        for task in done:
            task.result()

    async def _run_step(self) -> None:
        async with self._lock:
            self._next_run = None
            await self._step()


class StepQueue:
    """Runs steps one at a time, in the order of their submission."""

    def __init__(self) -> None:
        self._lock = asyncio.Lock()
        self._tasks: set[asyncio.Task[Any]] = set()

    def __len__(self) -> int:
        return len(self._tasks)

    def submit[T](self, step: Callable[[], Awaitable[T]]) -> asyncio.Task[T]:
        task = asyncio.create_task(self._run_step(step))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)
        return task

    async def run[T](self, step: Callable[[], Awaitable[T]]) -> T:
        """Submit a step, and return its result. It goes on if the caller stops waiting."""
        return await asyncio.shield(self.submit(step))

    async def _run_step[T](self, step: Callable[[], Awaitable[T]]) -> T:
        async with self._lock:
            return await step()


class OrderedWriter:
    """A thread for writes that should be complete before their caller goes on, but must not stop it if they hang."""

    def __init__(self, name: str) -> None:
        self._thread = concurrent.futures.ThreadPoolExecutor(1, name)
        self._last: concurrent.futures.Future[Any] | None = None

    @property
    def is_idle(self) -> bool:
        return self._last is None or self._last.done()

    def submit[T](self, write: Callable[[], T]) -> concurrent.futures.Future[T]:
        """Queue a write behind the earlier ones, without waiting."""
        self._last = self._thread.submit(write)
        return self._last

    def write[T](self, write: Callable[[], T]) -> concurrent.futures.Future[T]:
        """Queue a write, and wait briefly for it unless an earlier one is unfinished. So a hang costs one such wait."""
        timeout = _BRIEF_WAIT_S if self.is_idle else 0
        concurrent.futures.wait([future := self.submit(write)], timeout)
        return future


def call_when_done(
    loop: asyncio.AbstractEventLoop, future: concurrent.futures.Future[Any], callback: Callable[[], object]
) -> None:
    """Call a function on the event loop once a thread's work has ended: at once if it already has."""

    def schedule(_: object) -> None:
        # The loop is closed if the program has stopped meanwhile.
        with contextlib.suppress(RuntimeError):
            loop.call_soon_threadsafe(callback)

    if future.done():
        callback()
    else:
        future.add_done_callback(schedule)
