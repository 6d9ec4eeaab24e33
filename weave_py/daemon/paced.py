"""Schedules calls that may take long, such as writes of whole tables."""

import asyncio
import time
from collections.abc import Callable

# The pause after a call: a multiple of its processor time, and its maximum.
_PAUSE_FACTOR = 29
_PAUSE_MAX_S = 1.0
_PAUSE_S_PER_PEER = 0.005
# Up to this much of a quiet time counts as pause, so that the few short calls after one change do not wait.
_CREDIT_S = 0.5


class Paced:
    """Makes calls soon, but waits after long ones, so that they take at most a thirtieth of a processor's time.

    A pause is never longer than a second, since routes or addresses may depend on the call. Only processor time counts,
    not time spent waiting for the kernel. `spent`: the processor time that this thread has used, in seconds.
    `peers`: the size of the mesh; in a large one changes come in long bursts, so even short calls earn a pause.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        spent: Callable[[], float] = time.thread_time,
        peers: Callable[[], int] = int,
    ) -> None:
        self._peers = peers
        self._loop = loop
        self._spent = spent
        self._next = 0.0

    def __call__(self, callback: Callable[[], None]) -> None:
        """Schedule a call."""
        wait = self._next - self._loop.time()
        if wait <= 0:
            self._loop.call_soon(self._run, callback)
        else:
            self._loop.call_later(wait, self._run, callback)

    def _run(self, callback: Callable[[], None]) -> None:
        begun = self._spent()
        callback()
        pause = max(_PAUSE_FACTOR * (self._spent() - begun), self._peers() * _PAUSE_S_PER_PEER)
        now = self._loop.time()
        self._next = min(max(self._next, now - _CREDIT_S) + pause, now + _PAUSE_MAX_S)
