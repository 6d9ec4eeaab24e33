"""Per-container locks, which serialize the CNI calls for each container."""

import asyncio
import contextlib
from collections.abc import AsyncIterator


class ContainerLocks:
    """A FIFO lock for each container. Locks are reference-counted, so unused ones take no memory."""

    def __init__(self) -> None:
        self._locks: dict[str, tuple[asyncio.Lock, int]] = {}

    def is_held(self, container: str) -> bool:
        """Whether a call for the container is in progress."""
        return container in self._locks

    @contextlib.asynccontextmanager
    async def hold(self, container: str) -> AsyncIterator[None]:
        """Hold the container's lock within the `with` block."""
        lock, count = self._locks.get(container, (asyncio.Lock(), 0))
        self._locks[container] = (lock, count + 1)
        try:
            async with lock:
                yield
        finally:
            _, count = self._locks.pop(container)
            if count > 1:
                self._locks[container] = (lock, count - 1)
