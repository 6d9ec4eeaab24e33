"""The timers of a link: its hold timer, and the alarm by which the event loop calls the link when it is due."""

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


class HoldTimer:
    """Expires `hold_s` after the peer's last heartbeat. `at` is the time for the next `expire`, None while stopped.

    A router that was suspended has its peers' heartbeats in its sockets, but its timers may fire first. The last
    `grace_s` therefore begin only when the router runs again.
    """

    def __init__(self, hold_s: float, grace_s: float) -> None:
        self._hold_s = hold_s
        self._grace_s = grace_s
        self._in_grace = False
        self.at: float | None = None

    def restart(self, received_at: float) -> None:
        """Count from the time at which a heartbeat arrived."""
        self._in_grace = False
        self.at = received_at + self._hold_s - self._grace_s

    def expire(self, now: float) -> bool:
        """Whether the timer expires now; it is stopped then."""
        if self.at is None or now < self.at:
            return False
        expired, self._in_grace = self._in_grace, True
        self.at = None if expired else now + self._grace_s
        return expired

    def stop(self) -> None:
        """Stop the timer until the next `restart`."""
        self.at = None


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
