"""Problems as records: each is declared once, and is set and cleared by the code that sees it.

    UNWRITTEN = ProblemType("routes-unwritten", "routes", Severity.ERROR, "no routes: {error}", "free table {table}")

    problem = Problem(UNWRITTEN, log)
    with problem.catch_errors(HostError, table=table):
        write_routes(table)

A check of the doctor sets nothing: it yields `UNWRITTEN.describe(...)` for what it finds.

A process has one registry, as it has one log, so that code which runs before any component exists can use it too.
Programs decide by a problem's code. Its wording may change in any release.

deploy/kubectl-weave contains this module, so it must run under Python 3.9.
"""

from __future__ import annotations

import contextlib
import logging
import time
from collections.abc import Callable, Iterator
from typing import NamedTuple

from mesh.base.text import sanitise_text
from weave_py.shared.runtime.finding import DEFAULT_EVENT_REASON, MAX_CHARACTERS, Finding, Severity


class ProblemType(NamedTuple):
    """The declaration of a kind of problem."""

    code: str
    check: str  # a subject of the doctor
    severity: Severity
    text: str  # this and `remedy` are templates for `str.format`
    remedy: str
    event_reason: str = DEFAULT_EVENT_REASON
    fails_ready: bool = False
    # For the reference, if `text` consists of values only.
    summary: str = ""
    # The types of a group are states of one problem, which the doctor tracks as one while it alternates between them.
    group: str = ""
    # The template for the log and other places with a single line, if it differs from `text`.
    line: str = ""

    def describe(self, subject: str = "", *, fix: Callable[[], str] | None = None, **values: object) -> Finding:
        """Return one occurrence.

        `subject` distinguishes it from others of this type, and stays while the values change.
        """
        what, remedy = (
            sanitise_text(template.format(subject=subject, **values), MAX_CHARACTERS)
            for template in (self.text, self.remedy)
        )
        key = f"{self.group or self.code} {subject}"
        return Finding(self.severity, what, remedy, key, fix, self.check, self.code, self.event_reason)


class ProblemRecord(NamedTuple):
    """A problem that is set, `since` a Unix time."""

    type: ProblemType
    finding: Finding
    since: float
    line: str


# The problems that are set, by group or code, and subject. Threads may use it, since each access is one operation on
# the dictionary.
_REGISTRY: dict[tuple[str, str], ProblemRecord] = {}


def list_problems() -> list[ProblemRecord]:
    """Return the problems that are set in this process, oldest first."""
    return list(_REGISTRY.copy().values())


class Problem:
    """One problem in the hands of its owner. Each change is logged once, even if the owner keeps no instance.

    An error that may be transient is logged at once, but enters the registry only when it has been set `threshold`
    times in a row.
    """

    def __init__(self, type: ProblemType, log: logging.Logger, subject: str = "", *, threshold: int = 1) -> None:
        self._type = type
        self._log = log
        self._subject = subject
        self._logged_type = type._replace(text=type.line or type.text)
        self._key = type.group or type.code, subject
        self._threshold = threshold
        self._count = 0
        self._record: ProblemRecord | None = None
        # The values of the last `set`; empty while the problem is cleared.
        self.values: dict[str, object] = {}

    @property
    def is_set(self) -> bool:
        return self._record is not None

    @property
    def error(self) -> str:
        """The value `error`; empty while the problem is cleared."""
        return str(self.values.get("error", ""))

    def set(self, **values: object) -> None:
        finding = self._type.describe(self._subject, fix=None, **values)
        line = self._logged_type.describe(self._subject, fix=None, **values).what
        previous = _REGISTRY.get(self._key, self._record)
        if previous is None or previous.finding != finding:
            self._log.log(logging.ERROR if finding.severity is Severity.ERROR else logging.WARNING, "%s", line)
        self._record = ProblemRecord(self._type, finding, previous.since if previous else time.time(), line)
        self.values = values
        self._count += 1
        if self._count >= self._threshold:
            _REGISTRY[self._key] = self._record

    def set_error(self, error: str) -> None:
        """Set the problem with the value `error`, or clear it if that is empty."""
        if error:
            self.set(error=error)
        else:
            self.clear()

    def clear(self) -> None:
        """Clear the problem, even if an earlier owner has set it, such as the last run of a restarted task."""
        self._record, self.values, self._count = None, {}, 0
        if record := _REGISTRY.pop(self._key, None):
            self._log.info("Resolved: %s", record.finding.what)

    @contextlib.contextmanager
    def catch_errors(self, *errors: type[Exception], **values: object) -> Iterator[None]:
        """Set the problem, with the value `error`, if the block raises one of these; clear it if it succeeds."""
        try:
            yield
        except errors as error:
            self.set(error=str(error), **values)
        else:
            self.clear()
