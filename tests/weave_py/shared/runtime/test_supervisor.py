"""A failed task is logged, counted, reported and restarted; one that keeps failing stops the router."""

import asyncio
import gc
import logging
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
import uvloop

from lab.router import wait_until
from tests.clusters import cluster
from tests.namespaces import run
from tests.weave_py.router.daemon.injection import inject
from weave_py.router.daemon.problems.tasks import find_failed_tasks
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.component import Detail
from weave_py.shared.runtime.supervisor import Supervisor
from weave_py.shared.runtime.timing import TIMING

LOG = logging.getLogger("tasks")


class Harness:
    """A supervisor on a fake clock. `sleeps` has each wait with whether the router was unready during it."""

    def __init__(self) -> None:
        self.now = 0.0
        self.sleeps: list[tuple[float, bool]] = []
        self.ended = asyncio.Event()
        self.stopped_router = False
        self.supervisor = Supervisor(self._stop_router, LOG, lambda: self.now, self._advance_clock)

    def _stop_router(self) -> None:
        self.stopped_router = True
        self.ended.set()

    async def _advance_clock(self, seconds: float) -> None:
        self.sleeps.append((seconds, bool(self.supervisor.list_failures())))
        self.now += seconds

    async def supervise(self, lifetimes: list[float], error: BaseException | None = None) -> None:
        """Supervise a task that fails after each of these lifetimes, and then returns."""

        async def work() -> None:
            if not lifetimes:
                self.ended.set()
                return
            self.now += lifetimes.pop(0)
            raise error or ValueError("broken")

        self.supervisor.start_tasks({"worker": work})
        await asyncio.wait_for(self.ended.wait(), 60)
        await self.supervisor.cancel_tasks()

    @property
    def problems(self) -> list[str]:
        return self.supervisor.report(Detail.BRIEF)["Problems"]

    @property
    def counts(self) -> dict[str, float]:
        (family,) = self.supervisor.metrics()
        return {labels["task"]: value for _, labels, value in family.samples}


async def test_task_that_returns_is_neither_restarted_nor_reported() -> None:
    harness = Harness()
    await harness.supervise([])
    assert (harness.sleeps, harness.problems, harness.counts) == ([], [], {"worker": 0})


@pytest.mark.parametrize(
    "error", [ValueError("broken"), asyncio.CancelledError()], ids=["error", "leaked cancellation"]
)
async def test_failed_task_is_logged_counted_reported_and_restarted(error, caplog: pytest.LogCaptureFixture) -> None:
    harness = Harness()
    await harness.supervise([0, 0], error)
    assert [record.exc_info[0] for record in caplog.records] == [type(error)] * 2
    assert harness.counts == {"worker": 2}
    (finding,) = find_failed_tasks(CheckedHost({"Problems": harness.problems}))
    assert finding.what == f"in the router, task worker ended with {error!r}; the router restarts it"
    assert not harness.stopped_router
    harness.now += TIMING.task_problem_memory
    assert harness.problems == []


async def test_task_that_recovers_at_the_last_restart_leaves_the_router_ready() -> None:
    harness = Harness()
    await harness.supervise([0] * 7)
    assert harness.sleeps == [(seconds, False) for seconds in (0.5, 1, 2, 4, 8, 16, 30)]
    assert not harness.stopped_router


async def test_task_that_keeps_failing_makes_the_router_unready_and_then_stops_it() -> None:
    harness = Harness()
    await harness.supervise([TIMING.task_stable_after - 1] * 20)
    assert harness.sleeps[7:] == [(TIMING.unready_before_exit, True)]
    assert harness.supervisor.list_failures() == ["task worker has failed 8 times in a row"]
    assert harness.stopped_router and harness.counts == {"worker": 8}


async def test_task_that_ran_stably_restarts_with_the_initial_delay() -> None:
    harness = Harness()
    await harness.supervise([0, 0, TIMING.task_stable_after] * 5)
    assert [seconds for seconds, _ in harness.sleeps] == [0.5, 1, 0.5, *[1, 2, 0.5] * 4]


async def test_task_that_fails_while_it_is_cancelled_is_not_restarted(caplog: pytest.LogCaptureFixture) -> None:
    harness, attempts = Harness(), asyncio.Queue()

    async def fail_in_cleanup() -> None:
        attempts.put_nowait(asyncio.current_task())
        try:
            await asyncio.Event().wait()
        finally:
            raise ValueError("cleanup")

    harness.supervisor.start_tasks({"worker": fail_in_cleanup})
    attempt = await attempts.get()
    await harness.supervisor.cancel_tasks()
    assert attempt.done() and attempts.empty() and harness.sleeps == []
    assert [record.exc_info[0] for record in caplog.records] == [ValueError]


