"""Timers for the whole project: backoff, waits that grow with the mesh, coalesced and paced calls, a link's timers.

The module is sans-IO and reads no clock. `mesh/tcp.py` passes in the event loop's time; tests pass in a virtual clock
and run three hours of timers in a second. All times are in seconds.
"""

from collections.abc import Callable
from math import inf
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from random import Random


class Timer(Protocol):
    """A scheduled call."""

    def cancel(self) -> None:
        """Cancel the call; no effect if it was made already."""


class Scheduler(Protocol):
    """A monotonic clock and delayed calls on it, all on one thread."""

    def now(self) -> float: ...

    def call_later(self, delay: float, call: Callable[[], None]) -> Timer: ...


class Loop(Protocol):
    """The part of `asyncio.AbstractEventLoop` that `Pacer` and `LinkTimer` use."""

    def time(self) -> float: ...

    def call_soon(self, callback: Callable[[], None]) -> Timer: ...

    def call_at(self, when: float, callback: Callable[[], None]) -> Timer: ...


class Backoff(NamedTuple):
    """Exponential backoff."""

    initial: float
    maximum: float
    factor: float = 2.0
    jitter: tuple[float, float] = (1.0, 1.0)  # bounds a random factor, which keeps clients from retrying in step

    def delay(self, failures: int, rng: Random | None = None) -> float:
        """The wait after this many consecutive failures (1 or more). Without `rng` it has no jitter."""
        # The exponent is capped so that the power cannot overflow.
        delay = min(self.initial * self.factor ** min(failures - 1, 100), self.maximum)
        return delay if rng is None else delay * rng.uniform(*self.jitter)


class ScaledWait(NamedTuple):
    """A wait that grows with the size of the mesh."""

    base: float
    per_peer: float
    maximum: float = inf

    def for_peers(self, peers: int) -> float:
        return min(self.base + peers * self.per_peer, self.maximum)


def interval_scale(peers: int) -> int:
    """The factor for the intervals of messages and checks that only confirm that nothing changed."""
    return min(max(peers // 25, 1), 10)


def tick_interval(peers: int) -> float:
    """The interval of periodic work that visits every peer. Its ticks coincide with heartbeats."""
    return 5.0 if peers < 30 else 10.0 if peers < 80 else 30.0


def until_aligned_tick(interval: float, now: float) -> float:
    """The wait until the next multiple of `interval`, on a clock that shows `now`.

    Timers that need no exact time use it. Aligned to the time of day, they fire together in all routers, so an idle
    host seldom wakes up and many heartbeats arrive at once.
    """
    wait = interval - now % interval
    # A timer may fire slightly early, and must not fire twice for one tick.
    return wait if wait > interval / 10 else wait + interval


class CoalescedCall:
    """Merges many requests for a call into one call, made `delay` after the first request.

    `prompt` is a shorter delay for the first few calls after a quiet second: a single change and its consequences.
    """

    __slots__ = ("_call", "_called_at", "_calls", "_prompt", "_scheduler", "_timer", "delay")
    _QUIET_S = 1.0
    _PROMPT_CALLS = 4

    def __init__(
        self, scheduler: Scheduler, delay: float, call: Callable[[], None], *, prompt: float | None = None
    ) -> None:
        self._scheduler = scheduler
        self.delay = delay
        self._prompt = delay if prompt is None else prompt
        self._call = call
        self._timer: Timer | None = None
        self._called_at = -inf
        self._calls = 0

    @property
    def pending(self) -> bool:
        return self._timer is not None

    def request(self, delay: float | None = None) -> None:
        """Request the call; further requests before it is made have no effect."""
        if self._timer is None:
            if self._scheduler.now() - self._called_at >= self._QUIET_S:
                self._calls = 0
            default = min(self._prompt, self.delay) if self._calls < self._PROMPT_CALLS else self.delay
            self._timer = self._scheduler.call_later(default if delay is None else delay, self._on_timer)

    def run_now(self) -> None:
        """Make the call now if it was requested."""
        if self._timer is not None:
            self._timer.cancel()
            self._on_timer()

    def cancel(self) -> None:
        if self._timer is not None:
            self._timer.cancel()
            self._timer = None

    def _on_timer(self) -> None:
        self._timer = None
        self._called_at = self._scheduler.now()
        self._calls += 1
        self._call()


class Pacer:
    """Paces expensive calls, such as writes of whole tables, so that they use at most a thirtieth of a CPU.

    `cpu_time` returns the thread's CPU time, so time spent waiting for the kernel does not count. `peers` returns the
    size of the mesh: in a large one, changes come in long bursts, so even cheap calls earn a pause.
    """

    _PAUSE_FACTOR = 29
    _PAUSE_S_PER_PEER = 0.005
    # Routes or addresses may depend on the call, so no pause is longer than this.
    _MAX_PAUSE_S = 1.0
    # This much idle time counts as pause, so that the few cheap calls after a single change do not wait.
    _CREDIT_S = 0.5

    def __init__(self, loop: Loop, cpu_time: Callable[[], float], peers: Callable[[], int] = int) -> None:
        self._loop = loop
        self._cpu_time = cpu_time
        self._peers = peers
        self._paused_until = 0.0

    def __call__(self, callback: Callable[[], None]) -> None:
        """Schedule a call for the end of the current pause."""
        if self._paused_until <= self._loop.time():
            self._loop.call_soon(lambda: self._run_metered(callback))
        else:
            self._loop.call_at(self._paused_until, lambda: self._run_metered(callback))

    def _run_metered(self, callback: Callable[[], None]) -> None:
        started = self._cpu_time()
        callback()
        pause = max(self._PAUSE_FACTOR * (self._cpu_time() - started), self._peers() * self._PAUSE_S_PER_PEER)
        now = self._loop.time()
        self._paused_until = min(max(self._paused_until, now - self._CREDIT_S) + pause, now + self._MAX_PAUSE_S)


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


class TimedLink(Protocol):
    """A link's sans-IO state machine, with timers on the event loop's clock."""

    def next_timer(self) -> float | None: ...

    def tick(self, now: float) -> None: ...


class LinkTimer:
    """Ticks a link when its next timer is due, then calls `after_tick`, which must call `arm` again.

    An owner that calls `arm` at least every `horizon_s` saves the timers beyond that horizon, which seldom fire.
    """

    def __init__(
        self, loop: Loop, link: TimedLink, after_tick: Callable[[], None] | None = None, horizon_s: float = inf
    ) -> None:
        self._horizon_s = horizon_s
        self._loop = loop
        self._link = link
        self._after_tick = after_tick or self.arm
        self._timer: Timer | None = None
        self._at: float | None = None
        self._stopped = self._paused = False

    def arm(self) -> None:
        """Set the timer to the link's next deadline."""
        at = None if self._stopped or self._paused else self._link.next_timer()
        if at is not None and at > self._loop.time() + self._horizon_s:
            at = None
        if at == self._at:
            return
        if self._timer is not None:
            self._timer.cancel()
        self._at = at
        self._timer = None if at is None else self._loop.call_at(at, self._on_timer)

    def set_paused(self, paused: bool) -> None:
        """Tick no more; or tick again, at once if a deadline has passed."""
        self._paused = paused
        self.arm()

    def stop(self) -> None:
        """Stop the timer permanently."""
        self._stopped = True
        self.arm()

    def _on_timer(self) -> None:
        self._timer = self._at = None
        # Event loops may fire slightly early, but the link must see its deadline as reached.
        self._link.tick(max(self._loop.time(), self._link.next_timer() or 0.0))
        self._after_tick()
