"""The table of events in the state file, limited in size and age.

The table is not part of the versions in `schema`, and is created with its first row. Its rows have no
checksums, so a damaged event never makes the file count as damaged. Events are written only while the file is idle and
the disk has space, so an important commit waits for at most one write of events, and never lacks space because of them.
"""

import contextlib
import json
import os
import time
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from weave_py.shared.store.file import StateFile, StoreError

# Events are written only after this time without another commit, and are deleted at the retention age.
_IDLE_BEFORE_EVENTS_S = 1.0
EVENT_RETENTION_S = 14 * 86400.0
_TABLE = (
    "CREATE TABLE IF NOT EXISTS events (number INTEGER PRIMARY KEY, at REAL NOT NULL, kind TEXT NOT NULL,"
    " peer TEXT NOT NULL, text TEXT NOT NULL, before TEXT NOT NULL, after TEXT NOT NULL)"
)
MAX_EVENTS = 5000
_MIN_FREE_BYTES = 16 << 20


class StoredEvent(NamedTuple):
    """One event."""

    at: float  # in seconds since the epoch
    kind: str
    peer: str
    text: str
    before: str = ""  # this and `after` are for programs, and may be empty
    after: str = ""


class EventTable:
    """The table in a host's state file. Methods may be called from any thread."""

    def __init__(self, file: StateFile) -> None:
        self._file = file

    def add(self, rows: Sequence[StoredEvent], now: float, *, force: bool = False) -> bool:
        """Store events, and delete the oldest ones. Returns False if the file is busy; then call again.

        With `force`, they are written to a busy file too. Raises StoreError.
        """
        if not force and time.monotonic() - self._file.committed_at < _IDLE_BEFORE_EVENTS_S:
            return False
        free = os.statvfs(os.path.dirname(self._file.path) or ".")
        if free.f_bavail * free.f_frsize < _MIN_FREE_BYTES:
            raise StoreError(f"too little space is left for events beside {self._file.path}")
        with self._file.transaction() as connection:
            connection.execute(_TABLE)
            connection.executemany(
                "INSERT INTO events (at, kind, peer, text, before, after) VALUES (?, ?, ?, ?, ?, ?)", rows
            )
            connection.execute(
                "DELETE FROM events WHERE at < ? OR number <= (SELECT max(number) FROM events) - ?",
                (now - EVENT_RETENTION_S, MAX_EVENTS),
            )
        return True

    def read(self, since: float, most: int) -> list[StoredEvent]:
        """Return the newest events after a time, the oldest first. Raises StoreError."""
        query = (
            "SELECT at, kind, peer, text, before, after FROM events WHERE at >= ? ORDER BY at DESC, number DESC LIMIT ?"
        )
        if not self._file.query_unlocked("SELECT 1 FROM sqlite_master WHERE name = 'events'"):
            return []
        return [StoredEvent(*row) for row in reversed(self._file.query_unlocked(query, since, most))]


def list_linked_peers(query: Callable[[str], Sequence[Sequence[Any]]]) -> list[str]:
    """Return the names of the peers that have had a link, by a query of the state file. A damaged table has none."""
    with contextlib.suppress(StoreError):
        return [str(peer) for (peer,) in query("SELECT DISTINCT peer FROM events WHERE kind = 'link'")]
    return []


class LastLinks(NamedTuple):
    """The links of the last run that had any."""

    exist: bool
    encrypted_at: float | None = None  # the time of the last event of an encrypted one


def read_last_links(query: Callable[[str], Sequence[Sequence[Any]]]) -> LastLinks:
    """Read the last links by a query of the state file. A table that is missing or damaged has none."""
    exist = False
    with contextlib.suppress(StoreError):
        for at, kind, before, after in query("SELECT at, kind, before, after FROM events ORDER BY number DESC"):
            if kind == "start" and exist:
                break
            if kind in ("link", "path", "mtu"):
                with contextlib.suppress(ValueError, TypeError):
                    _state, _path, _reason, _mtu, cipher, *_ = json.loads(after or before)
                    exist = True
                    if cipher:
                        return LastLinks(exist, float(at))
    return LastLinks(exist)
