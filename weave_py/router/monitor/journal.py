"""The event journal: stores this node's events in the state file, and gathers the events of other nodes."""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Awaitable, Callable, Iterable, Mapping, Sequence
from itertools import islice
from typing import Any

from mesh.base.names import PeerName, format_peer_name
from weave_py.router.monitor import wire
from weave_py.router.monitor.timing import TIMING
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.store.events import EventTable, StoredEvent
from weave_py.shared.store.store import StoreError

# The number of events that can wait to be written. If there are more, the oldest are lost.
_MAX_WAITING = 1000
# The limit on the events in one answer of a node.
_MAX_ROWS = 2000
_MAX_CONCURRENT_QUERIES = 32
_MAX_AGE_S = 400 * 86400.0

# A node, its answer, and the seconds by which its clock is ahead.
NodeAnswer = tuple[PeerName, Any, float]

_NOT_STORED = ProblemType(
    "events-not-stored",
    "state",
    Severity.WARNING,
    "cannot store events: {error}",
    "free some space on the disk of the state file, or repair it",
)


class EventJournal:
    """This node's events. Without a table, nothing is stored (`--no-events`)."""

    def __init__(self, table: EventTable | None, log: logging.Logger) -> None:
        self._table = table
        self._waiting: deque[StoredEvent] = deque(maxlen=_MAX_WAITING)
        # This is set while events wait to be written.
        self._has_waiting = asyncio.Event()
        # Reads use at most one thread, since IPAM needs the others for its commits.
        self._reading = asyncio.Lock()
        self._writing = asyncio.Lock()
        self._problem = Problem(_NOT_STORED, log, threshold=3)
        # This is called with each new event, also if none is stored.
        self.on_event: Callable[[StoredEvent], None] = lambda event: None

    def record(self, rows: Iterable[StoredEvent]) -> None:
        """Queue events for writing."""
        rows = list(rows)
        for row in rows:
            self.on_event(row)
        if self._table is not None:
            self._waiting.extend(rows)
            if self._waiting:
                self._has_waiting.set()

    async def run(self) -> None:
        """Write the queued events in batches, until cancelled."""
        while self._table is not None:
            await self._has_waiting.wait()
            await asyncio.sleep(TIMING.journal_flush)
            # A cancellation does not stop the thread, so the batch must still leave the queue.
            await asyncio.shield(self.write_waiting())

    async def write_waiting(self, *, force: bool = False) -> None:
        """Write the queued events. Without `force`, they stay queued while the state file is busy."""
        async with self._writing:
            if self._table is None or not self._waiting:
                return
            batch = list(self._waiting)
            written = False
            with self._problem.catch_errors(StoreError, OSError):
                written = await asyncio.to_thread(self._table.add, batch, time.time(), force=force)
            if written:
                for row in batch:
                    # The full queue may have dropped some events meanwhile.
                    if self._waiting and self._waiting[0] is row:
                        self._waiting.popleft()
            if not self._waiting:
                self._has_waiting.clear()

    async def read_since(self, at: float, limit: int = _MAX_ROWS) -> list[StoredEvent]:
        """The newest events after the Unix time `at`, the oldest first."""
        stored: list[StoredEvent] = []
        waiting = list(self._waiting)
        if self._table is not None:
            with contextlib.suppress(StoreError):
                async with self._reading:
                    stored = await asyncio.to_thread(self._table.read, at, limit)
        known = set(stored)
        return [*stored, *(row for row in waiting if row.at >= at and row not in known)][-limit:]

    async def answer_query(self, arguments: Mapping[str, Any]) -> list[StoredEvent]:
        """Answer a peer's query: the events of the last `seconds`, and no more than `most`."""
        seconds, limit = float(arguments["seconds"]), int(arguments["most"])
        return await self.read_since(time.time() - min(max(0.0, seconds), _MAX_AGE_S), min(max(1, limit), _MAX_ROWS))


async def query_nodes(
    query: Callable[[PeerName], Awaitable[tuple[Any, float]]], nodes: Sequence[PeerName]
) -> tuple[list[NodeAnswer], list[str]]:
    """Send a query to each node. Returns the answers, and the names of the nodes that timed out."""
    slots = asyncio.Semaphore(_MAX_CONCURRENT_QUERIES)
    answers: list[NodeAnswer] = []
    silent: list[str] = []

    async def query_node(name: PeerName) -> None:
        async with slots:
            try:
                answers.append((name, *await query(name)))
            except TimeoutError:
                silent.append(format_peer_name(name))

    await asyncio.gather(*map(query_node, nodes))
    return answers, sorted(silent)


def merge_events(
    nickname: Callable[[str], str], answers: Iterable[NodeAnswer], silent: Iterable[str]
) -> tuple[list[dict[str, Any]], list[str]]:
    """Merge the answers into one timeline on this node's clock. Also returns the nodes without a valid answer."""
    events: list[dict[str, Any]] = []
    invalid = []
    for name, rows, skew in answers:
        try:
            events += [_parse_event(nickname, format_peer_name(name), row, skew) for row in islice(rows, _MAX_ROWS)]
        except ValueError, TypeError:
            invalid.append(format_peer_name(name))
    events.sort(key=lambda event: event["At"])
    return events, [*silent, *invalid]


def _parse_event(nickname: Callable[[str], str], node: str, row: Sequence[Any], skew: float) -> dict[str, Any]:
    at, *texts = row
    kind, peer, text, before, after = map(wire.read_text, texts)
    return {
        "At": wire.read_seconds(at) - skew,
        "Node": node,
        "NickName": nickname(node),
        "Kind": kind,
        "Peer": peer,
        "PeerNickName": nickname(peer),
        "Text": text,
        "Before": before,
        "After": after,
    }
