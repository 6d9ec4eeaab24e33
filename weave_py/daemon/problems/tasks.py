"""Checks whether the router or its tasks have failed."""

from collections.abc import Iterator

from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, error


def find_failed_tasks(host: CheckedHost) -> Iterator[Finding]:
    """Report the tasks that ended with an exception, whether or not the router has restarted them."""
    for problem in host.sections.get("Problems") or ():
        yield error(
            f"in the router, {problem}",
            "report this bug with the traceback in the router's log; restart the router if a feature has stopped",
            key=problem.partition(" ended with ")[0],
        )


def find_dead_router(host: CheckedHost) -> Iterator[Finding]:
    if host.router_died:
        yield error(
            "the router has ended without 'weave stop'",
            "read the end of its log, then run 'weave launch --resume' with your flags, or 'weave stop' to leave it so",
        )
