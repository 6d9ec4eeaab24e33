"""The ways of waiting that the components' background tasks share."""

import asyncio
import contextlib
import logging
import time
from collections.abc import Awaitable, Callable, Iterator
from typing import NoReturn

from linux.errors import HostError
from mesh.base.timers import until_aligned_tick
from weave_py.ipam.interfaces import IpamError
from weave_py.runtime.errors import ExposeError
from weave_py.runtime.finding import Severity
from weave_py.runtime.problems import Problem, ProblemType
from weave_py.store.store import StoreError

# A step that watches something never returns. It has recovered once it has run for this long.
_RECOVERY_S = 20.0
_STEP_FAILING = ProblemType(
    "step-failing",
    "state",
    Severity.ERROR,
    "{error}; trying again",
    "remove the cause; the router then recovers by itself",
    summary="a periodic task keeps failing with an error of the host or the state file",
)


async def wait_for_event(event: asyncio.Event, timeout: float | None) -> None:
    """Return when the event is set, or after `timeout` seconds."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            await event.wait()


@contextlib.contextmanager
def watch_readable(descriptor: int, callback: Callable[[], None]) -> Iterator[None]:
    """Within the context, call `callback` whenever the descriptor is readable."""
    loop = asyncio.get_running_loop()
    loop.add_reader(descriptor, callback)
    try:
        yield
    finally:
        loop.remove_reader(descriptor)


async def repeat(step: Callable[[], Awaitable[None]], interval: Callable[[], float], log: logging.Logger) -> NoReturn:
    """Run `step` at intervals. A lasting error of the host or the store is a problem; others are for the supervisor."""
    problem = Problem(_STEP_FAILING, log, str(id(step)), threshold=3)
    try:
        while True:
            recovery = asyncio.get_running_loop().call_later(_RECOVERY_S, problem.clear)
            with problem.catch_errors(HostError, StoreError, ExposeError, IpamError, OSError):
                await step()
            recovery.cancel()
            await asyncio.sleep(until_aligned_tick(interval(), time.time()))
    finally:
        # A restarted task has another subject, and could not clear it.
        problem.clear()
