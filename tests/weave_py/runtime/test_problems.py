"""The registry of problems."""

import asyncio
import logging

import pytest

from weave_py.runtime import waiting
from weave_py.runtime.finding import Severity
from weave_py.runtime.problems import Problem, ProblemType, list_problems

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
    problem = Problem(FULL, LOG, "/a", log_text="{error}; trying again", threshold=2)
    problem.set(error="full")
    problem.clear()
    problem.set(error="full")
    assert (list_problems(), caplog.messages) == ([], ["full; trying again"] * 2)
    problem.set(error="full")
    assert [record.finding.what for record in list_problems()] == ["/a: full"]


def test_failing_step_is_a_problem_until_it_keeps_running(monkeypatch):
    monkeypatch.setattr(waiting, "_RECOVERY_S", 0)
    monkeypatch.setattr(waiting, "until_aligned_tick", lambda interval, now: 0)
    counts = []

    async def watch():
        counts.append(len(list_problems()))
        if len(counts) <= 3:
            raise OSError("full")
        await asyncio.sleep(0.01)
        counts.append(len(list_problems()))
        raise KeyError

    with pytest.raises(KeyError):
        asyncio.run(waiting.repeat(watch, lambda: 0, LOG))
    assert counts == [0, 0, 0, 1, 0]
