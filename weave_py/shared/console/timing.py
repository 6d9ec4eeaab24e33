"""The timeouts and intervals of the command line."""

from typing import NamedTuple


class Timing(NamedTuple):
    """The timeouts of commands, in seconds."""

    # The wait for a response of the router or of weave-npc, which may be busy.
    request_timeout: float = 30.0
    # The limit for finding out whether a router runs; the command continues without one.
    probe_timeout: float = 2.0
    # The wait for a report that the command can do without.
    report_timeout: float = 5.0
    # The limit for slow operations: `weave ping` tests every data path, and systemctl waits for the unit to stop.
    operation_timeout: float = 60.0
    start_timeout: float = 30.0
    # The wait for the first connection after a launch. Scripts also launch routers whose peers start later.
    join_timeout: float = 2.0
    # The interval of polls while waiting for the router, or its DNS server, to come up.
    start_poll_interval: float = 0.1
    # After this time, a command that waits for an address prints why.
    wait_notice_interval: float = 3.0
    watch_interval: float = 1.0
    events_poll_interval: float = 2.0


TIMING = Timing()
