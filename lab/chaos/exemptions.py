"""Deviations that do not count as violations, because an older router or the fault itself causes them. Sans-IO.

Each function returns the reason for the exemption, which is printed, or "" if none applies.
"""

from collections.abc import Collection, Mapping

from lab.chaos.delivery import Delivery, Traffic
from lab.chaos.plan import Fault, Kind, Release, Variant

# The time in which a running router attaches the deleted programs of its VXLAN device again.
_REPAIR_S = 0.15


def excuse_duplicate(
    variant: Variant, duplicate: Delivery, settled: float, fast: Collection[int] = (), *, protected: bool = False
) -> str:
    """Excuse a duplicate frame. `settled` is when the topology converged, and `fast` lists the hosts that used fastdp.

    `protected` means that the kernel alone forwarded the frame, to a MAC address that was in its FDB.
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


def excuse_unchecked_copy(variant: Variant, duplicate: Delivery, healings: Mapping[Fault, tuple[float, float]]) -> str:
    """Excuse copies at a host whose RPF check was deleted during a second fault, which may have changed the routes.

    `healings` has the start and end of each fault's healing, which for this kind deletes the qdisc.
    """
    host = duplicate.receiver.host
    removal = healings.get(Fault(Kind.REMOVE_QDISC, host))
    if removal is None or len(healings) == 1 or duplicate.copies >= len(variant.hosts):
        return ""
    running = max(end for fault, (_, end) in healings.items() if fault.host == host)
    if any(removal[0] <= arrival <= running + _REPAIR_S for arrival in duplicate.probe.arrivals[duplicate.receiver]):
        return "the fault deleted the program with the RPF check, so redundant copies arrived until the repair"
    return ""


def excuse_stale_name(variant: Variant, host: int) -> str:
    """Excuse the stale DNS name of a container that ended on this host without a detach."""
    if variant.release(host) is not Release.CURRENT:
        return "an older router may keep the name of an ended container, so the name is removed by hand"
    return ""
