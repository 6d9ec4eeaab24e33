"""The intervals and timeouts of sleeve, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # The interval of heartbeat rounds, and the time within which the next round comes even if its timer is late.
    heartbeat: float = 10.0
    round_deadline: float = 15.0
    # A link is put on hold after this time without a heartbeat. The grace period is its last part (`HoldTimer`).
    hold_time: float = 60.0
    hold_grace: float = 5.0
    fragment_test_interval: float = 300.0


TIMING = Timing()
