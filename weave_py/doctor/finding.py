"""One finding of `weave doctor`."""

from collections.abc import Callable
from dataclasses import dataclass, field
from enum import StrEnum

from mesh.base.text import legible

# Findings quote names of interfaces, processes and files, which are any bytes. A remedy may list hundreds of routes.
_MAX_CHARACTERS = 1 << 16


class Severity(StrEnum):
    """Error: something does not work. Warning: it will fail when needed, or costs more than necessary."""

    ERROR = "error"
    WARNING = "warning"


@dataclass(frozen=True, slots=True)
class Finding:
    """What is wrong, in one line with the value, and the remedy, if possible a single command.

    `key` identifies the finding while figures in `what` change; by default `what` does. `fix` repairs it safely and
    returns what it did; `weave doctor --fix` calls it as root. `check` is filled in from the table.
    """

    severity: Severity
    what: str
    remedy: str
    key: str = ""
    fix: Callable[[], str] | None = field(default=None, compare=False, repr=False)
    check: str = ""


def error(what: str, remedy: str, *, key: str = "", fix: Callable[[], str] | None = None) -> Finding:
    """A finding: something does not work."""
    return Finding(Severity.ERROR, legible(what, _MAX_CHARACTERS), legible(remedy, _MAX_CHARACTERS), key, fix)


def warning(what: str, remedy: str, *, key: str = "", fix: Callable[[], str] | None = None) -> Finding:
    """A finding: something will fail when needed, or costs more than necessary."""
    return Finding(Severity.WARNING, legible(what, _MAX_CHARACTERS), legible(remedy, _MAX_CHARACTERS), key, fix)
