"""Checks whether tasks of the router have failed."""

from collections.abc import Iterator

from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding, error


def find_failed_tasks(host: CheckedHost) -> Iterator[Finding]:
    """Report the tasks that ended with an exception, whether or not the router has restarted them."""
    for problem in host.sections.get("Problems") or ():
        yield error(
            f"in the router, {problem}",
            "report this bug with the traceback in the router's log; restart the router if a feature has stopped",
            key=problem.partition(" ended with ")[0],
        )
