"""Repeats the doctor's quick checks in the router; findings go to log, metrics and report.

A finding counts once two checks had it, so passing states during a change or a start do not. It is gone once two
successive checks missed it: a connection that fails again and again is between two attempts at some moments.
"""

import asyncio
import contextlib
import logging
import time
from collections.abc import Callable
from dataclasses import dataclass
from typing import TYPE_CHECKING

from mesh.base.scheduler import stretch, until_beat
from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding
from weave_py.host.changes import HostChanges
from weave_py.status.report import time_text

if TYPE_CHECKING:
    from weave_py.doctor.examine import Result
    from weave_py.status.report_types import FindingReport

# All checks take some hundredths of a second, more in a large mesh. What changed is checked again sooner.
_INTERVAL_S = 60.0
_FIRST_S = 30.0
# While a mesh forms, the processor has other work: a check waits for a time without changes, a second a peer at most.
_QUIET_S, _PATIENCE_S_PER_PEER = 10.0, 1.0
_AGAIN_S = 15.0
_CHECKS_TO_CONFIRM = 2


@dataclass(slots=True)
class _Seen:
    """A finding and the time since when it exists, in Unix seconds.

    `looks`: the number of checks that found it; `missed`: of successive checks since that did not.
    """

    finding: Finding
    since: float
    looks: int = 1
    missed: int = 0

    @property
    def settled(self) -> bool:
        return self.looks >= _CHECKS_TO_CONFIRM and not self.missed


class Watch:
    """Findings over time. `host` gives the inputs of the checks, `mesh` a digest of the topology and its size.

    `symptoms` gives counters that are cheap to read, and change with most faults of the mesh.
    """

    def __init__(
        self,
        host: Callable[[], Host],
        mesh: Callable[[], tuple[int, int]],
        symptoms: Callable[[], object],
        log: logging.Logger,
    ) -> None:
        self._symptoms = symptoms
        self._host = host
        self._mesh = mesh
        self._log = log
        self._seen: dict[tuple[str, str], _Seen] = {}

    async def follow(self) -> None:
        """Check from time to time, until cancelled."""
        await asyncio.sleep(_FIRST_S - _QUIET_S)
        well = False
        pause = _QUIET_S
        with contextlib.closing(HostChanges(routes=True)) as changes:
            while True:
                was_well, well = well, False
                try:
                    same = was_well and await self._rest(changes)
                    await self._sleep(pause)
                    same = not changes.any() and same
                    result = await asyncio.to_thread(_look, self._host(), same_kernel=same)
                    self.note(result.findings, time.time())
                    well = not (result.findings or result.not_checked)
                except Exception:
                    # An unexpected error of a check must not stop the others.
                    self._log.exception("unexpected error in the checks for problems")
                pause = self.pause

    async def _rest(self, changes: HostChanges) -> bool:
        """In a large mesh, leave out rounds while nothing changes. Returns whether this host is unchanged."""
        before = self._mesh(), self._symptoms()
        for _ in range(stretch(before[0][1]) - 1):
            if self._seen or (self._mesh(), self._symptoms()) != before:
                break
            await asyncio.sleep(until_beat(_INTERVAL_S, time.time()))
            if changes.any():
                return False
        return True

    async def _sleep(self, pause: float) -> None:
        """Wait this long, and until the mesh has stopped to form."""
        await asyncio.sleep(pause - _QUIET_S)
        waited = 0.0
        while True:
            before = self._mesh()
            await asyncio.sleep(_QUIET_S)
            waited += _QUIET_S
            digest, peers = self._mesh()
            if digest == before[0] or waited >= peers * _PATIENCE_S_PER_PEER:
                return

    @property
    def pause(self) -> float:
        """Seconds until the next round of checks."""
        return _AGAIN_S if any(not seen.settled for seen in self._seen.values()) else _INTERVAL_S

    def note(self, findings: tuple[Finding, ...], now: float) -> None:
        """Take the findings of one round; `now` in Unix seconds."""
        before, self._seen = self._seen, {}
        for finding in findings:
            key = (finding.check, finding.key or finding.what)
            seen = before.pop(key, None)
            if seen is None:
                self._seen[key] = _Seen(finding, now)
                continue
            self._seen[key] = _Seen(finding, seen.since, seen.looks + 1)
            if seen.looks + 1 == _CHECKS_TO_CONFIRM:
                self._log.warning("Found: %s; remedy: %s", finding.what, finding.remedy)
        for key, seen in before.items():
            seen.missed += 1
            if seen.missed < _CHECKS_TO_CONFIRM:
                self._seen[key] = seen
            elif seen.looks >= _CHECKS_TO_CONFIRM:
                self._log.info("No longer found: %s", seen.finding.what)

    def report(self) -> "list[FindingReport]":
        """The current findings."""
        return [
            {
                "Check": seen.finding.check,
                "Severity": seen.finding.severity.value,
                "What": seen.finding.what,
                "Remedy": seen.finding.remedy,
                "Since": time_text(seen.since),
            }
            for seen in self._seen.values()
            if seen.looks >= _CHECKS_TO_CONFIRM
        ]


def _look(host: Host, *, same_kernel: bool) -> "Result":
    """Run the quick checks. Their modules are imported here, in a thread, since that may take a second.

    `same_kernel`: the last checks found nothing, and what those of the kernel read is unchanged.
    """
    from weave_py.doctor.checks import CHECKS
    from weave_py.doctor.examine import examine

    return examine(host, [check for check in CHECKS if check.watched and not (same_kernel and check.kernel)])
