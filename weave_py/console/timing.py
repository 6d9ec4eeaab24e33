"""The timeouts and intervals of the command line."""

from typing import NamedTuple


class Timing(NamedTuple):
    """All times are in seconds."""

    # For a response of the router or of weave-npc, which may be busy.
    request_timeout: float = 30.0
    # For finding out whether a router runs; the command continues without one.
    probe_timeout: float = 2.0
    # For a report that the command can do without.
    report_timeout: float = 5.0
    # For each response in a bundle. A router that hangs must not delay the other members for long.
    bundle_timeout: float = 10.0
    # For slow operations: `weave ping` tests every data path, and systemctl waits for the unit to stop.
    operation_timeout: float = 60.0
    start_timeout: float = 30.0
    stop_timeout: float = 15.0
    # While waiting for the router, or its DNS server, to come up.
    start_poll_interval: float = 0.1
    # Short, because containers on other hosts are unreachable until the next router has started.
    stop_poll_interval: float = 0.01
    # `weave reset` lets the peers receive our address ranges before it stops the router.
    range_handover_delay: float = 0.5
    # After this time, a command that waits for an address prints why.
    wait_notice_interval: float = 3.0
    watch_interval: float = 1.0
    events_poll_interval: float = 2.0
    # Polls of `weave events -f` overlap, to catch events that a node stored late.
    events_overlap: float = 10.0
    # Equal events this close in time are one event, because clock offsets are measured anew for each poll.
    events_clock_tolerance: float = 0.5
    # For all attempts of a DNS query; also for the DNS server's address, which follows the first container's.
    dns_timeout: float = 5.0
    # For the CNI plugin, which itself waits for a starting router and for an address.
    cni_timeout: float = 120.0


TIMING = Timing()
