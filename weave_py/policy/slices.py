"""Divides a long computation, so that it does not block the event loop."""

import asyncio
import time
from collections.abc import AsyncIterator, Iterable


async def iterate_in_slices[T](items: Iterable[T], seconds: float) -> AsyncIterator[T]:
    """Yield items, and let other tasks run at intervals: a starting pod must not wait for this work."""
    slice_started = time.monotonic()
    for item in items:
        yield item
        if time.monotonic() - slice_started > seconds:
            await asyncio.sleep(0)
            slice_started = time.monotonic()
