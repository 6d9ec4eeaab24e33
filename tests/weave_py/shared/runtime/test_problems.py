"""The registry of problems."""

import logging

import pytest

from mesh.base.notices import Notices
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.problems import Problem, ProblemType, list_problems

FULL = ProblemType("disk-full", "state", Severity.ERROR, "{subject}: {error}", "free space on {subject}")
LOG = logging.getLogger("test")


def test_problem_is_logged_once_for_each_change(caplog):
    caplog.set_level(logging.INFO)
    problem = Problem(FULL, LOG, "/a")
    for error in ("full", "full", "{read-only}"):
        problem.set(error=error)
    problem.clear()
    problem.clear()
    assert caplog.messages == ["/a: full", "/a: {read-only}", "Resolved: /a: {read-only}"]


def test_subjects_are_cleared_separately_and_by_any_owner():
    for subject in ("/a", "/b"):
        Problem(FULL, LOG, subject).set(error="full")
    Problem(FULL, LOG, "/a").clear()
    assert [record.finding.remedy for record in list_problems()] == ["free space on /b"]


def test_only_the_named_errors_are_caught():
    problem = Problem(FULL, LOG)
    with problem.catch_errors(OSError):
        raise OSError("full")
    with pytest.raises(KeyError), problem.catch_errors(OSError):
        raise KeyError
    assert problem.values == {"error": "full"}
    with problem.catch_errors(OSError):
        pass
    assert list_problems() == []


def test_transient_error_is_logged_and_only_a_lasting_one_is_registered(caplog):
    problem = Problem(FULL._replace(line="{error}; trying again"), LOG, "/a", threshold=2)
    problem.set(error="full")
    problem.clear()
    problem.set(error="full")
    assert (list_problems(), caplog.messages) == ([], ["full; trying again"] * 2)
    problem.set(error="full")
    assert [record.finding.what for record in list_problems()] == ["/a: full"]


def test_notice_is_logged_once_until_it_ends_and_is_no_problem(caplog):
    notices = Notices(LOG, logging.WARNING)
    for texts in (["a"], ["a", "b"], [""], ["a"]):
        notices.replace(*texts)
    assert (caplog.messages, list_problems()) == (["a", "b", "a"], [])
