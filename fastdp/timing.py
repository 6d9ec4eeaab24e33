"""The intervals and timeouts of fastdp, in seconds."""

from typing import NamedTuple


class Timing(NamedTuple):
    # The heartbeat interval and the hold time between weave_py routers, and those that Weave Net 2.8 expects.
    heartbeat: float = 2.0
    hold_time: float = 12.0
    # The interval of kernel probes, and how long a retained peer may leave them unanswered. Kernels without
    # eBPF never answer, so they are served for this grace period only.
    probe_interval: float = 1.0
    grace: float = 30.0
    # How often learned MAC addresses are read from the kernel, and the eBPF data path's devices are checked.
    kernel_poll: float = 0.25
    # Direct routing: the interval of rounds on a link in use, and how long a round lets the kernel send directly. The
    # lifetime bounds the loss when a filter appears.
    direct_round: float = 1.0
    direct_lifetime: float = 2.5
    # Direct packets are accepted this long after their link has ended, since the peer's path may not have expired.
    direct_linger: float = 5.0


TIMING = Timing()
