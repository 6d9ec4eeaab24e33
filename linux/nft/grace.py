"""Waits until the kernel has finished with packets that it was processing.

A packet is matched by the rules at the time of its arrival, but against the current content of sets. So an element that
old rules may still look up is removed only after this wait. Source: membarrier(2); linux/kernel/sched/membarrier.c (the
global command returns when every processor has left its RCU sections, in which packets are processed).
"""

import ctypes
import os
import time

_NUMBERS = {"x86_64": 324, "aarch64": 283}
_GLOBAL = 1
# The time to wait if the kernel has no membarrier: much more than a packet takes.
_UNKNOWN_GRACE_S = 0.05
_libc = ctypes.CDLL(None)


def wait_for_packets() -> None:
    """Return when all packets have passed that the kernel is processing now. Blocks for about 10 ms."""
    number = _NUMBERS.get(os.uname().machine)
    if number is None or _libc.syscall(number, _GLOBAL, 0, 0) != 0:
        time.sleep(_UNKNOWN_GRACE_S)
