"""Stores the allocator's changes in groups, and holds back their effects until they are durable.

At the end of the event loop's turn, one `Journal.commit` on a worker thread stores all changes (group commit). Changes
made during a commit form the next one. If a commit fails, all changes that are not durable are rolled back, and their
operations fail with the journal's error.
"""

import asyncio
import logging
from collections.abc import Callable
from concurrent.futures import ThreadPoolExecutor

from weave_py.shared.ipam.allocator import Allocator
from weave_py.shared.ipam.interfaces import Journal, JournalChange, JournalError, StoredState
from weave_py.shared.ipam.ledger import Transaction
from weave_py.shared.ipam.operations import Effect


class GroupCommit:
    """The commits of one allocator. `on_stored` gets each durable change, before `apply_effects` gets its effects."""

    _allocator: Allocator

    def __init__(
        self,
        journal: Journal,
        on_stored: Callable[[JournalChange], None],
        apply_effects: Callable[[list[Effect]], None],
        log: logging.Logger,
    ) -> None:
        self._journal = journal
        self._on_stored = on_stored
        self._apply_effects = apply_effects
        self._log = log
        self._worker = ThreadPoolExecutor(1, "ipam-journal")
        self._loop = asyncio.get_running_loop()
        self._committing: asyncio.Future[None] | None = None
        self._scheduled: asyncio.Handle | None = None
        # Why the last commit failed; empty if it did not.
        self.error = ""

    async def restore(self, create_allocator: Callable[[StoredState | None], Allocator]) -> Allocator:
        """Create the allocator from the stored state. Raises JournalError."""
        self._allocator = create_allocator(await self._loop.run_in_executor(self._worker, self._journal.load))
        return self._allocator

    def schedule(self) -> None:
        """Commit at the end of this turn of the event loop, or after the commit in progress."""
        if self._scheduled is None and self._committing is None:
            self._scheduled = self._loop.call_soon(self._start_commit)

    async def flush(self) -> None:
        """Commit now, and wait until no commit is in progress."""
        self._start_commit()
        while self._committing is not None:
            await asyncio.wait([self._committing])
            # The callback of one commit may have begun the next.
            await asyncio.sleep(0)

    def close(self) -> None:
        if self._scheduled is not None:
            self._scheduled.cancel()
        self._worker.shutdown()

    def _start_commit(self) -> None:
        self._scheduled = None
        if self._committing is not None:
            return
        transaction, effects = self._allocator.take_changes()
        if not transaction.change:
            self._apply_effects(effects)
            return
        self._committing = self._loop.run_in_executor(self._worker, self._journal.commit, transaction.change)
        self._committing.add_done_callback(lambda done: self._on_commit_done(done, transaction, effects))

    def _on_commit_done(self, done: asyncio.Future[None], transaction: Transaction, effects: list[Effect]) -> None:
        self._committing = None
        try:
            done.result()
        except JournalError as error:
            effects = self._roll_back(effects, str(error))
        except Exception as error:
            # An unexpected error of the worker counts as a failed commit.
            self._log.error("unexpected error of the journal", exc_info=error)
            effects = self._roll_back(effects, f"unexpected error: {error}")
        else:
            self._allocator.ledger.commit(transaction)
            self.error = ""
            self._on_stored(transaction.change)
            # After a failure this is left to the next operation or tick.
            self.schedule()
        self._apply_effects(effects)

    def _roll_back(self, effects: list[Effect], reason: str) -> list[Effect]:
        if reason != self.error:
            self.error = reason
            self._log.error("%s; no address is allocated until this is resolved", reason)
        return self._allocator.roll_back(effects, reason)
