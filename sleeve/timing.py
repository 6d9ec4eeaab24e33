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
    # An overloaded peer answers late, and repeated probes would add to its work. Until the path MTU is verified, a
    # probe therefore waits for a multiple of the time that the first heartbeats took, up to a maximum.
    first_probe_factor: float = 3.0
    first_probe_max_wait: float = 3.0
    # Oversize frames wait this long for a check of a reduced path MTU. For the hold-off they get no further check.
    oversize_wait: float = 1.0
    oversize_holdoff: float = 0.02


TIMING = Timing()
