"""The intervals and timeouts of the doctor."""

from typing import NamedTuple


class Timing(NamedTuple):
    """All times are in seconds."""

    # Between two rounds, each of which takes some hundredths of a second, or more in a large mesh.
    interval: float = 60.0
    # A converging mesh needs the CPU, so a round waits until the topology has been stable this long, up to a limit.
    stable: float = 10.0
    max_wait_per_peer: float = 1.0
    # For the probe of kernel features, for a command of `--fix`, and for weave-npc's answer.
    probe_timeout: float = 20.0
    fix_timeout: float = 60.0


TIMING = Timing()
