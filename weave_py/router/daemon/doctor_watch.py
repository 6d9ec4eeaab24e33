"""Repeats the doctor's quick checks in the router. Their findings go to the log, the metrics and the report.

Findings have hysteresis. One counts once two rounds have found it, which hides transient states during a change or a
start. It is resolved once two successive rounds have missed it, since a connection that keeps failing is sometimes
between two attempts. Problems in the registry are reported while they are set, and their owners log them.

A finding about peers must begin and end with its cause. The checks of links therefore have rounds of their own, a few
seconds apart, after a change of a faulty link. Only the slow rounds write to the log.
"""

import asyncio
import logging
import time
from collections.abc import Awaitable, Callable, Iterable
from dataclasses import dataclass, replace
from itertools import filterfalse
from typing import TYPE_CHECKING

from mesh.base.timers import ScaledWait, interval_scale, until_aligned_tick
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding
from weave_py.shared.runtime.problems import list_problems
from weave_py.shared.runtime.report import build_finding_row

if TYPE_CHECKING:
    from weave_py.router.daemon.examine import CheckResult
    from weave_py.shared.runtime.report_types import FindingReport

# The time between two rounds, each of which takes some hundredths of a second, or more in a large mesh.
_INTERVAL_S = 60.0
# A converging mesh needs the CPU, so a round waits until the topology has been stable this long, up to a limit.
_STABLE_S = 10.0
_MAX_WAIT_PER_PEER_S = 1.0
# The time from the router's start to the first round of checks.
_FIRST_ROUND_S = 30.0
# The time between two rounds while a finding waits to be confirmed or resolved.
_RECHECK_S = 15.0
_ROUNDS_TO_CONFIRM = 2
_MAX_SKIPPED_ROUNDS = 9
# All heartbeats of a large mesh arrive at an aligned tick. A round at that moment would add its stall to theirs.
_TICK_OFFSET_S = 2.5
# The time between two rounds of the checks of links.
_LINK_INTERVAL = ScaledWait(1.0, 1 / 20)
# Those rounds go on for this long after a change, since some checks wait for a link's setup or a peer's restart.
# They go on for longer after an error, which a minute later may turn out to be a node that Kubernetes knows is down.
_FOLLOW_UP_S, _FOLLOW_UP_OF_ERROR_S = 12.0, 65.0


@dataclass(slots=True, eq=False, repr=False)
class _TrackedFinding:
    """A finding, and the Unix time at which it first appeared."""

    finding: Finding
    since: float
    hits: int = 1  # the rounds that found it
    misses: int = 0  # the successive rounds since then that did not

    @property
    def settled(self) -> bool:
        return self.hits >= _ROUNDS_TO_CONFIRM and not self.misses


_Tracked = dict[tuple[str, str], _TrackedFinding]


def _track_findings(before: _Tracked, findings: Iterable[Finding], now: float) -> _Tracked:
    """Return the tracked findings after a round at the Unix time `now`."""
    after = {key: replace(old, misses=old.misses + 1) for key, old in before.items()}
    for finding in findings:
        old = before.get(key := (finding.check, finding.key or finding.what))
        after[key] = _TrackedFinding(finding, old.since, old.hits + 1) if old else _TrackedFinding(finding, now)
    return {key: tracked for key, tracked in after.items() if tracked.misses < _ROUNDS_TO_CONFIRM}


