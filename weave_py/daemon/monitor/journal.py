"""This node's events, stored in the state file when it is idle, and queries for the events of all nodes."""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Iterable, Mapping, Sequence
from itertools import islice
from typing import TYPE_CHECKING, Any

from mesh.base.names import PeerName, format_peer_name
from weave_py.monitor import wire
from weave_py.store.events import Events, Row
from weave_py.store.store import StoreError

if TYPE_CHECKING:
    from weave_py.daemon.monitor.service import View

_WRITE_S = 5.0
# The number of events that can wait to be written. If there are more, the oldest are lost.
_MAX_WAITING = 1000
# The greatest number of events in one answer of a node.
MOST_ROWS = 2000
_AT_ONCE = 32
_MAX_AGE_S = 400 * 86400.0


class Journal:
    """This node's events. Without a table nothing is stored (`--no-events`)."""

    def __init__(self, table: Events | None, log: logging.Logger) -> None:
        self._table = table
        self._log = log
        self._waiting: deque[Row] = deque(maxlen=_MAX_WAITING)
        # Set while there are any.
        self._news = asyncio.Event()
        # Queries use one thread at most, since others must be left for storing addresses.
        self._reading = asyncio.Lock()

    def note(self, rows: Iterable[Row]) -> None:
        """Record events."""
        if self._table is not None:
            self._waiting.extend(rows)
            if self._waiting:
                self._news.set()

    async def follow(self) -> None:
        """Write waiting events, until cancelled."""
        said = ""
        while self._table is not None:
            await self._news.wait()
            await asyncio.sleep(_WRITE_S)
            batch = list(self._waiting)
            try:
                written = await asyncio.to_thread(self._table.add, batch, time.time())
                said = ""
            except (StoreError, OSError) as error:
                if str(error) != said:
                    self._log.warning("events are not stored: %s", error)
                said, written = str(error), False
            if written:
                for row in batch:
                    # The full queue may have dropped some events meanwhile.
                    if self._waiting and self._waiting[0] is row:
                        self._waiting.popleft()
            if not self._waiting:
                self._news.clear()

    async def since(self, at: float, most: int = MOST_ROWS) -> list[Row]:
        """The newest events after a time, the oldest first."""
        kept: list[Row] = []
        waiting = list(self._waiting)
        if self._table is not None:
            with contextlib.suppress(StoreError):
                async with self._reading:
                    kept = await asyncio.to_thread(self._table.read, at, most)
        known = set(kept)
        return [*kept, *(row for row in waiting if row.at >= at and row not in known)][-most:]

    async def answer(self, arguments: Mapping[str, Any]) -> list[Row]:
        """Answer a peer's query: events of the last `seconds`, at most `most`."""
        seconds, most = float(arguments["seconds"]), int(arguments["most"])
        return await self.since(time.time() - min(max(0.0, seconds), _MAX_AGE_S), min(max(1, most), MOST_ROWS))


async def everywhere(
    view: "View", what: str, arguments: Mapping[str, Any], nodes: Sequence[PeerName]
) -> tuple[list[tuple[PeerName, Any, float]], list[str]]:
    """Ask nodes a question.

    Returns each answer with the seconds by which that node's clock is ahead, and the nodes that did not answer.
    """
    gate = asyncio.Semaphore(_AT_ONCE)
    found: list[tuple[PeerName, Any, float]] = []
    silent: list[str] = []

    async def ask(name: PeerName) -> None:
        async with gate:
            try:
                if name == view.ourself:
                    answer, ahead = await view.handlers[what](arguments), 0.0
                else:
                    answer, ahead = await view.ask(name, what, arguments)
                found.append((name, answer, ahead))
            except TimeoutError:
                silent.append(format_peer_name(name))

    await asyncio.gather(*map(ask, nodes))
    return found, sorted(silent)


def merge_events(
    view: "View", answers: Iterable[tuple[PeerName, Any, float]], silent: Iterable[str]
) -> tuple[list[dict[str, Any]], list[str]]:
    """The events in the result of `everywhere`, by this node's clock, and the nodes without a valid answer."""
    found: list[dict[str, Any]] = []
    invalid = []
    for name, rows, ahead in answers:
        try:
            found += [_event(view, name, row, ahead) for row in islice(rows, MOST_ROWS)]
        except (ValueError, TypeError):
            invalid.append(format_peer_name(name))
    found.sort(key=lambda event: event["At"])
    return found, [*silent, *invalid]


def _event(view: "View", name: PeerName, row: Sequence[Any], ahead: float) -> dict[str, Any]:
    at, *texts = row
    kind, peer, text, before, after = map(wire.read_text, texts)
    return {
        "At": wire.read_seconds(at) - ahead,
        "Node": format_peer_name(name),
        "NickName": view.nickname(format_peer_name(name)),
        "Kind": kind,
        "Peer": peer,
        "PeerNickName": view.nickname(peer),
        "Text": text,
        "Before": before,
        "After": after,
    }
