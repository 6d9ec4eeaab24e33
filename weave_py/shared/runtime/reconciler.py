"""The loop that keeps something in its desired state: run a step, wait for a reason to run it again, and repeat.

A step compares and corrects once, and then returns. Steps of one reconciler never overlap. Any number of requests lead
to one run, at the earliest time that was asked for, and a request during a run leads to another.
"""

import asyncio
import logging
import math
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import NamedTuple, NoReturn

from fastdp.errors import KernelError
from linux.errors import HostError
from mesh.base.timers import until_aligned_tick
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.runtime.errors import ExposeError
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.runtime.waiting import wait_for_event
from weave_py.shared.store.store import StoreError

# Any other exception is a bug, and is left to the supervisor.
_EXPECTED_ERRORS = (HostError, KernelError, StoreError, ExposeError, IpamError, OSError)
STEP_FAILING = ProblemType(
    "step-failing",
    "state",
    Severity.ERROR,
    "{error}; trying again",
    "remove the cause; the router then recovers by itself",
    summary="a periodic task keeps failing with an error of the host or the state file",
)


class Poll(NamedTuple):
    """A cheap test for a change that the kernel does not announce. While needed, it is made at each `interval`."""

    is_needed: Callable[[], bool]
    has_changed: Callable[[], bool]
    interval: float = 1.0
    # Whether `has_changed` asks the kernel, and so needs a thread.
    blocks: bool = False


class Reconciler:
    """Runs `step` when it is woken, and at each multiple of `interval`. All times are in seconds.

    `settle` is the usual delay after a request, which batches a burst of changes. An error of the host or the store
    sets `problem`, of the type `failure`, until a run succeeds. With `retry`, the next run follows exactly that long
    after the error.
    """

    def __init__(
        self,
        name: str,
        step: Callable[[], Awaitable[object]],
        log: logging.Logger,
        *,
        interval: float | Callable[[], float] | None = None,
        settle: float = 0.0,
        retry: float | None = None,
        poll: Poll | None = None,
        failure: ProblemType = STEP_FAILING,
    ) -> None:
        self.problem = Problem(failure, log, name, threshold=3)
        self._step = step
        self._interval = interval
        self._settle = settle
        self._retry = retry
        self._poll = poll
        self._due = asyncio.Event()
        self._timer: asyncio.TimerHandle | None = None
        # When the wait began, or None during a run; and how long after that the next run is due.
        self._waiting_since: float | None = None
        self._delay = math.inf

    def wake(self, delay: float | None = None) -> None:
        """Request a run. During a run, the delay counts from its end, so that it is also a rate limit."""
        delay = self._settle if delay is None else delay
        if self._waiting_since is None:
            self._delay = min(self._delay, delay)
        elif (total := time.monotonic() - self._waiting_since + delay) < self._delay:
            self._delay = total
            self._set_timer(delay)

    async def run(self, wake_on: Sequence[int] = (), *, at_once: bool = True) -> NoReturn:
        """Run until cancelled. A descriptor of `wake_on` requests a run when it is readable; the step must read it."""
        if not at_once:
            await self._await_request(wake_on)
        while True:
            self._delay = math.inf
            with self.problem.catch_errors(*_EXPECTED_ERRORS):
                await self._step()
            if self.problem.is_set and self._retry is not None:
                await asyncio.sleep(self._retry)
            else:
                await self._await_request(wake_on)

    async def _await_request(self, descriptors: Sequence[int]) -> None:
        loop = asyncio.get_running_loop()
        if interval := self._interval() if callable(self._interval) else self._interval:
            self.wake(until_aligned_tick(interval, time.time()))
        self._due.clear()
        self._waiting_since = time.monotonic()
        self._set_timer(self._delay)
        try:
            for descriptor in descriptors:
                loop.add_reader(descriptor, self._on_readable, descriptor)
            while self._poll is not None and self._poll.is_needed():
                await wait_for_event(self._due, until_aligned_tick(self._poll.interval, time.time()))
                test = self._poll.has_changed
                if self._due.is_set() or (await asyncio.to_thread(test) if self._poll.blocks else test()):
                    return
            await self._due.wait()
        finally:
            self._waiting_since = None
            self._set_timer(math.inf)
            for descriptor in descriptors:
                loop.remove_reader(descriptor)

    def _on_readable(self, descriptor: int) -> None:
        asyncio.get_running_loop().remove_reader(descriptor)
        self.wake()

    def _set_timer(self, delay: float) -> None:
        if self._timer is not None:
            self._timer.cancel()
        self._timer = None if delay == math.inf else asyncio.get_running_loop().call_later(delay, self._due.set)
