"""The outcome of a step, and the table of healing times at the end of a run. Sans-IO."""

import math
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from enum import StrEnum

from lab.chaos.delivery import Traffic
from lab.chaos.fast_paths import FastPath
from lab.chaos.plan import Kind, Step
from lab.chaos.starvation import Limit

_COLUMNS = (*Traffic, "names", "ring", "links", "paths", "agree")
# A step says little if a router was waiting for a CPU during more than this share of it.
_OVERLOAD = 0.75


class Verdict(StrEnum):
    PASSED = "passed"
    NOT_RUN = "not run"
    FAILED = "FAILED"


@dataclass(slots=True)
class Outcome:
    """The result of one step. `times` has the seconds from the healing until each check held, or infinity.

    `violations` has the lines of each failed check, and `unavailable` the reason why a fault or flow was left out.
    `exempt` counts the uses of each exemption. `awaited` has the last deviation of each check that was slow to hold.
    `undecided` has the checks that failed by no more than the routers waited for a CPU, and `starved` the share of
    the step in which they did. `losses` has the seconds of traffic that a bounded loss has cost.
    """

    step: Step
    times: dict[str, float] = field(default_factory=dict)
    violations: dict[str, list[str]] = field(default_factory=dict)
    unavailable: dict[str, str] = field(default_factory=dict)
    exempt: Counter[str] = field(default_factory=Counter)
    awaited: dict[str, str] = field(default_factory=dict)
    undecided: dict[str, list[str]] = field(default_factory=dict)
    starved: float = 0.0
    losses: dict[str, float] = field(default_factory=dict)
    carried: Counter[FastPath] = field(default_factory=Counter)

    @property
    def verdict(self) -> Verdict:
        if self.violations:
            return Verdict.FAILED
        return Verdict.NOT_RUN if self.list_obstacles() else Verdict.PASSED

    def list_obstacles(self) -> list[str]:
        """Return why the step proves less than it should."""
        obstacles = [f"{what}: {reason}" for what, reason in self.unavailable.items()]
        if self.undecided or self.starved > _OVERLOAD:
            obstacles.append("the machine is overloaded: routers waited too long for a CPU")
        return obstacles

    def record(self, check: str, lines: Sequence[str]) -> None:
        """Add the violations of a check, if there are any."""
        if lines:
            self.violations.setdefault(check, []).extend(lines)

    def record_delay(self, check: str, lines: Sequence[str], limit: Limit, until: float) -> None:
        """Add the deviations of a check that lasted until this moment, if that exceeds its limit."""
        if lines and not limit.is_met(until):
            (self.violations if limit.is_violated(until) else self.undecided).setdefault(check, []).extend(lines)

    def __str__(self) -> str:
        times = ", ".join(f"{name} {_format_time(self.times[name])}" for name in _COLUMNS if name in self.times)
        lines = [
            f"    {self.verdict}; seconds to heal: {times}; routers waited for a CPU {self.starved:.0%} of the time"
        ]
        lines += [f"    seconds lost {when}: {seconds:.2f}" for when, seconds in self.losses.items()]
        lines += [f"    undecided {check}: {deviations[0]}" for check, deviations in self.undecided.items()]
        lines += [f"    not run: {obstacle}" for obstacle in self.list_obstacles()]
        lines += [f"    exempt ({count} times): {reason}" for reason, count in self.exempt.items()]
        lines += [f"    slow {check}: {line}" for check, line in self.awaited.items() if check not in self.violations]
        for check, violations in self.violations.items():
            lines += [f"    violation of {check}: {line}" for line in violations[:3]]
            lines += [f"    violation of {check}: {len(violations) - 3} more"] if len(violations) > 3 else []
        return "\n".join(lines)


def format_summary(outcomes: Sequence[Outcome]) -> str:
    """Median and longest healing time for each kind of fault, and the counts. A step counts for each of its faults."""
    lines = ["Seconds from the healing, median / longest:", _format_row("fault", "steps", _COLUMNS)]
    for kind in Kind:
        rows = [outcome for outcome in outcomes if kind in outcome.step.kinds and kind not in outcome.unavailable]
        if rows:
            columns = [[row.times[name] for row in rows if name in row.times] or [math.inf] for name in _COLUMNS]
            cells = [f"{_format_time(statistics.median(times))} / {_format_time(max(times))}" for times in columns]
            lines.append(_format_row(kind, str(len(rows)), cells))
    lines += sorted({f"not run: {obstacle}" for row in outcomes for obstacle in row.list_obstacles()})
    violations = Counter(check for outcome in outcomes for check in outcome.violations)
    for when in sorted({when for outcome in outcomes for when in outcome.losses}):
        losses = [outcome.losses[when] for outcome in outcomes if when in outcome.losses]
        lines.append(f"seconds lost {when}: {statistics.median(losses):.2f} / {max(losses):.2f} in {len(losses)} steps")
    lines += [f"{path} carried {sum(outcome.carried[path] for outcome in outcomes)} packets" for path in FastPath]
    steps = sum(outcome.step.number > 0 for outcome in outcomes)
    not_run = sum(outcome.verdict is Verdict.NOT_RUN for outcome in outcomes)
    faults = sum(len(outcome.step.faults) for outcome in outcomes)
    details = "".join(f", {count} of {check}" for check, count in violations.most_common())
    counts = f"{steps} steps, {faults} faults, {not_run} steps not run, {violations.total()} violations{details}"
    return "\n".join([*lines, counts])


def _format_row(kind: str, steps: str, cells: Sequence[str]) -> str:
    return f"{kind:<19}{steps:>5}" + "".join(f"{cell:>14}" for cell in cells)


def _format_time(seconds: float) -> str:
    return "never" if seconds == math.inf else f"{seconds:.1f}"
