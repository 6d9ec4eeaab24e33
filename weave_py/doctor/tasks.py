"""Checks whether tasks of the router have failed."""

from collections.abc import Iterator

from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error


def find_failed_tasks(host: Host) -> Iterator[Finding]:
    """Tasks that ended with an exception; the router does not start them again."""
    for problem in host.said.get("Problems") or ():
        yield error(
            f"in the router, {problem}",
            "restart the router, and report this bug with the traceback in its log",
            key=problem.partition(" ended with ")[0],
        )
