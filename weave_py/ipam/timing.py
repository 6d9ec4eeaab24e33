"""The intervals and timeouts of address allocation, in seconds unless a name says otherwise."""

from typing import NamedTuple

from mesh.base.timers import Backoff


class Timing(NamedTuple):
    # A router that has just started learns of the ring before it has a route to the owners, so it resends requests.
    resend: Backoff = Backoff(0.1, 0.8)
    max_resends: int = 4
    # The addresses of a container that ended stay reserved this long, since it may be restarted.
    release_delay_s: float = 30.0
    # To avoid churn, a range is returned to a neighbour only after it was empty for long, and only one in each
    # interval.
    rebalance_empty_s: float = 600.0
    rebalance_interval_s: float = 60.0


TIMING = Timing()