# --- tasks and callbacks that services create ---


async def fail(text: str = "broken") -> None:
    raise ValueError(text)


async def fail_last() -> None:
    raise KeyError("last")


def list_problems(scenario: Callable[[], Awaitable[object]]) -> list[str]:
    """The problems that a scenario causes. A final failure shows that all earlier tasks have been checked."""

    async def main() -> list[str]:
        harness = Harness()
        harness.supervisor.observe_loop(asyncio.get_running_loop())
        held = [await scenario(), asyncio.create_task(fail_last())]
        while not any("fail_last" in line for line in harness.problems):
            await asyncio.sleep(0.01)
        await asyncio.sleep(0.05)
        held.clear()
        return [line for line in harness.problems if "fail_last" not in line]

    return uvloop.run(main())


def test_failed_task_that_is_still_referenced_is_reported(caplog: pytest.LogCaptureFixture) -> None:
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
        inspected, awaited, unwrapped, abandoned = tasks = [asyncio.create_task(fail()) for _ in range(4)]
        await asyncio.wait(tasks)
        assert inspected.exception()
        with pytest.raises(ValueError, match="broken"):
            await awaited
        with pytest.raises(ValueError, match="broken"):
            unwrapped.result()
        abandoned.cancel()
        asyncio.create_task(asyncio.sleep(9)).cancel()

    assert list_problems(handle_errors) == []


async def test_logged_exception_is_reported_once_and_does_not_stop_the_router(monkeypatch: pytest.MonkeyPatch) -> None:
    harness = Harness()
    monkeypatch.setattr(LOG, "handlers", [logging.StreamHandler()])
    harness.supervisor.observe_log()
    await harness.supervise([1])
    LOG.error("an expected error")
    assert len(harness.problems) == 1
    for _ in range(20):
        LOG.getChild("dns").error("unexpected error while %s", "polling", exc_info=KeyError("x"))
    assert harness.problems[1:] == ["unexpected error while polling: KeyError('x')"]
    assert not harness.supervisor.list_failures()


def test_failed_executor_job_and_timer_are_reported() -> None:
    async def start_jobs() -> None:
        asyncio.get_running_loop().call_later(0.001, int, "x")
        await asyncio.wait([asyncio.get_running_loop().run_in_executor(None, int, "x")])
        await asyncio.sleep(0.05)
        gc.collect()

    subjects = [problem.partition("(")[0] for problem in sorted(list_problems(start_jobs))]
    assert subjects == ["task callback ended with ValueError", "task job ended with ValueError"]


# --- a real router ---

# The heap's task fails once, and always after the file "broken" appears. The pause before the exit lasts until "exit".
FAULTY_HEAP = """
import asyncio, functools, os
from weave_py.shared.runtime.heap import Heap
from weave_py.shared.runtime.supervisor import Supervisor
from weave_py.shared.runtime.timing import TIMING

async def await_file(name):
    while not os.path.exists(name):
        await asyncio.sleep(0.05)

async def run(heap):
    if hasattr(heap, "failed"):
        await await_file("broken")
    heap.failed = True
    raise ZeroDivisionError("injected")

async def sleep(seconds):
    if seconds == TIMING.unready_before_exit:
        await await_file("exit")

Heap.run = run
Supervisor.__init__ = functools.partialmethod(Supervisor.__init__, sleep=sleep)
"""


@pytest.mark.release
def test_router_survives_one_failure_and_exits_after_many(tmp_path: Path) -> None:
    with cluster(fastdp=True) as routers:
        router = routers.start(1, [], build=inject(tmp_path, FAULTY_HEAP))
        wait_until("the report lists the task", lambda: bool(router.report()["Problems"]), 30)
        assert "task heap ended with ZeroDivisionError('injected')" in router.weave("doctor", check=False)
        assert "task heap ended with an unexpected error" in router.log and "Traceback" in router.log
        assert router.metric('weave_task_failures_total{task="heap"}') == 1
        assert router.get("/ready") == "ready\n"
        devices = run("ip", "-n", router.host.namespace, "-brief", "link", "show", "type", "vxlan")

        router.post("/connect", f"peer={routers.address(2)}")
        (router.directory / "broken").touch()
        wait_until("it is unready", lambda: router.get("/ready") == "task heap has failed 8 times in a row\n", 30)
        assert router.request("GET", "/ready").status == 503
        (router.directory / "exit").touch()
        assert router.process.wait(60) == 1
        assert "received SIGINT/SIGTERM" not in router.log
        assert run("ip", "-n", router.host.namespace, "-brief", "link", "show", "type", "vxlan") == devices
        assert f"using persisted peer list: [{routers.address(2)}]" in routers.start(1, []).log
