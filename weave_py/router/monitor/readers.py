"""Limits the work that HTTP clients can cause: the event streams of the web UI, and queries to peers."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from typing import Any
from weakref import WeakValueDictionary

from mesh.base.rate_limit import TokenBucket
from weave_py.router.monitor.timing import TIMING
from weave_py.shared.http.messages import ClientSource

# Identical HTTP requests share the result of a query for this long.
_QUERY_CACHE_S = 1.0


class ReaderLimits:
    """The mesh monitor's HTTP clients on all listeners."""

    def __init__(self) -> None:
        self.streams: Counter[ClientSource] = Counter()  # counts the open event streams by source
        self._recent: dict[Hashable, asyncio.Future[Any]] = {}
        self._running: WeakValueDictionary[ClientSource, asyncio.Lock] = WeakValueDictionary()
        # Root and all other clients have separate queues. The tokens of the rate limits are seconds.
        self._queues = {is_root: (asyncio.Lock(), TokenBucket(0, 1)) for is_root in (False, True)}

    def remove_stream(self, source: ClientSource) -> None:
        self.streams -= Counter([source])

    @contextlib.asynccontextmanager
    async def take_turn(self, source: ClientSource, nodes: int = 1) -> AsyncIterator[None]:
        """Wait until a source may query this many nodes. Sources other than root run one query at a time."""
        loop, (queue, bucket) = asyncio.get_running_loop(), self._queues[source.is_root]
        async with contextlib.nullcontext() if source.is_root else self._running.setdefault(source, asyncio.Lock()):
            async with queue:
                await asyncio.sleep(bucket.delay(loop.time()))
                bucket.charge(loop.time(), max(TIMING.query_interval, nodes * TIMING.query_interval_per_node))
            yield

    async def run_query[T](
        self, source: ClientSource, key: Hashable, nodes: int, start: Callable[[], Awaitable[T]]
    ) -> T:
        """Run `start`, which queries this many nodes. Requests with the same key share its result for a moment."""
        shared: asyncio.Future[T] | None = self._recent.get(key)
        if shared is not None:
            return await asyncio.shield(shared)
        async with self.take_turn(source, nodes):
            if key not in self._recent:
                self._recent[key] = asyncio.ensure_future(start())
                asyncio.get_running_loop().call_later(_QUERY_CACHE_S, self._recent.pop, key)
            shared = self._recent[key]
            return await asyncio.shield(shared)
