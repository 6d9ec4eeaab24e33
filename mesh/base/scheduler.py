"""The clock of the mesh's core: the current time, and calls at a later time.

The core reads no clock itself. `mesh/tcp.py` passes in the event loop's time; tests pass in a virtual clock and run
three hours of timers in a second.
"""

from collections.abc import Callable
from typing import Protocol


class Timer(Protocol):
    """A call at a later time."""

    def cancel(self) -> None:
        """Cancel the call; no effect if it was made already."""


class Scheduler(Protocol):
    """A monotonic clock in seconds and delayed calls on it, all on one thread."""

    def now(self) -> float: ...

    def call_later(self, delay: float, call: Callable[[], None]) -> Timer: ...


def until_beat(interval: float, now: float) -> float:
    """Seconds until the next multiple of `interval`, on a clock that shows `now`.

    Timers that need no exact time wait for it. By the time of day they fire together in all routers: an idle host
    wakes seldom, and many heartbeats arrive at once.
    """
    wait = interval - now % interval
    # Timers may fire slightly early.
    return wait if wait > interval / 10 else wait + interval


def tick_interval(peers: int) -> float:
    """Seconds between two rounds of work that looks at every peer. Rounds coincide with heartbeats."""
    return 5.0 if peers < 30 else 10.0 if peers < 80 else 30.0


def stretch(peers: int) -> int:
    """The factor for intervals of messages and checks that only confirm that nothing changed."""
    return min(max(peers // 25, 1), 10)


def counted(peers: int) -> int:
    """The number of peers for waits that grow with the mesh and that routes depend on: these must stay short."""
    return min(peers, 400)


_QUIET_S = 1.0
_PROMPT_CALLS = 4


class Coalesced:
    """Merges many requests for a call into one, made `delay` seconds after the first request.

    `prompt`: the delay for the first few calls after a quiet second, for one change and its consequences.
    """

    __slots__ = ("_call", "_called_at", "_calls", "_prompt", "_scheduler", "_timer", "delay")

    def __init__(
        self, scheduler: Scheduler, delay: float, call: Callable[[], None], *, prompt: float | None = None
    ) -> None:
        self._scheduler = scheduler
        self.delay = delay
        self._prompt = delay if prompt is None else prompt
        self._call = call
        self._timer: Timer | None = None
        self._called_at = -_QUIET_S
        self._calls = 0

    @property
    def pending(self) -> bool:
        return self._timer is not None

    def request(self, delay: float | None = None) -> None:
        """Request the call; further requests before it is made have no effect."""
        if self._timer is None:
            if self._scheduler.now() - self._called_at >= _QUIET_S:
                self._calls = 0
            usual = min(self._prompt, self.delay) if self._calls < _PROMPT_CALLS else self.delay
            self._timer = self._scheduler.call_later(usual if delay is None else delay, self._fire)

    def run_now(self) -> None:
        """Make the call now if it was requested."""
        if self._timer is not None:
            self._timer.cancel()
            self._fire()

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _fire(self) -> None:
        self._timer = None
        self._called_at = self._scheduler.now()
        self._calls += 1
        self._call()
