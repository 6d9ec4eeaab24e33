"""A finding of `weave doctor`: a problem with its remedy."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from weave_py.ipam.report_types import IpamReport

# Findings quote names of interfaces, processes and files, which may be any bytes. A remedy may list hundreds of routes.
MAX_CHARACTERS = 1 << 16
DEFAULT_EVENT_REASON = "ProblemFound"


class Severity(StrEnum):
    """An error means that something does not work; a warning, that it will fail when needed or is inefficient."""

    ERROR = "error"
    WARNING = "warning"


@dataclass(frozen=True, slots=True)
class Finding:
    """`what` states the problem in one line, with its values. `remedy` is a single command where possible.

    `key` identifies the finding while numbers in `what` change; it defaults to `what`. `fix` repairs the problem safely
    and returns what it did; `weave doctor --fix` calls it as root. `ProblemType.describe` creates findings.
    """

    severity: Severity
    what: str
    remedy: str
    key: str = ""
    fix: Callable[[], str] | None = field(default=None, compare=False, repr=False)
    check: str = ""
    code: str = ""
    event_reason: str = DEFAULT_EVENT_REASON


def is_absence_a_fault(ipam: "IpamReport", *, on_kubernetes: bool) -> bool:
    """Whether unreachable owners of addresses call for action. A laptop may sleep while nobody misses its range."""
    return on_kubernetes or not ipam.get("Plentiful")


def pluralize(count: int, noun: str) -> str:
    """`1 container`, `2 containers`."""
    return f"{count} {noun}{'' if count == 1 else 's'}"


def abbreviate_names(names: list[str], limit: int = 6) -> str:
    """`a, b, c`, or `a, b and 7 more`."""
    return ", ".join(names[:limit]) + (f" and {len(names) - limit} more" if len(names) > limit else "")
