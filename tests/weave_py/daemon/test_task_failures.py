"""A task that ends with an exception is logged and reported, unless its creator handles the exception."""

import asyncio
import gc
import logging
from collections.abc import Awaitable, Callable

import pytest
import uvloop

from lab.router import wait_until
from tests.clusters import cluster
from weave_py.daemon.task_failures import TaskFailures
from weave_py.doctor.check import Host
from weave_py.doctor.tasks import find_failed_tasks


async def fail(text: str = "broken") -> None:
    raise ValueError(text)


async def fail_last() -> None:
    raise KeyError("last")


def list_problems(scenario: Callable[[], Awaitable[object]]) -> list[str]:
    """The problems that a scenario causes. A final failure shows that all earlier tasks have been checked."""

    async def main() -> list[str]:
        failures = TaskFailures(logging.getLogger("tasks"))
        failures.install(asyncio.get_running_loop())
        held = [await scenario(), asyncio.create_task(fail_last())]
        while not any("fail_last" in line for line in failures.list_problems()):
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.05)
        held.clear()
        return [line for line in failures.list_problems() if "fail_last" not in line]

    return uvloop.run(main())


def test_task_that_is_still_referenced_is_reported(caplog: pytest.LogCaptureFixture) -> None:
    async def start_tasks() -> object:
        return [asyncio.ensure_future(fail("\x1b[2J")) for _ in range(3)]

    assert list_problems(start_tasks) == [r"task fail ended with ValueError('\x1b[2J')"]
    gc.collect()
    assert [record.exc_info[0] for record in caplog.records if record.exc_info].count(ValueError) == 3


def test_handled_exceptions_and_cancellations_are_not_reported() -> None:
    async def handle_errors() -> None:
        with pytest.raises(ValueError, match="broken"):
            await asyncio.create_task(fail(), name="named")
        await asyncio.gather(fail(), fail(), return_exceptions=True)
        (done,), _ = await asyncio.wait([asyncio.create_task(fail())])
        assert done.exception()
        asyncio.create_task(asyncio.sleep(9)).cancel()

    assert list_problems(handle_errors) == []


def test_failed_job_of_an_executor_is_reported() -> None:
    async def start_job() -> None:
        await asyncio.wait([asyncio.get_running_loop().run_in_executor(None, int, "x")])
        await asyncio.sleep(0.05)
        gc.collect()

    (problem,) = list_problems(start_job)
    assert problem.startswith("a background job ended with ValueError")


def test_router_logs_and_reports_a_failed_task(monkeypatch: pytest.MonkeyPatch) -> None:
    with cluster() as made:
        # The task that notifies systemd cannot convert so many digits.
        monkeypatch.setenv("WATCHDOG_USEC", "9" * 400)
        made.start(1, [])
        router = made.routers[1]
        wait_until("the report lists the task", lambda: bool(router.report()["Problems"]), 30)
        (finding,) = find_failed_tasks(Host(router.report()))
        assert finding.what.startswith("in the router, task show_life ended with OverflowError")
        assert "task show_life ended with an unexpected error" in router.log and "Traceback" in router.log
