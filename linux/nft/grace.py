"""Waits for an RCU grace period, after which the kernel has finished with the packets that it was processing.

A packet is evaluated with the rules that were current when it arrived, but against the latest contents of sets. So an
element that old rules may still look up is deleted only after this wait. Source: membarrier(2), whose global command
returns once every CPU has left its RCU read-side sections (kernel/sched/membarrier.c); packets are processed in those.
"""

import ctypes
import os
import time

# This time stands in for an RCU grace period on kernels without membarrier(2): far longer than a packet takes.
_FALLBACK_GRACE_PERIOD_S = 0.05
_SYS_MEMBARRIER = {"x86_64": 324, "aarch64": 283}
_MEMBARRIER_CMD_GLOBAL = 1
_libc = ctypes.CDLL(None)


def wait_for_grace_period() -> None:
    """Block until the kernel has finished with the packets that it is processing now, which takes about 10 ms."""
    number = _SYS_MEMBARRIER.get(os.uname().machine)
    if number is None or _libc.syscall(number, _MEMBARRIER_CMD_GLOBAL, 0, 0) != 0:
        time.sleep(_FALLBACK_GRACE_PERIOD_S)
