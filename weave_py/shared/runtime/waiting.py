"""The ways of waiting that the components' background tasks share."""

import asyncio
import contextlib
import time
from collections.abc import Callable, Coroutine, Iterator

# Of the 5 s that a pod's readiness probe allows, the rest is for the time that it has spent in the listener's queue.
_START_S = 3.0
_START_POLL_S = 0.05


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> None:
    """Return when the event is set, or after `timeout` seconds."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()


async def await_start(is_ready: Callable[[], bool], started_at: float) -> None:
    """Return once a process is ready, or has had its time for that since the monotonic time `started_at`.

    A pod's readiness probe can arrive just after a takeover, and each one that fails is a Warning Event.
    """
    while time.monotonic() < started_at + _START_S and not is_ready():
        await asyncio.sleep(_START_POLL_S)


async def run_until_first_ends(*coroutines: Coroutine[None, None, object]) -> None:
    """Run coroutines until one returns or raises, and wait until the others are cancelled."""
    tasks = [asyncio.create_task(coroutine) for coroutine in coroutines]
    try:
        await asyncio.wait(tasks, return_when=asyncio.FIRST_COMPLETED)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    for task in tasks:
        if not task.cancelled():
            task.result()


@contextlib.contextmanager
def watch_readable(descriptor: int, callback: Callable[[], None]) -> Iterator[None]:
    """Within the context, call `callback` whenever the descriptor is readable."""
    loop = asyncio.get_running_loop()
    loop.add_reader(descriptor, callback)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)
