"""Repairs the bridge and the router's other kernel objects when other programs change or remove them.

Netlink notifications trigger a check: at once if they report damage, otherwise within ten seconds. A repair that fails
is retried every second, and meanwhile the router is not ready. The repairs themselves are in
`weave_py.router.bridge.repair` and `weave_py.router.links.datapaths.restorers`.
"""

import asyncio
import logging
import time
from collections import deque
from collections.abc import Callable, Container, Iterable, Sequence
from functools import partial

from fastdp.kernel import KernelError
from linux.errors import HostError, is_interruption
from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.links import list_links
from linux.netlink.rtnetlink.address import RTM_DELADDR, RTM_NEWADDR
from linux.netlink.session import Notification
from mesh.base.rate_limit import TokenBucket
from mesh.base.timers import until_aligned_tick
from weave_py.router.bridge.exposure import Exposure
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.problems.devices import BRIDGE_NOT_RESTORED, RULES_NOT_RESTORED
from weave_py.router.bridge.repair import BridgeReconciler, BridgeSpec, Damage, Restorer, assess_damage
from weave_py.shared.runtime.component import Component, Detail, Report
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.report import format_time

_BRIDGE_CHECK_S = 10.0  # the longest wait after a notification that reports no damage
_BRIDGE_REPAIR_RETRY_S = 1.0
_BRIDGE_SETTLE_S = 0.3  # other programs often make several changes in a row
_MAX_REPORTED_REPAIRS = 10


class BridgeWatch(Component):
    """Restores the bridge to its `shape` and to the addresses of `exposure`, then runs the `restorers`.

    It observes all addresses of the host, so it also calls the mesh's `on_address_changed`.
    """

    name = "bridge-repair"

    def __init__(
        self,
        shape: BridgeSpec,
        host: HostModel,
        exposure: Exposure,
        restorers: Sequence[Restorer],
        on_address_changed: Callable[[], None],
        log: logging.Logger,
    ) -> None:
        self._bridge = BridgeReconciler(shape)
        self._host = host
        self._exposure = exposure
        self._restorers = restorers
        self._on_address_changed = on_address_changed
        self._log = log
        self._repairs: deque[tuple[float, str]] = deque(maxlen=_MAX_REPORTED_REPAIRS)
        self._failures: dict[str, Problem] = {}
        self._reconciler = Reconciler(self.name, self._check_objects, log, retry=_BRIDGE_REPAIR_RETRY_S)
        # The worst damage that no check has seen yet, and whether a check runs or is about to.
        self._damage: Damage | None = None
        self._is_checking = False
        # A program that undoes each repair must not keep the router busy.
        self._urgent_repairs = TokenBucket(burst=2, rate=1)

    async def run(self) -> None:
        with self._host.observe(self._on_host_changed, lambda event: True):
            # An address may have changed before we subscribed, so let the mesh check its connections once.
            self._on_address_changed()
            self._damage, self._is_checking = Damage.UNLIKELY, False
            self._schedule_check()
            await self._reconciler.run(at_once=False)

    def _on_host_changed(self, events: list[Notification]) -> None:
        for event in events:
            damage = assess_damage(self._bridge.spec, self._bridge.history, event)
            self._damage = max(damage, self._damage or damage)
        if not self._is_checking:
            self._schedule_check()
        if any(event.kind in (RTM_NEWADDR, RTM_DELADDR, NLMSG_OVERRUN) for event in events):
            self._on_address_changed()

    def _schedule_check(self) -> None:
        if self._damage is Damage.URGENT and self._urgent_repairs.take(time.monotonic()):
            self._is_checking = True
            self._reconciler.wake()
        elif self._damage in (Damage.LIKELY, Damage.URGENT):
            self._reconciler.wake(_BRIDGE_SETTLE_S)
        elif self._failures:
            self._reconciler.wake(_BRIDGE_REPAIR_RETRY_S)
        elif self._damage is Damage.UNLIKELY:
            self._reconciler.wake(until_aligned_tick(_BRIDGE_CHECK_S, time.time()) + _BRIDGE_SETTLE_S)

    async def _check_objects(self) -> None:
        self._is_checking = True
        self._damage = None
        # Pods start during a check. Listing comes first, so that the history knows every listed interface.
        existing = {link.index for link in await asyncio.to_thread(list_links)}
        with self._host.observe(lambda events: None, prompt=True):
            await self._repair_objects(existing - self._bridge.history.unfinished)
        self._is_checking = False
        self._schedule_check()

    async def _repair_objects(self, finished: Container[int]) -> None:
        # The lock keeps this from restoring an address that is being removed on purpose.
        async with self._exposure.lock:
            restore_bridge = partial(self._bridge.reconcile, self._exposure.list_addresses(), finished)
            repairs, errors = await asyncio.to_thread(_run_restorers, (restore_bridge, *self._restorers))
        failures = [str(error) for error in errors if not is_interruption(error)]
        if len(failures) < len(errors):
            # Nothing is known about these objects, so readiness stays as it is until the next check.
            self._damage = max(Damage.LIKELY, self._damage or Damage.LIKELY)
            failures += self._failures.keys() - failures
        for repair in repairs:
            # A recurring repair is logged only twice; the doctor reports it.
            if sum(repair == previous for _, previous in self._repairs) < 2:
                self._log.warning("Repaired bridge %s: %s", self._bridge.spec.bridge, repair)
            self._repairs.append((time.time(), repair))
        for ended in self._failures.keys() - failures:
            self._failures.pop(ended).clear()
        for failure in failures:
            self._failures.setdefault(failure, Problem(BRIDGE_NOT_RESTORED, self._log, failure, threshold=3)).set()

    def list_failures(self) -> list[str]:
        reason = self._exposure.failure.error
        return [*self._failures, *([RULES_NOT_RESTORED.text.format(error=reason)] if reason else [])]

    def report(self, detail: Detail) -> Report:
        return {
            "Bridge": {
                "Repairs": [{"Time": format_time(when), "What": repair} for when, repair in self._repairs],
                "Failures": self.list_failures(),
            }
        }


def _run_restorers(restorers: Iterable[Restorer]) -> tuple[list[str], list[Exception]]:
    """Run all restorers, even if some fail. Returns the repairs and the failures."""
    repairs: list[str] = []
    failures: list[Exception] = []
    for restore in restorers:
        try:
            repairs.extend(restore())
        except (HostError, KernelError, OSError) as error:
            failures.append(error)
    return repairs, failures
