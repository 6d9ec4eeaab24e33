"""Keeps the bridge and the other kernel objects as the router made them, whatever other programs do to them.

The kernel's notifications start a check: at once if they report damage, otherwise within ten seconds. A repair that
fails is repeated every second, and meanwhile the router is not ready. Source: `weave_py.host.bridge.repair`,
`restorers`.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Iterator
from functools import partial
from typing import Any

from fastdp.kernel import KernelError
from linux.errors import HostError
from mesh.base.scheduler import until_beat
from weave_py.daemon.components.exposure import Exposure
from weave_py.host.bridge.repair import BridgeEvents, BridgeGuard, Shape
from weave_py.status.report import time_text

_INTERVAL_S, _RETRY_S = 10.0, 0.7
# Other programs often make several changes: wait until they are done, and check no more often than this.
_SETTLE_S = 0.3
# Number of repairs that are remembered and shown.
_REMEMBERED = 10

# Restores kernel objects, in a thread, and yields a phrase for each repair. Its HostError or KernelError names the
# object that is still missing.
Restorer = Callable[[], Iterable[str]]


class BridgeWatch:
    """Restores the bridge, then runs the `restorers`. `shape`: how it must be; `exposure`: knows its addresses."""

    def __init__(self, shape: Shape, exposure: Exposure, log: logging.Logger) -> None:
        self._guard = BridgeGuard(shape)
        self._exposure = exposure
        self._log = log
        self._repairs: deque[tuple[float, str]] = deque(maxlen=_REMEMBERED)
        self._failures: list[str] = []
        self.restorers: list[Restorer] = []

    async def follow(self, interval: float = _INTERVAL_S) -> None:
        """Check after changes, until cancelled."""
        with self._woken() as (events, notified, woken):
            while True:
                if not (events.changed or self._failures):
                    notified.clear()
                    await notified.wait()
                with contextlib.suppress(TimeoutError):
                    async with asyncio.timeout(_RETRY_S if self._failures else until_beat(interval, time.time())):
                        await woken.wait()
                await asyncio.sleep(_SETTLE_S)
                woken.clear()
                events.changed = False
                await self._check()

    async def _check(self) -> None:
        # Wait while an address is being removed on purpose.
        async with self._exposure.turn:
            bridge = partial(self._guard.check, self._exposure.addresses())
            repaired, failures = await asyncio.to_thread(_run_restorers, (bridge, *self.restorers))
        for what in repaired:
            # Log repeated repairs only twice; the doctor reports them.
            if sum(what == former for _, former in self._repairs) < 2:
                self._log.warning("Put right on bridge %s: %s", self._guard.shape.bridge, what)
            self._repairs.append((time.time(), what))
        for failure in failures:
            if failure not in self._failures:
                self._log.error("%s", failure)
        self._failures = failures

    def list_failures(self) -> list[str]:
        """The kernel objects that could not be restored, each with the reason."""
        rules = self._exposure.failure
        return [*self._failures, *([f"the packet rules cannot be restored: {rules}"] if rules else [])]

    def report(self) -> dict[str, Any]:
        """The last repairs, and those that fail."""
        repairs = [{"Time": time_text(when), "What": what} for when, what in self._repairs]
        return {"Repairs": repairs, "Failures": self.list_failures()}

    @contextlib.contextmanager
    def _woken(self) -> Iterator[tuple[BridgeEvents, asyncio.Event, asyncio.Event]]:
        """The kernel's notifications, an event for any of them, and one for those that report damage."""
        notified, woken = asyncio.Event(), asyncio.Event()
        loop, events = asyncio.get_running_loop(), BridgeEvents(self._guard.shape, self._guard.history)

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


def _run_restorers(restorers: Iterable[Restorer]) -> tuple[list[str], list[str]]:
    """Run all restorers, even if some fail. Returns the repairs and the failures."""
    repairs: list[str] = []
    failures = []
    for restore in restorers:
        try:
            repairs.extend(restore())
        except (HostError, KernelError, OSError) as error:
            failures.append(str(error))
    return repairs, failures
