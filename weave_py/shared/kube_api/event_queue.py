"""Aggregates and rate-limits Kubernetes Events, as client-go's correlator does. Sans-IO: time is an argument.

Repetitions of an Event raise the count of one object in the cluster. If an object gets many different messages with one
reason, the further ones share one Event, which shows the latest. The rate limit delays a write but never drops it, so
the last Event of a burst always appears.
"""

from collections import OrderedDict
from dataclasses import dataclass
from typing import NamedTuple

from mesh.base.rate_limit import SourceLimiter, TokenBucket
from mesh.base.text import sanitise_text

# Repetitions of an Event are counted, and written at most once in this time.
EVENT_REPEAT_S = 30.0
COMBINED = "(combined from similar events): "
# The API server's limit for the note of an Event is 1,024 bytes.
_MAX_MESSAGE_BYTES = 1024 - len(COMBINED)
# Beyond this number, the series that was recorded least recently is forgotten, even if it is not written yet.
MAX_SERIES = 1000
# The rate limit for different messages of one object and reason, and the one for all writes of this process.
MESSAGE_BURST, _MESSAGES_PER_S = 10, 1 / 60
WRITE_BURST, _WRITES_PER_S = 25, 0.5


class Subject(NamedTuple):
    """The object that an Event is about."""

    kind: str
    namespace: str  # empty for a Node
    name: str
    uid: str
    api_version: str = "v1"


@dataclass(slots=True)
class Series:
    """The occurrences of one Event."""

    subject: Subject
    reason: str
    message: str
    warning: bool
    first_at: float  # this and `last_at` are Unix times
    last_at: float
    count: int = 0
    name: str = ""  # empty until the Event is created
    written_count: int = 0
    # The monotonic time before which it is not written again.
    held_until: float = 0.0


class EventQueue:
    """The Events of one process. `now` is a monotonic time in seconds."""

    def __init__(self) -> None:
        self._series: OrderedDict[tuple[Subject, str, str], Series] = OrderedDict()
        self._messages = SourceLimiter(MESSAGE_BURST, _MESSAGES_PER_S, MAX_SERIES)
        self._writes = TokenBucket(WRITE_BURST, _WRITES_PER_S)

    def add(self, subject: Subject, reason: str, message: str, *, warning: bool, now: float, unix_time: float) -> None:
        """Count one occurrence."""
        message = sanitise_text(message, _MAX_MESSAGE_BYTES).encode()[:_MAX_MESSAGE_BYTES].decode(errors="ignore")
        key = (subject, reason, message)
        if key not in self._series and not self._messages.take(f"{subject} {reason}", now):
            key, message = (subject, reason, COMBINED), COMBINED + message
        series = self._series.pop(key, None) or Series(subject, reason, message, warning, unix_time, unix_time)
        series.message, series.last_at = message, unix_time
        series.count += 1
        self._series[key] = series
        if len(self._series) > MAX_SERIES:
            self._series.popitem(last=False)

    def find_next(self, now: float) -> tuple[Series, float] | None:
        """The series to write next and the seconds until that is allowed; None if all are written."""
        unwritten = (series for series in self._series.values() if series.count > series.written_count)
        series = min(unwritten, key=lambda series: max(series.held_until, now), default=None)
        return None if series is None else (series, max(series.held_until - now, self._writes.delay(now)))

    def record_written(self, series: Series, count: int, now: float) -> None:
        """Record that `count` occurrences were written, or were refused for good."""
        series.written_count, series.held_until = count, now + EVENT_REPEAT_S
        self._writes.charge(now, 1)
