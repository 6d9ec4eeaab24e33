"""Supervises tasks: every failure is logged with its traceback, counted, and listed in the report's `Problems`.

A component's task is restarted with exponential backoff. If it keeps failing, the router becomes unready and then
stops, so that its service manager replaces the process. The kernel continues to forward, as after any stop.

Tasks that services create themselves cannot be restarted, but their failures are recorded as well. asyncio reports an
unretrieved exception only when the task is garbage collected, which never happens while its owner holds a reference.
A task factory sees every task of the event loop, so the services need not know this module.

Loops that process input from peers, clients or Docker catch their own exceptions, so that such input cannot stop the
router. They log the traceback, and a filter on the log records the failure.
"""

import asyncio
import contextlib
import logging
import math
import signal
import time
from collections import Counter
from collections.abc import Awaitable, Callable, Generator, Iterable, Iterator
from typing import Any

from mesh.base.text import sanitise_text
from mesh.base.timers import Backoff
from weave_py.shared.runtime.component import Component, Detail, Report, Tasks
from weave_py.shared.runtime.metrics import MetricFamily, counter
from weave_py.shared.runtime.timing import TIMING

_TASK_RESTART = Backoff(0.5, 30.0)
_TASK_MAX_RESTARTS = 7  # in a row, which takes a minute; a shorter fault does not stop the router
_TASK_CANCEL_TIMEOUT_S = 0.2  # short, because a replacing router waits meanwhile
# A waiter such as `asyncio.wait` needs a few iterations of the event loop until it retrieves an exception.
_GRACE_STEPS, _GRACE_STEP_S = 5, 0.02
_RECORDED = {"recorded": True}


class _ObservedTask(asyncio.Task[Any]):
    """A task that records whether any code has taken responsibility for its outcome."""

    observed = False

    def __await__(self) -> Generator[Any, None, Any]:
        self.observed = True
        return super().__await__()

    def result(self) -> Any:
        self.observed = True
        return super().result()

    def exception(self) -> BaseException | None:
        self.observed = True
        return super().exception()

    def cancel(self, msg: object = None) -> bool:
        self.observed |= self.done()
        return super().cancel(msg)


