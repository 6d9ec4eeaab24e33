"""Repairs the bridge and the router's other kernel objects when other programs change or remove them.

Netlink notifications trigger a check: at once if they report damage, otherwise within ten seconds. A repair that fails
is retried every second, and meanwhile the router is not ready. The repairs themselves are in
`weave_py.bridge.repair` and `weave_py.links.datapaths.restorers`.
"""

import asyncio
import contextlib
import logging
import time
from collections import deque
from collections.abc import Callable, Iterable, Sequence
from functools import partial

from fastdp.kernel import KernelError
from linux.errors import HostError
from mesh.base.rate_limit import TokenBucket
from mesh.base.timers import until_aligned_tick
from weave_py.bridge.exposure import Exposure
from weave_py.bridge.repair import BridgeEvents, BridgeReconciler, BridgeSpec, Restorer
from weave_py.runtime.component import Component, Detail, Report
from weave_py.runtime.report import format_time
from weave_py.runtime.waiting import watch_readable

_BRIDGE_BATCH_S = 0.02  # notifications are collected for this long, about the time of one attach
_BRIDGE_CHECK_S = 10.0  # the longest wait after a notification that reports no damage
_BRIDGE_REPAIR_RETRY_S = 0.7
_BRIDGE_SETTLE_S = 0.3  # other programs often make several changes in a row
_MAX_REPORTED_REPAIRS = 10


class BridgeWatch(Component):
    """Restores the bridge to its `shape` and to the addresses of `exposure`, then runs the `restorers`.

    Its subscription covers all addresses of the host, so it also calls the mesh's `on_address_changed`.
    """

    name = "bridge-repair"

    def __init__(
        self,
        shape: BridgeSpec,
        exposure: Exposure,
        restorers: Sequence[Restorer],
        on_address_changed: Callable[[], None],
        log: logging.Logger,
    ) -> None:
        self._bridge = BridgeReconciler(shape)
        self._exposure = exposure
        self._restorers = restorers
        self._on_address_changed = on_address_changed
        self._log = log
        self._repairs: deque[tuple[float, str]] = deque(maxlen=_MAX_REPORTED_REPAIRS)
        self._failures: list[str] = []
        # A program that undoes each repair must not keep the router busy.
        self._urgent_repairs = TokenBucket(burst=2, rate=1)

    async def run(self) -> None:
        events = BridgeEvents(self._bridge.spec, self._bridge.history, self._on_address_changed)
        # The mesh has had connections since before this subscription.
        self._on_address_changed()
        with contextlib.closing(events):
            while True:
                if not (events.changed or self._failures):
                    await _read_batch(events)
                until_check = until_aligned_tick(_BRIDGE_CHECK_S, time.time())
                timeout = _BRIDGE_REPAIR_RETRY_S if self._failures else until_check
                await _read_events_until(events, timeout, lambda: events.damaged)
                await _read_events_until(events, _BRIDGE_SETTLE_S, partial(self._take_urgent_repair, events))
                # A repair must know which ports are still being created, so notifications are now read at once.
                events.read_events()
                events.changed = events.damaged = events.urgent = False
                with watch_readable(events.fileno(), events.read_events):
                    await self._repair_objects()

    def _take_urgent_repair(self, events: BridgeEvents) -> bool:
        return events.urgent and self._urgent_repairs.take(time.monotonic())

    async def _repair_objects(self) -> None:
        # The lock keeps this from restoring an address that is being removed on purpose.
        async with self._exposure.lock:
            restore_bridge = partial(self._bridge.reconcile, self._exposure.list_addresses())
            repairs, failures = await asyncio.to_thread(_run_restorers, (restore_bridge, *self._restorers))
        for repair in repairs:
            # A recurring repair is logged only twice; the doctor reports it.
            if sum(repair == previous for _, previous in self._repairs) < 2:
                self._log.warning("Repaired bridge %s: %s", self._bridge.spec.bridge, repair)
            self._repairs.append((time.time(), repair))
        for failure in failures:
            if failure not in self._failures:
                self._log.error("%s", failure)
        self._failures = failures

    def list_failures(self) -> list[str]:
        reason = self._exposure.failure
        return [*self._failures, *([f"the packet rules cannot be restored: {reason}"] if reason else [])]

    def report(self, detail: Detail) -> Report:
        return {
            "Bridge": {
                "Repairs": [{"Time": format_time(when), "What": repair} for when, repair in self._repairs],
                "Failures": self.list_failures(),
            }
        }


async def _read_events_until(events: BridgeEvents, timeout: float, is_done: Callable[[], bool]) -> None:
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(timeout):
            while not is_done():
                await _read_batch(events)


async def _read_batch(events: BridgeEvents) -> None:
    """Wait for notifications, and read them a little later: a new port causes a dozen while its runtime waits."""
    readable = asyncio.Event()
    with watch_readable(events.fileno(), readable.set):
        await readable.wait()
    await asyncio.sleep(_BRIDGE_BATCH_S)
    events.read_events()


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
