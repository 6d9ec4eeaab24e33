"""The timer of a link: the link says when it wants to be called, the event loop calls it."""

from collections.abc import Callable
from math import inf
from typing import Protocol


class Timed(Protocol):
    """A state machine with timers. Times are the event loop's, in seconds."""

    def next_timer(self) -> float | None: ...

    def tick(self, now: float) -> None: ...


class Handle(Protocol):
    """A scheduled call."""

    def cancel(self) -> None: ...


class Loop(Protocol):
    """The part of `asyncio.AbstractEventLoop` that is needed here."""

    def time(self) -> float: ...

    def call_at(self, when: float, callback: Callable[[], None]) -> Handle: ...


class Alarm:
    """The timer of one link. After it fired, `settle` is called as after every event, and sets it again.

    An owner that calls `arm` at least every `horizon_s` saves the timers beyond it, which seldom get to fire.
    """

    def __init__(
        self, loop: Loop, link: Timed, settle: Callable[[], None] | None = None, horizon_s: float = inf
    ) -> None:
        self._horizon_s = horizon_s
        self._loop = loop
        self._link = link
        self._settle = settle or self.arm
        self._handle: Handle | None = None
        self._at: float | None = None
        self._stopped = False

    def arm(self) -> None:
        """Set the timer to the link's next time."""
        at = None if self._stopped else self._link.next_timer()
        if at is not None and at > self._loop.time() + self._horizon_s:
            at = None
        if at == self._at:
            return
        if self._handle is not None:
            self._handle.cancel()
        self._at = at
        self._handle = None if at is None else self._loop.call_at(at, self._ring)

    def stop(self) -> None:
        """Stop the timer for good."""
        self._stopped = True
        self.arm()

    def _ring(self) -> None:
        self._handle = self._at = None
        # Event loops may fire slightly early: the link must see its time as reached.
        self._link.tick(max(self._loop.time(), self._link.next_timer() or 0.0))
        self._settle()
