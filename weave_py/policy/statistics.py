"""What the controller counts for the status and the metrics."""

from collections import Counter, deque
from dataclasses import dataclass, field
from functools import partial

# The median and the 99th percentile cover this many recent commits.
_MAX_COMMIT_TIMES = 2000


@dataclass(slots=True)
class Statistics:
    """The counters and timings of weave-npc."""

    commits: int = 0
    # Of recent commits, in seconds.
    durations: deque[float] = field(default_factory=partial(deque, maxlen=_MAX_COMMIT_TIMES))
    # From an event to its commit, in seconds.
    latency: deque[float] = field(default_factory=partial(deque, maxlen=_MAX_COMMIT_TIMES))
    failures: Counter[str] = field(default_factory=Counter)
    flows_cut: int = 0
    repairs: int = 0
    handler_errors: int = 0

    def count_failure(self, error: Exception) -> None:
        self.failures[str(getattr(error, "errno", 0) or "other")] += 1
