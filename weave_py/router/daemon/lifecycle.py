"""Announces that the router runs, to systemd and to its own next start, and reports on the process."""

import asyncio
import contextlib
import logging
import os
from collections.abc import Callable

from weave_py.shared import systemd
from weave_py.shared.log import count_suppressed
from weave_py.shared.runtime.component import Component, Detail, Report
from weave_py.shared.runtime.log_thread import write_in_thread
from weave_py.shared.store.store import Store, StoreError


class Lifecycle(Component):
    """Records and announces the router's start and stop.

    It starts when every socket listens. `has_failed` returns whether the router stops because of a fault.
    """

    name = "watchdog"

    def __init__(self, store: Store, has_failed: Callable[[], bool], log: logging.Logger, *, has_ipam: bool) -> None:
        self._store = store
        self._has_failed = has_failed
        self._has_ipam = has_ipam
        self._log = log
        self._logging = contextlib.ExitStack()
        self._started = self._is_unlinked = False

    async def start(self) -> None:
        await asyncio.to_thread(self._set_restart_marker, True)
        self._logging.enter_context(write_in_thread(self._log))
        self._started = True
        systemd.notify(systemd.READY)

    async def run(self) -> None:
        """Feed systemd's watchdog, if there is one. The keep-alives stop if the event loop hangs."""
        interval = systemd.watchdog_interval()
        while interval is not None:
            systemd.notify(systemd.ALIVE)
            await asyncio.sleep(interval)

    async def stop(self) -> None:
        if self._started:
            systemd.notify(systemd.STOPPING)
            self._set_restart_marker(self._has_failed())
        self._logging.close()

    async def prepare_report(self) -> None:
        self._is_unlinked = await asyncio.to_thread(self._store.file.is_unlinked)

    def report(self, detail: Detail) -> Report:
        store = self._store
        return {
            "State": {
                "Path": os.path.abspath(store.path),
                "Imported": store.imported,
                # Only a ring ends a loss, and only IPAM waits for one.
                "Lost": store.lost if self._has_ipam else None,
                "WeaveNetWrote": store.weave_net_wrote,
                "Unlinked": self._is_unlinked,
            },
            "Log": {"LeftOut": count_suppressed(self._log)},
        }

    def _set_restart_marker(self, present: bool) -> None:
        """Set or clear the marker. A start that finds it follows a crash, and uses the stored peers."""
        try:
            self._store.set_running(present)
        except StoreError as error:
            self._log.error("%s; the restart marker is unchanged", error)
