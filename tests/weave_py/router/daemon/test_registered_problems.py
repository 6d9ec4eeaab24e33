"""Problems that are set in the router appear once in its report and in `weave doctor`."""

import logging

from weave_py.router.daemon.checks import CHECKS
from weave_py.router.daemon.doctor_watch import DoctorWatch
from weave_py.router.daemon.examine import build_document, run_checks
from weave_py.router.daemon.problems.tasks import find_registered_problems
from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.daemon import Daemon
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType
from weave_py.shared.runtime.supervisor import Supervisor

FULL = ProblemType("disk-full", "state", Severity.ERROR, "the disk is full", "free space")
LOG = logging.getLogger("test")


def create_watch() -> DoctorWatch:
    return DoctorWatch(CheckedHost, lambda: (0, 0), tuple, LOG)


def list_codes(rows, *others):
    checks = [*others, *(check for check in CHECKS if check.run is find_registered_problems)]
    document = build_document(run_checks(CheckedHost({"Router": {}, "Findings": rows}), checks))
    return [row["Code"] for row in document["Findings"]]


def test_problem_that_a_check_finds_too_is_logged_and_reported_once(caplog):
    watch, problem = create_watch(), Problem(FULL, LOG)
    problem.set()
    for now in range(3):
        watch.record_round((FULL.describe(),), now)
    (row,) = watch.report()
    assert caplog.messages == ["the disk is full"]
    assert list_codes([row]) == list_codes([row], Check("state", lambda host: [FULL.describe()])) == ["disk-full"]
    problem.clear()
    assert watch.report() == []


def test_doctor_ignores_what_checks_of_this_or_an_older_router_found_earlier():
    watch = create_watch()
    for now in range(2):
        watch.record_round((FULL.describe(),), now)
    (row,) = watch.report()
    assert list_codes([row, {key: value for key, value in row.items() if key != "Code"}]) == []


def test_only_a_problem_declared_so_fails_readiness():
    daemon = Daemon(None, Supervisor(lambda: None, LOG))
    Problem(FULL, LOG).set()
    assert daemon.list_failures() == []
    Problem(FULL._replace(fails_ready=True), LOG).set()
    assert daemon.list_failures() == ["the disk is full"]
