"""The deviations that are no violation: what older routers get wrong. No I/O.

Each function returns the reason, which the output shows, or an empty text.
"""

from collections.abc import Collection

from lab.chaos.delivery import Delivery, Traffic
from lab.chaos.plan import Release, Variant


def excuse_duplicate(
    variant: Variant, duplicate: Delivery, settled: float, fast: Collection[int] = (), *, protected: bool = False
) -> str:
    """`settled`: the time from which all routers had the right topology; `fast`: the hosts that used fastdp.

    `protected`: the kernel alone carried the frame, to a MAC address that it knew.
    """
    if protected or duplicate.probe.sent >= settled:
        return ""
    if variant.release(duplicate.receiver.host) is not Release.CURRENT:
        return "an older router has no reverse path check, and delivers copies while the topology changes"
    if duplicate.probe.traffic is Traffic.FLOODS or set(variant.releases) == {Release.CURRENT}:
        return ""
    # Without a loop, each other host passes on at most one copy.
    if {duplicate.probe.sender.host, duplicate.receiver.host} <= set(fast) and duplicate.copies < len(variant.hosts):
        return "older routers do not mark flooded unicast, so it may arrive twice while the topology changes"
    return ""


def excuse_stale_name(variant: Variant, host: int) -> str:
    """For the name of a container that has ended on this host without a detach."""
    if variant.release(host) is not Release.CURRENT:
        return "an older router may keep the name of an ended container, so the name is removed by hand"
    return ""
