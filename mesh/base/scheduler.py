"""Previous names of `mesh.base.timers`, until their last user has switched."""

from mesh.base.timers import Scheduler, Timer, tick_interval
from mesh.base.timers import interval_scale as stretch
from mesh.base.timers import until_aligned_tick as until_beat

__all__ = ["Scheduler", "Timer", "counted", "stretch", "tick_interval", "until_beat"]


def counted(peers: int) -> int:
    """The number of peers for waits that grow with the mesh and that routes depend on: these must stay short."""
    return min(peers, 400)
