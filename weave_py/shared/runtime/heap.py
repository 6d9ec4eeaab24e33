"""Returns free memory to the kernel.

The C library keeps the holes that large messages and replaced tables leave in its heap, so a router would stay as large
as it was at its busiest moment. Closed connections leave reference cycles, which Python collects only after half a
million further objects; a small mesh takes many hours to create them. Source: malloc_trim(3).
"""

import asyncio
import ctypes
import gc
import sys
import time

from mesh.base.timers import until_aligned_tick
from weave_py.shared.runtime.component import Component

_HEAP_TRIM_S = 60
_HEAP_TRIM_BUSY_S = 5  # after a busy minute, since each gossip of a large table leaves holes
# CPU seconds. With less since the last trim, nothing worth returning was freed; with more in a minute, it was busy.
_IDLE_CPU_S, _BUSY_CPU_S = 0.05, 0.2
# A full collection takes time in proportion to the heap, so it waits until the heap has grown by this factor.
_GROWTH_PER_COLLECTION = 1.03
# It also waits until the heartbeats of the same aligned tick are handled, or both would add up to one long stall.
_COLLECTION_DELAY_S = 0.7


class Heap(Component):
    """Collects garbage and trims the heap of this process at intervals."""

    name = "heap"

    def __init__(self) -> None:
        # Only glibc has this function; musl returns free pages by itself.
        self._malloc_trim = getattr(ctypes.CDLL(None), "malloc_trim", None)
        self._cpu_at_trim_s = 0.0
        self._live_blocks = sys.getallocatedblocks()

    async def run(self) -> None:
        # Imports and the loading of eBPF programs have left the first holes.
        self.trim()
        interval = _HEAP_TRIM_S
        while True:
            before = time.process_time()
            for _ in range(_HEAP_TRIM_S // interval):
                await asyncio.sleep(until_aligned_tick(interval, time.time()))
                self.trim()
            interval = _HEAP_TRIM_BUSY_S if time.process_time() - before >= _BUSY_CPU_S else _HEAP_TRIM_S
            await self.collect_garbage()

    async def collect_garbage(self) -> None:
        """Free the reference cycles of all generations, if the heap has grown."""
        blocks = sys.getallocatedblocks()
        if blocks > self._live_blocks * _GROWTH_PER_COLLECTION:
            await asyncio.sleep(_COLLECTION_DELAY_S)
            gc.collect()
            self._live_blocks = sys.getallocatedblocks()
        else:
            self._live_blocks = min(self._live_blocks, blocks)

    def trim(self) -> None:
        """Return the free pages to the kernel, unless the process was idle."""
        if self._malloc_trim is not None and time.process_time() - self._cpu_at_trim_s >= _IDLE_CPU_S:
            self._malloc_trim(ctypes.c_size_t(0))
            self._cpu_at_trim_s = time.process_time()
