"""The outcome of a step, and the table of healing times at the end of a run. Sans-IO."""

import math
import statistics
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field

from lab.chaos.delivery import Traffic
from lab.chaos.plan import Kind, Step

_COLUMNS = (*Traffic, "names", "ring", "links", "paths", "agree")


@dataclass(slots=True)
class Outcome:
    """The result of one step. `times` has the seconds from the healing until each check held, or infinity.

    `violations` has the lines of each failed check, and `unavailable` the reason why a fault could not be injected.
    `exempt` counts the uses of each exemption. `awaited` has the last deviation of each check that was slow to hold.
    """

    step: Step
    times: dict[str, float] = field(default_factory=dict)
    violations: dict[str, list[str]] = field(default_factory=dict)
    unavailable: dict[Kind, str] = field(default_factory=dict)
    exempt: Counter[str] = field(default_factory=Counter)
    awaited: dict[str, str] = field(default_factory=dict)

    def record(self, check: str, lines: Sequence[str]) -> None:
        """Add the violations of a check, if there are any."""
        if lines:
            self.violations.setdefault(check, []).extend(lines)

    def __str__(self) -> str:
        times = ", ".join(f"{name} {_format_time(self.times[name])}" for name in _COLUMNS if name in self.times)
        lines = [f"    {'FAILED' if self.violations else 'passed'}; seconds to heal: {times}"]
        lines += [f"    not run: {kind}: {reason}" for kind, reason in self.unavailable.items()]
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
    lines += sorted({f"not run: {kind}: {reason}" for row in outcomes for kind, reason in row.unavailable.items()})
    violations = Counter(check for outcome in outcomes for check in outcome.violations)
    steps = sum(outcome.step.number > 0 for outcome in outcomes)
    faults = sum(len(outcome.step.faults) for outcome in outcomes)
    details = "".join(f", {count} of {check}" for check, count in violations.most_common())
    return "\n".join([*lines, f"{steps} steps, {faults} faults, {violations.total()} violations{details}"])


def _format_row(kind: str, steps: str, cells: Sequence[str]) -> str:
    return f"{kind:<19}{steps:>5}" + "".join(f"{cell:>14}" for cell in cells)


def _format_time(seconds: float) -> str:
    return "never" if seconds == math.inf else f"{seconds:.1f}"
