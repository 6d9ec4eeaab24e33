"""The intervals of the consistency check in `agreement`."""

from typing import NamedTuple

from mesh.base.timers import Backoff, ScaledWait


class Timing(NamedTuple):
    """All times are in seconds."""

    # Between two records of a router whose state changes, and of an idle one, whose records only carry its clock. Each
    # is the larger of a minimum and a time per peer, so a router receives at most ten a second, or one in four seconds.
    busy: float = 5.0
    busy_per_peer: float = 1 / 10
    idle: float = 120.0
    idle_per_peer: float = 4.0
    # State that has not changed for so long counts as stable.
    stable: ScaledWait = ScaledWait(4.0, 1 / 20)
    # A younger difference may be a change that is still propagating.
    convergence: float = 20.0
    # Neighbours gossip their full state every 30 s. A message after a shorter gap has only changes, and is not
    # compared.
    gossip_gap: float = 25.0
    # Between two queries to one peer. The first waits until our own state has been unchanged for `initial`.
    query: Backoff = Backoff(2.0, 120.0)
    # After a change or a new difference, state is compared at short intervals for this long.
    alert: float = 30.0
    # A record that appears older than this was delayed in transit, or comes from a clock that is behind.
    max_transit: float = 1.0


TIMING = Timing()
