"""The intervals and timeouts of the doctor."""

from typing import NamedTuple


class Timing(NamedTuple):
    """All times are in seconds."""

    # From the router's start to the first round of checks.
    first_round: float = 30.0
    # Between two rounds, each of which takes some hundredths of a second, or more in a large mesh.
    interval: float = 60.0
    # Between two rounds while a finding waits to be confirmed or resolved.
    recheck: float = 15.0
    # A converging mesh needs the CPU, so a round waits until the topology has been stable this long, up to a limit.
    stable: float = 10.0
    max_wait_per_peer: float = 1.0
    # Repeated repairs of one kernel object within this time indicate interference by another program.
    repair_window: float = 3600.0
    # For the probe of kernel features, for a command of `--fix`, and for weave-npc's answer.
    probe_timeout: float = 20.0
    fix_timeout: float = 60.0
    npc_timeout: float = 2.0


TIMING = Timing()
