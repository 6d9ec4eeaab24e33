"""Checks whether the router or its tasks have failed."""

from collections.abc import Iterator
from dataclasses import replace

from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

TASK_FAILED = ProblemType(
    "task-failed",
    "state",
    Severity.ERROR,
    "in the router, {problem}",
    "report this bug with the traceback in the router's log; restart the router if a feature has stopped",
    event_reason="TaskFailed",
)
ROUTER_DIED = ProblemType(
    "router-died",
    "state",
    Severity.ERROR,
    "the router has ended without 'weave stop'",
    "read the end of its log, then run 'weave launch --resume' with your flags, or 'weave stop' to leave it so",
)
_SERVICE_REMEDY = "read 'journalctl -u weave' and correct the cause, then run 'systemctl restart weave'"


def find_failed_tasks(host: CheckedHost) -> Iterator[Finding]:
    """Report the tasks that ended with an exception, whether or not the router has restarted them."""
    problems = host.sections.get("Problems") or []
    # The names are absent while no task has failed.
    for name, problem in zip(host.sections.get("FailedTasks", problems), problems, strict=True):
        yield TASK_FAILED.describe(name, problem=problem)


def find_registered_problems(host: CheckedHost) -> Iterator[Finding]:
    """The problems that are set in the router. Its other findings are from checks, which the caller runs anew."""
    for row in host.sections.get("Findings") or ():
        if row.get("Registered"):
            yield Finding(Severity(row["Severity"]), row["What"], row["Remedy"], check=row["Check"], code=row["Code"])


def find_dead_router(host: CheckedHost) -> Iterator[Finding]:
    if host.router_died:
        finding = ROUTER_DIED.describe()
        yield replace(finding, remedy=_SERVICE_REMEDY) if host.service_fails else finding
