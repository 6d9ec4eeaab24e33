"""The intervals and timeouts of the mesh monitor."""

from typing import NamedTuple

from mesh.base.timers import ScaledWait


class Timing(NamedTuple):
    """The monitor's intervals, in seconds. Waits grow with the mesh so that the message rate at each node does not."""

    # The time between two updates that change only statistics.
    statistics: ScaledWait = ScaledWait(5.0, 1.0)
    # The time between two echoes to a neighbour, and between two updates that change only round-trip times, which
    # always vary.
    echo: ScaledWait = ScaledWait(5.0, 4.0)
    # The time for a peer or weave-npc to answer a query.
    query_timeout: float = 5.0
    # The time between two queries that HTTP clients of one class start. Root and all others together stay below a
    # peer's rate limit. A query to many nodes earns a longer pause, since its replies take time to decode.
    query_interval: float = 0.25
    query_interval_per_node: float = 0.01
    # Events are collected for this long, and then stored in one transaction.
    journal_flush: float = 5.0
    # `weave ping`: between two probes, for the last replies, and for how long the target reflects probes.
    probe_gap: float = 0.05
    probe_timeout: float = 1.0
    reflect: float = 4.0


TIMING = Timing()
