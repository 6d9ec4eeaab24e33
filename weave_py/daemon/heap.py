"""Returns free memory to the kernel.

The C library keeps the holes that large messages and replaced tables leave in its heap, so a router would stay as large
as it was at its busiest moment. Source: malloc_trim(3).
"""

import asyncio
import ctypes
import time

from mesh.base.scheduler import until_beat

# A router that has used less processor time than this since the last trim has freed nothing worth returning.
_BUSY_S = 0.05
# Seconds between two trims, and after a minute with so much processor time: each gossip of a large table leaves holes.
_INTERVAL_S, _BUSY_INTERVAL_S, _BUSY_MINUTE_S = 60, 5, 0.2


class Heap:
    """The heap of this process."""

    def __init__(self) -> None:
        # Only glibc has it; musl returns free pages by itself.
        self._trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._used_s = 0.0

    async def follow(self) -> None:
        """Trim at intervals, until cancelled."""
        interval = _INTERVAL_S
        while True:
            before = time.process_time()
            for _ in range(_INTERVAL_S // interval):
                await asyncio.sleep(until_beat(interval, time.time()))
                self.trim()
            interval = _BUSY_INTERVAL_S if time.process_time() - before >= _BUSY_MINUTE_S else _INTERVAL_S

    def trim(self) -> None:
        """Return its free pages, unless the process was idle."""
        if self._trim is not None and time.process_time() - self._used_s >= _BUSY_S:
            self._trim(ctypes.c_size_t(0))
            self._used_s = time.process_time()
