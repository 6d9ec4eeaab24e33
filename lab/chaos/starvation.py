"""Measures how long the routers wait for a CPU, and tells a missed time limit from an overloaded machine.

Time limits are fixed. A check that misses one by no more than the routers have waited meanwhile proves nothing, so its
step counts as not run. Source: the kernel's Documentation/scheduler/sched-stats.rst.
"""

import bisect
import contextlib
import threading
import time
from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path

_SAMPLE_S = 0.1


class Starvation:
    """The time in which at least one router was ready to run, but had no CPU. Sans-IO; times are monotonic seconds."""

    def __init__(self, now: float) -> None:
        self._samples = [(now, 0.0)]

    def add_sample(self, now: float, waited: float) -> None:
        """Record the longest wait of a router since the previous sample."""
        previous, total = self._samples[-1]
        self._samples.append((now, total + min(waited, now - previous)))

    def measure(self, since: float, until: float) -> float:
        """Return the seconds of waiting in an interval."""
        first, last = (max(bisect.bisect_left(self._samples, (moment,)) - 1, 0) for moment in (since, until))
        return self._samples[last][1] - self._samples[first][1]


@dataclass(frozen=True, slots=True)
class Limit:
    """A time limit of `seconds` from `start`."""

    starvation: Starvation
    start: float
    seconds: float

    def is_met(self, moment: float) -> bool:
        return moment - self.start <= self.seconds

    def is_violated(self, moment: float) -> bool:
        """Whether the limit is exceeded at this moment by more than the routers have waited."""
        return not self.is_met(moment - self.starvation.measure(self.start, moment))

    def is_decided(self, moment: float) -> bool:
        """Whether to stop waiting: the limit is violated, or the machine is so busy that twice the time has passed."""
        return self.is_violated(moment) or moment - self.start > 2 * self.seconds


class Sampler:
    """A thread that feeds `starvation`. `list_pids` returns the running routers."""

    def __init__(self, list_pids: Callable[[], Iterable[int]]) -> None:
        self.starvation = Starvation(time.monotonic())
        self._list_pids = list_pids
        self._closing = threading.Event()
        self._thread = threading.Thread(target=self._take_samples, name="starvation", daemon=True)
        self._thread.start()

    def close(self) -> None:
        self._closing.set()
        self._thread.join()

    def _take_samples(self) -> None:
        delays: dict[int, float] = {}
        sampled = time.monotonic()
        while not self._closing.wait(_SAMPLE_S):
            before, delays, now = delays, _read_run_delays(self._list_pids()), time.monotonic()
            # Our own delay also shows a pause of the whole virtual machine.
            waits = [now - sampled - _SAMPLE_S, *(delay - before.get(pid, delay) for pid, delay in delays.items())]
            self.starvation.add_sample(now, max(0.0, *waits))
            sampled = now


def _read_run_delays(pids: Iterable[int]) -> dict[int, float]:
    """Return the seconds that the main thread of each process has spent on a run queue."""
    delays = {}
    for pid in pids:
        # The process may have ended. Without CONFIG_SCHED_INFO the file is missing, and no wait is excused.
        with contextlib.suppress(OSError):
            delays[pid] = int(Path(f"/proc/{pid}/schedstat").read_text().split()[1]) / 1e9
    return delays
