"""The intervals of the consistency check in `agreement`."""

from typing import NamedTuple

from mesh.base.timers import Backoff, ScaledWait


class Timing(NamedTuple):
    """All times are in seconds."""

    # Between two records of a router whose state changes, and of an idle one, whose records only carry its clock. Each
    # is the larger of a minimum and a time per peer, so a router receives at most ten a second, or one in four seconds.
    busy: float = 5.0
    idle: float = 120.0
    # State that has not changed for so long counts as stable.
    stable: ScaledWait = ScaledWait(4.0, 1 / 20)
    # Between two queries to one peer. The first waits until our own state has been unchanged for `initial`.
    query: Backoff = Backoff(2.0, 120.0)


TIMING = Timing()
