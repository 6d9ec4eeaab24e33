"""Returns free memory to the kernel.

The C library keeps the holes that large messages and replaced tables leave in its heap, so a router would stay as large
as it was at its busiest moment. Source: malloc_trim(3).
"""

import ctypes
import time

# A router that has used less processor time than this since the last trim has freed nothing worth returning.
_BUSY_S = 0.05


class Heap:
    """The heap of this process."""

    def __init__(self) -> None:
        # Only glibc has it; musl returns free pages by itself.
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._used_s = 0.0

    def trim(self) -> None:
        """Return its free pages, unless the process was idle."""
        if self._trim is not None and time.process_time() - self._used_s >= _BUSY_S:
            self._trim(ctypes.c_size_t(0))
            self._used_s = time.process_time()