class DoctorWatch:
    """Tracks findings over time.

    `host` returns the inputs of the checks, and `mesh` the digest and the size of the topology. `symptoms` returns
    counters that are cheap to read and change with most faults of the mesh.
    """

    def __init__(
        self,
        host: Callable[[], Awaitable[CheckedHost]],
        mesh: Callable[[], tuple[int, int]],
        symptoms: Callable[[], object],
        log: logging.Logger,
    ) -> None:
        self._symptoms = symptoms
        self._host = host
        self._mesh = mesh
        self._log = log
        self._tracked: _Tracked = {}
        # The findings that have a `Fault`, as both kinds of rounds find them.
        self._about_peers: _Tracked = {}
        self._links_changed = asyncio.Event()
        self._has_faulty_links = False
        self._links_changed_at = 0.0

    async def run(self, read_version: Callable[[], Awaitable[object]]) -> None:
        """Run rounds of checks until cancelled. `read_version` returns equal values while the host is unchanged."""
        await asyncio.sleep(_FIRST_ROUND_S - _STABLE_S)
        healthy, version = False, None
        interval = _STABLE_S
        while True:
            was_healthy, healthy = healthy, False
            try:
                if was_healthy:
                    await self._skip_idle_rounds(read_version, version)
                await self._wait_until_stable(interval)
                previous, version = version, await read_version()
                unchanged = was_healthy and version == previous
                result = await asyncio.to_thread(_run_quick_checks, await self._host(), same_kernel=unchanged)
                self.record_round(result.findings, time.time())
                healthy = not (result.findings or result.not_checked)
            except Exception:
                # An unexpected error in one round must not prevent the next.
                self._log.exception("unexpected error in the doctor's checks")
            interval = self.interval

    def on_links_changed(self, *, is_faulty: bool) -> None:
        """Have the links checked, unless they were well and still are."""
        self._has_faulty_links = is_faulty
        if is_faulty or self._about_peers:
            self._links_changed_at = time.monotonic()
            self._links_changed.set()

    async def run_link_checks(self) -> None:
        """Run rounds of the checks of links after each change, until cancelled."""
        while True:
            await self._links_changed.wait()
            await asyncio.sleep(_LINK_INTERVAL.for_peers(self._mesh()[1]))
            try:
                if self._has_faulty_links or self._about_peers:
                    result = await asyncio.to_thread(_run_link_checks, await self._host())
                    self.record_link_round(result.findings, time.time())
            except Exception:
                self._log.exception("unexpected error in the doctor's checks")
                self._links_changed.clear()
            tracked = self._about_peers.values()
            follow_up = _FOLLOW_UP_OF_ERROR_S if any(each.finding.is_error for each in tracked) else _FOLLOW_UP_S
            if time.monotonic() - self._links_changed_at > follow_up and all(each.settled for each in tracked):
                self._links_changed.clear()

    async def _skip_idle_rounds(self, read_version: Callable[[], Awaitable[object]], version: object) -> None:
        """In a large mesh, skip rounds while nothing changes. Each costs more there, so the scale counts twice."""
        before = self._mesh(), self._symptoms()
        for _ in range(min(interval_scale(before[0][1]) ** 2 - 1, _MAX_SKIPPED_ROUNDS)):
            if self._tracked or (self._mesh(), self._symptoms()) != before:
                break
            await asyncio.sleep(until_aligned_tick(_INTERVAL_S, time.time() - _TICK_OFFSET_S))
            if await read_version() != version:
                break

    async def _wait_until_stable(self, interval: float) -> None:
        """Wait this long, and then until the topology is stable."""
        await asyncio.sleep(interval - _STABLE_S)
        waited = 0.0
        while True:
            before = self._mesh()
            await asyncio.sleep(_STABLE_S)
            waited += _STABLE_S
            digest, peers = self._mesh()
            if digest == before[0] or waited >= peers * _MAX_WAIT_PER_PEER_S:
                return

    @property
    def interval(self) -> float:
        """Seconds until the next round of checks."""
        return _INTERVAL_S if all(tracked.settled for tracked in self._tracked.values()) else _RECHECK_S

    def record_round(self, findings: tuple[Finding, ...], now: float) -> None:
        """Record the findings of one round. `now` is a Unix time."""
        before = self._tracked
        self._tracked = _track_findings(before, filterfalse(_is_registered, findings), now)
        for tracked in self._tracked.values():
            if tracked.hits == _ROUNDS_TO_CONFIRM and not tracked.misses:
                self._log.warning("Found: %s; remedy: %s", tracked.finding.what, tracked.finding.remedy)
        for key, tracked in before.items():
            if key not in self._tracked and tracked.hits >= _ROUNDS_TO_CONFIRM:
                self._log.info("Resolved: %s", tracked.finding.what)
        self.record_link_round(findings, now)

    def record_link_round(self, findings: tuple[Finding, ...], now: float) -> None:
        """Record the findings about peers, from a round of either kind."""
        self._about_peers = _track_findings(self._about_peers, (each for each in findings if each.fault), now)
        if not all(tracked.settled for tracked in self._about_peers.values()):
            self._links_changed.set()

    def _list_confirmed(self) -> list[_TrackedFinding]:
        others = (tracked for tracked in self._tracked.values() if not tracked.finding.fault)
        return [
            tracked
            for tracked in (*self._about_peers.values(), *others)
            if tracked.hits >= _ROUNDS_TO_CONFIRM and not _is_registered(tracked.finding)
        ]

    def list_findings(self) -> list[Finding]:
        """The confirmed findings, and the problems that are set."""
        return [tracked.finding for tracked in self._list_confirmed()] + [record.finding for record in list_problems()]

    def report(self) -> list[FindingReport]:
        rows = [build_finding_row(tracked.finding, tracked.since) for tracked in self._list_confirmed()]
        rows.extend(
            {**build_finding_row(record.finding, record.since), "Registered": True} for record in list_problems()
        )
        return rows


def _run_link_checks(host: CheckedHost) -> CheckResult:
    from weave_py.router.daemon.checks import CHECKS
    from weave_py.router.daemon.examine import run_checks

    return run_checks(host, [check for check in CHECKS if check.links])


def _is_registered(finding: Finding) -> bool:
    return any(record.finding.key == finding.key or record.finding.what == finding.what for record in list_problems())


def _run_quick_checks(host: CheckedHost, *, same_kernel: bool) -> CheckResult:
    """Run the quick checks. Their modules are imported here, in a thread, since that may take a second.

    `same_kernel` skips the checks of the kernel, because the last round found nothing and their inputs are unchanged.
    """
    from weave_py.router.daemon.checks import CHECKS
    from weave_py.router.daemon.examine import run_checks

    return run_checks(host, [check for check in CHECKS if check.watched and not (same_kernel and check.kernel)])
