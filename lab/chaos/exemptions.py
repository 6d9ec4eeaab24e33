"""What older routers get wrong by themselves, and is therefore no violation of the router under test. No I/O.

Each function returns the reason, which the output shows, or an empty text. None applies without older routers.
"""

from lab.chaos.delivery import Delivery
from lab.chaos.plan import Release, Variant


def excuse_duplicate(variant: Variant, duplicate: Delivery, settled: float) -> str:
    """`settled`: the time from which all routers had the right topology."""
    if variant.release(duplicate.receiver.host) is not Release.CURRENT and duplicate.probe.sent < settled:
        return "an older router has no reverse path check, and delivers copies while the topology changes"
    return ""
