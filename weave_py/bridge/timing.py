"""The timeouts and polling intervals of this package, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # How long an attach waits until the bridge forwards to a new veth, and how often it checks. On a busy host, the
    # kernel's link watcher needs up to a second to notice the carrier.
    carrier_timeout_s: float = 2.0
    carrier_poll_s: float = 0.002
    # How long iptables waits for the xtables lock, and how long the whole command may take.
    xtables_lock_wait_s: int = 5
    iptables_timeout_s: float = 20.0
    # A router that was killed may release its state before its TAP device. The wait adds to the outage.
    host_lock_timeout_s: float = 1.0
    host_lock_poll_s: float = 0.005


TIMING = Timing()
