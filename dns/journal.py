"""Writes registered names to the journal, one row after another on a worker thread.

The event loop never waits for the disk. A change that cannot be written takes effect in memory and stays pending: it is
retried with the next change, every few seconds, and at shutdown.
"""

import asyncio
import logging
from collections.abc import Sequence

from dns.interfaces import NameJournal
from mesh.base.notices import Notices

Row = tuple[str, str, str]
_RETRY_S = 5.0  # after a failed write


class JournalWriter:
    """The only writer of the journal. Without a journal nothing is stored."""

    def __init__(self, journal: NameJournal | None, log: logging.Logger) -> None:
        self._journal = journal
        self._log = log
        # The rows that the journal should have, and those for which it may still differ, in order.
        self._rows: set[Row] = set()
        self._pending: dict[Row, None] = {}
        self._retry: asyncio.TimerHandle | None = None
        self._writer: asyncio.Task[None] | None = None
        self._error = Notices(log, logging.ERROR, "%s; changes of names are not stored yet, trying again")

    async def load(self) -> Sequence[Row]:
        """The rows that previous incarnations stored; none if they cannot be read."""
        if self._journal is None:
            return []
        try:
            rows = [(str(h), str(c), str(a)) for h, c, a in await asyncio.to_thread(self._journal.names)]
        except Exception as error:
            self._log.error("%s; names of earlier runs are not registered", error)
            return []
        self._rows = set(rows)
        return rows

    def set_row(self, row: Row, *, present: bool) -> None:
        """Store or remove a row."""
        if self._journal is not None and present != (row in self._rows):
            self._rows ^= {row}
            self._pending[row] = None
            self._start_writer()

    async def flush(self) -> str | None:
        """Try to write all pending changes. Returns why some could not be written, or None."""
        self._start_writer()
        while self._writer is not None and not self._writer.done():
            await asyncio.wait([self._writer])
        return next(iter(self._error.current), None)

    async def stop(self) -> None:
        """Try to write the pending changes for the last time."""
        await self.flush()
        if self._retry is not None:
            self._retry.cancel()

    def _start_writer(self) -> None:
        if (self._writer is None or self._writer.done()) and self._pending and self._journal is not None:
            if self._retry is not None:
                self._retry.cancel()
            self._writer = asyncio.get_running_loop().create_task(self._write_pending(self._journal))
            # This raises the task's exception, if any, so that the event loop logs it at once.
            self._writer.add_done_callback(lambda task: task.cancelled() or task.result())

    async def _write_pending(self, journal: NameJournal) -> None:
        failed: dict[Row, None] = {}
        reason = ""
        while self._pending:
            batch, self._pending = self._pending, {}
            for row in batch:
                try:
                    await asyncio.to_thread(journal.add_name if row in self._rows else journal.remove_name, *row)
                    failed.pop(row, None)
                except Exception as error:
                    failed[row], reason = None, str(error) or repr(error)
        if failed:
            self._retry = asyncio.get_running_loop().call_later(_RETRY_S, self._start_writer)
        self._pending = failed
        self._error.replace(reason if failed else "")
