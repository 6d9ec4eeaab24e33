"""Limits what the HTTP clients of all listeners can make this node do: pages that follow it, and queries to peers."""

import asyncio
import contextlib
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Hashable
from typing import Any, TypeVar
from weakref import WeakValueDictionary

from weave_py.http.messages import Source

# Root and all other clients each start one query in this time. Together they stay below a peer's allowance.
QUERY_INTERVAL_S = 0.25
# A query to a large mesh is followed by a longer pause, since its answers take time to decode.
_INTERVAL_S_PER_NODE = 0.01
_SAME_ANSWER_S = 1.0
T = TypeVar("T")


class Readers:
    """The clients of the view. `pages`: the number of pages that follow the mesh, by source."""

    def __init__(self) -> None:
        self.pages: Counter[Source] = Counter()
        self._recent: dict[Hashable, asyncio.Future[Any]] = {}
        self._running: WeakValueDictionary[Source, asyncio.Lock] = WeakValueDictionary()
        # Both by whether the client is root.
        self._queues = {False: asyncio.Lock(), True: asyncio.Lock()}
        self._next_start = {False: 0.0, True: 0.0}

    def remove_page(self, source: Source) -> None:
        self.pages -= Counter([source])

    @contextlib.asynccontextmanager
    async def take_turn(self, source: Source, nodes: int = 1) -> AsyncIterator[None]:
        """Wait until a source may query so many nodes. Sources other than root have one query at a time."""
        loop, root = asyncio.get_running_loop(), source.is_root
        async with contextlib.nullcontext() if root else self._running.setdefault(source, asyncio.Lock()):
            async with self._queues[root]:
                await asyncio.sleep(self._next_start[root] - loop.time())
                self._next_start[root] = loop.time() + max(QUERY_INTERVAL_S, nodes * _INTERVAL_S_PER_NODE)
            yield

    async def query(self, source: Source, key: Hashable, nodes: int, start: Callable[[], Awaitable[T]]) -> T:
        """The result of `start`, which queries so many nodes. Requests with the same key share it for a second."""
        shared: asyncio.Future[T] | None = self._recent.get(key)
        if shared is not None:
            return await asyncio.shield(shared)
        async with self.take_turn(source, nodes):
            if key not in self._recent:
                self._recent[key] = asyncio.ensure_future(start())
                asyncio.get_running_loop().call_later(_SAME_ANSWER_S, self._recent.pop, key)
            shared = self._recent[key]
            return await asyncio.shield(shared)
