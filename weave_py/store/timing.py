"""The intervals and timeouts of the store, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # Events are written only after this time without another commit, and are deleted at the retention age.
    idle_before_events: float = 1.0
    event_retention: float = 14 * 86400.0


TIMING = Timing()
