"""The intervals of flow recording."""

from typing import NamedTuple


class Timing(NamedTuple):
    """The intervals and timeouts for recording flows, in seconds.

    A `pause_factor` multiplies the CPU time of a task, and so limits its share of a core.
    """

    # The interval between two readings of the kernel's counters, unless a query or the end of a local pod asks for one
    # earlier.
    read_interval: float = 30.0
    # An address is soon reused, so the counters are read after a local pod has ended.
    pod_end_pause: float = 1.0
    pod_end_pause_factor: float = 200.0
    # A pod on another node can send this long before its address is in its status.
    status_delay: float = 5.0
    # The previous owners of an address are remembered for longer than the kernel keeps their flows.
    owner_retention: float = 360.0
    # The count of connections to a probed port is kept this long after the last one.
    probe_retention: float = 86400.0
    save_interval: float = 600.0
    retention: float = 7 * 86400.0
    # Long computations yield to the event loop this often.
    time_slice: float = 0.005
    # The pause between two pages from one node, which keeps below its rate limit on queries.
    page_interval: float = 0.125
    # weave-npc answers `busy` after this time, and keeps a finished page for the repeated query.
    busy_after: float = 2.0
    page_retention: float = 10.0
    # weave-npc must give its router a page within this time, which is less than the router's peer waits.
    page_timeout: float = 4.0


TIMING = Timing()
