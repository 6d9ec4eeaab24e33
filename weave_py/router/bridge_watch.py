"""Keeps the bridge as the router made it, whatever other programs do to it.

Most changes are reported by the kernel and corrected within a second, others within ten. Source: `host.bridge_repair`.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Iterator
from typing import Any

from host.bridge_repair import BridgeEvents, BridgeGuard, Shape
from host.errors import HostError
from mesh.scheduler import until_beat
from weave_py.api.report import time_text
from weave_py.router.exposure import Exposure

_INTERVAL_S = 10.0
# Other programs often make several changes: wait until they are done, and check no more often than this.
_SETTLE_S = 0.3
# Number of repairs that are remembered and shown.
_REMEMBERED = 10


class BridgeWatch:
    """Looks after the bridge. `shape`: how it must be; `exposure`: knows its addresses."""

    def __init__(self, shape: Shape, exposure: Exposure, log: logging.Logger) -> None:
        self._guard = BridgeGuard(shape)
        self._exposure = exposure
        self._log = log
        self._repairs: deque[tuple[float, str]] = deque(maxlen=_REMEMBERED)

    async def follow(self, interval: float = _INTERVAL_S) -> None:
        """Check after changes, until cancelled."""
        said = ""
        with self._woken() as (events, notified, woken):
            while True:
                if not (events.changed or said):
                    notified.clear()
                    await notified.wait()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(until_beat(interval, time.time())):
                        await woken.wait()
                    await asyncio.sleep(_SETTLE_S)
                woken.clear()
                events.changed = False
                try:
                    await self._look()
                    said = ""
                except (HostError, OSError) as error:
                    if str(error) != said:
                        self._log.error("%s", error)
                    said = str(error)

    async def _look(self) -> None:
        # Wait while an address is being removed on purpose.
        async with self._exposure.turn:
            repaired = await asyncio.to_thread(self._guard.check, self._exposure.addresses())
        for what in repaired:
            # Log repeated repairs only twice; the doctor reports them.
            if sum(what == former for _, former in self._repairs) < 2:
                self._log.warning("Put right on bridge %s: %s", self._guard.shape.bridge, what)
            self._repairs.append((time.time(), what))

    def report(self) -> dict[str, Any]:
        """The last repairs."""
        return {"Repairs": [{"Time": time_text(when), "What": what} for when, what in self._repairs]}

    @contextlib.contextmanager
    def _woken(self) -> Iterator[tuple[BridgeEvents, asyncio.Event, asyncio.Event]]:
        """The kernel's notifications, an event for any of them, and one for those that report damage to the bridge."""
        notified, woken = asyncio.Event(), asyncio.Event()
        loop, events = asyncio.get_running_loop(), BridgeEvents(self._guard.shape)

        def heard() -> None:
            notified.set()
            if events.read():
                woken.set()

        loop.add_reader(events.fileno(), heard)
        try:
            yield events, notified, woken
        finally:
            loop.remove_reader(events.fileno())
            events.close()
