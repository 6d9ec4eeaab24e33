"""The Services that wait to be examined. Like client-go's work queue, it gives each to one worker at a time."""

import asyncio
from collections import OrderedDict

from weave_py.kubernetes.clusters.services.model import ServiceKey


class WorkQueue:
    """The Services that await a worker.

    Urgent ones come first, so that a change of endpoints does not wait for a thousand new imports.
    """

    def __init__(self) -> None:
        self._urgent: OrderedDict[ServiceKey, None] = OrderedDict()
        self._others: OrderedDict[ServiceKey, None] = OrderedDict()
        self._has_work = asyncio.Event()
        # For each Service that a worker has, an event that `add` sets; and the urgency of those that were added again.
        self._active: dict[ServiceKey, asyncio.Event] = {}
        self._added_again: dict[ServiceKey, bool] = {}

    def __len__(self) -> int:
        return len(self._urgent) + len(self._others) + len(self._active)

    def add(self, key: ServiceKey, *, urgent: bool = False) -> None:
        if key in self._active:
            self._added_again[key] = urgent or self._added_again.get(key, False)
            self._active[key].set()
            return
        if urgent:
            self._others.pop(key, None)
            self._urgent[key] = None
        elif key not in self._urgent:
            self._others[key] = None
        self._has_work.set()

    async def take(self) -> ServiceKey:
        """Wait for a Service, for which the caller must call `finish`."""
        # Most Services need no request, and thousands of them must not block the event loop.
        await asyncio.sleep(0)
        while not (waiting := self._urgent or self._others):
            self._has_work.clear()
            await self._has_work.wait()
        key, _ = waiting.popitem(last=False)
        self._active[key] = asyncio.Event()
        return key

    async def wait_until_added(self, key: ServiceKey) -> None:
        """Wait for the next `add` of a Service that the caller has taken."""
        self._active[key].clear()
        await self._active[key].wait()

    def finish(self, key: ServiceKey) -> None:
        del self._active[key]
        if key in self._added_again:
            self.add(key, urgent=self._added_again.pop(key))
