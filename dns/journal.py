"""Stores registered names on disk: rows are written one after another on a worker thread.

The event loop never waits for a disk. A change that cannot be written takes effect in memory and stays pending: it is
tried again with the next change, every few seconds, and at the stop.
"""

import asyncio
import logging
from collections.abc import Sequence

from dns.interfaces import NameJournal

Row = tuple[str, str, str]
_RETRY_S = 5.0


class Keeper:
    """The only writer of the journal. Without a journal nothing is stored."""

    def __init__(self, journal: NameJournal | None, log: logging.Logger) -> None:
        self._journal = journal
        self._log = log
        # The rows that the journal should have, and those for which it may still differ, in order.
        self._kept: set[Row] = set()
        self._pending: dict[Row, None] = {}
        self._retry: asyncio.TimerHandle | None = None
        self._writer: asyncio.Task[None] | None = None
        self._error: str | None = None

    async def load(self) -> Sequence[Row]:
        """The rows of earlier runs; none if they cannot be read."""
        if self._journal is None:
            return []
        try:
            rows = [(str(h), str(c), str(a)) for h, c, a in await asyncio.to_thread(self._journal.names)]
        except Exception as error:
            self._log.error("%s; names of earlier runs are not registered", error)
            return []
        self._kept = set(rows)
        return rows

    def add(self, hostname: str, container: str, address: str) -> None:
        """Store a row."""
        row = (hostname, container, address)
        if self._journal is not None and row not in self._kept:
            self._kept.add(row)
            self._pending[row] = None
            self._start_writer()

    def remove(self, hostname: str, container: str, address: str) -> None:
        """Remove a row."""
        row = (hostname, container, address)
        if row in self._kept:
            self._kept.discard(row)
            self._pending[row] = None
            self._start_writer()

    async def settled(self) -> str | None:
        """Try to write all pending changes. Returns why some could not be written, or None."""
        self._start_writer()
        while self._writer is not None:
            await asyncio.wait([self._writer])
        return self._error

    async def stop(self) -> None:
        """Try to write the pending changes for the last time."""
        await self.settled()
        if self._retry is not None:
            self._retry.cancel()

    def _start_writer(self) -> None:
        if self._writer is None and self._pending and self._journal is not None:
            if self._retry is not None:
                self._retry.cancel()
            self._writer = asyncio.get_running_loop().create_task(self._write(self._journal))

    async def _write(self, journal: NameJournal) -> None:
        failed: dict[Row, None] = {}
        reason = None
        while self._pending:
            due, self._pending = self._pending, {}
            for row in due:
                try:
                    await asyncio.to_thread(journal.add_name if row in self._kept else journal.remove_name, *row)
                    failed.pop(row, None)
                except Exception as error:
                    failed[row], reason = None, str(error)
        if failed:
            if reason != self._error:
                self._log.error("%s; changes of names are not stored yet, trying again", reason)
            self._retry = asyncio.get_running_loop().call_later(_RETRY_S, self._start_writer)
        self._pending, self._error, self._writer = failed, reason if failed else None, None