class Supervisor(Component):
    """The long-running tasks and the unexpected errors of one event loop. `stop_router` is called as a last resort.

    With `fails_fast`, it is called at a task's first failure, and no error is hidden: the errors of components are
    raised, and cancelled tasks are awaited to their end.
    """

    def __init__(
        self,
        stop_router: Callable[[], None],
        log: logging.Logger,
        clock: Callable[[], float] = time.monotonic,
        sleep: Callable[[float], Awaitable[None]] = asyncio.sleep,
        *,
        fails_fast: bool = False,
    ) -> None:
        self._fails_fast = fails_fast
        self._stop_router = stop_router
        self._log = log
        self._clock = clock
        self._sleep = sleep
        self._tasks: list[asyncio.Task[None]] = []
        self._failure_counts: Counter[str] = Counter()
        # For each task name, the latest failure and the time until which it is reported.
        self._problems: dict[str, tuple[str, float]] = {}
        self.fatal_failures: list[str] = []

    def start_tasks(self, tasks: Tasks) -> None:
        """Run each task until it returns or `cancel_tasks` is called."""
        for name, run in tasks.items():
            self._failure_counts.setdefault(name, 0)
            self._tasks.append(asyncio.create_task(self._supervise_task(name, run), name=name))

    async def cancel_tasks(self) -> None:
        """Cancel the supervised tasks, and give them a moment to clean up."""
        for task in self._tasks:
            task.cancel()
        if self._tasks:
            done, _ = await asyncio.wait(self._tasks, timeout=None if self._fails_fast else _TASK_CANCEL_TIMEOUT_S)
            for task in done:
                if not task.cancelled() and task.exception():
                    self._record_failure(task.get_name(), task.exception())

    async def _supervise_task(self, name: str, run: Callable[[], Awaitable[object]]) -> None:
        failures, supervising = 0, asyncio.current_task()
        assert supervising is not None
        while True:
            started = self._clock()
            try:
                # Each attempt has its own task, so that it cannot change this task's count of cancellations.
                await asyncio.ensure_future(run())
                return
            except (Exception, asyncio.CancelledError) as error:
                if supervising.cancelling():
                    raise
                # A CancelledError that gets here has leaked from a future that the attempt awaited.
                if self._fails_fast:
                    self._record_failure(name, error)
                    self.fatal_failures.append(f"task {name} has failed")
                    self._stop_router()
                    return
                failures = 1 if self._clock() - started >= TIMING.task_stable_after else failures + 1
                if failures > _TASK_MAX_RESTARTS:
                    self._record_failure(name, error)
                    break
                self._record_failure(name, error, restarting=True)
            await self._sleep(_TASK_RESTART.delay(failures))
        self.fatal_failures.append(f"task {name} has failed {failures} times in a row")
        self._log.critical("%s; stopping the router", self.fatal_failures[-1])
        await self._sleep(TIMING.unready_before_exit)
        self._stop_router()

    @contextlib.contextmanager
    def isolate_failure(self, step: str, component: Component) -> Iterator[None]:
        """Record an exception in one component's step, so that the caller can continue with the others."""
        try:
            yield
        except Exception:
            if self._fails_fast:
                raise
            self._log.exception("the %s of component %s failed", step, type(component).__name__)

    def _record_failure(self, name: str, error: BaseException | None, *, restarting: bool = False) -> None:
        outcome, memory = ("; the router restarts it", TIMING.task_problem_memory) if restarting else ("", math.inf)
        self._add_problem(name, f"task {name} ended with {error!r}{outcome}", memory)
        self._log.error("task %s ended with an unexpected error%s", name, outcome, exc_info=error, extra=_RECORDED)

    def _add_problem(self, name: str, text: str, memory: float) -> None:
        self._failure_counts[name] += 1
        self._problems[name] = sanitise_text(text), self._clock() + memory

    # --- tasks and callbacks that services create ---

    def observe_loop(self, loop: asyncio.AbstractEventLoop) -> None:
        """Record the failures of the loop's callbacks, and of all tasks that it creates from now on."""
        loop.set_task_factory(self._create_task)
        loop.set_exception_handler(self._on_loop_error)

    def observe_log(self) -> None:
        """Record the tracebacks in the log. A filter on the logger itself would miss its children's records."""
        for handler in self._log.handlers:
            handler.filters.insert(0, self)

    def filter(self, record: logging.LogRecord) -> bool:
        """As a filter of the log, record each exception that its catcher has logged with a traceback."""
        if record.exc_info and not hasattr(record, "recorded"):
            self._add_problem("handler", f"{record.getMessage()}: {record.exc_info[1]!r}", TIMING.task_problem_memory)
        return True

    def _create_task(self, loop: asyncio.AbstractEventLoop, coroutine: Any, **options: Any) -> _ObservedTask:
        # Which options exist depends on the versions of Python and uvloop; None is the default of each.
        task = _ObservedTask(
            coroutine, loop=loop, **{key: value for key, value in options.items() if value is not None}
        )
        task.add_done_callback(self._check_outcome)
        return task

    def _check_outcome(self, task: _ObservedTask, steps: int = _GRACE_STEPS) -> None:
        if task.observed or task.cancelled() or (error := asyncio.Task.exception(task)) is None:
            return
        if steps:
            task.get_loop().call_later(_GRACE_STEP_S, self._check_outcome, task, steps - 1)
        else:
            self._record_failure(getattr(task.get_coro(), "__qualname__", self.name), error)

    def _on_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        # A timer that rearms itself is long-running too. A future here is no task, but a job in a thread, for example.
        if "exception" in context and ("future" in context or "handle" in context):
            self._record_failure("job" if "future" in context else "callback", context["exception"])
        else:
            self._log.error("unexpected error: %s", context.get("message"), exc_info=context.get("exception"))

    # --- status ---

    def report(self, detail: Detail) -> Report:
        problems = {name: text for name, (text, until) in self._problems.items() if self._clock() < until}
        return {"Problems": list(problems.values()), "FailedTasks": list(problems)} if problems else {"Problems": []}

    def metrics(self) -> Iterable[MetricFamily]:
        yield counter("weave_task_failures", "Unexpected errors of background tasks.", self._failure_counts, "task")

    def list_failures(self) -> list[str]:
        return self.fatal_failures


def supervise_process(log: logging.Logger) -> tuple[Supervisor, asyncio.Event]:
    """Supervise the running loop and the log. The event is set by SIGTERM, by SIGINT, or if a task keeps failing."""
    loop, stopping = asyncio.get_running_loop(), asyncio.Event()
    supervisor = Supervisor(stopping.set, log)
    supervisor.observe_loop(loop)
    supervisor.observe_log()
    for number in (signal.SIGTERM, signal.SIGINT):
        loop.add_signal_handler(number, stopping.set)
    return supervisor, stopping
