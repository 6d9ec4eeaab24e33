"""Logs every task that ends with an exception which nobody retrieves, and lists it in the report's `Problems`.

asyncio reports such a task only when it is garbage collected, which never happens while its owner holds a reference.
A task factory sees all tasks of the event loop, so the packages that create them need not know this module.
"""

import asyncio
import logging
from collections.abc import Coroutine, Generator
from typing import Any, TypeVar

from mesh.base.text import legible

_T = TypeVar("_T")
# A waiter such as `asyncio.wait` needs a few iterations of the event loop until it retrieves an exception.
_GRACE_STEPS, _GRACE_STEP_S = 5, 0.02


class TaskFailures:
    """The unexpected errors of one event loop."""

    def __init__(self, log: logging.Logger) -> None:
        self._log = log
        # The latest error of each coroutine function, so that the list is bounded.
        self._problems: dict[str, str] = {}

    def install(self, loop: asyncio.AbstractEventLoop) -> None:
        """Observe all tasks that the loop creates from now on, and its callbacks."""
        loop.set_task_factory(self._create_task)
        loop.set_exception_handler(self._log_loop_error)

    def list_problems(self) -> list[str]:
        """One line for each kind of task that failed."""
        return list(self._problems.values())

    def _create_task(
        self, loop: asyncio.AbstractEventLoop, work: Coroutine[Any, Any, _T] | Generator[Any, None, _T], **options: Any
    ) -> "asyncio.Task[_T]":
        # Which options exist depends on the versions of Python and uvloop; None is the default of each.
        given = {name: value for name, value in options.items() if value is not None}
        task = asyncio.Task(work, loop=loop, **given)
        task.add_done_callback(self._check_task)
        return task

    def _check_task(self, task: "asyncio.Task[Any]", steps: int = _GRACE_STEPS) -> None:
        # asyncio clears this flag when the exception is retrieved. It has no public equivalent.
        if not task._log_traceback:
            return
        if steps:
            task.get_loop().call_later(_GRACE_STEP_S, self._check_task, task, steps - 1)
        else:
            self._record_failure(f"task {getattr(task.get_coro(), '__qualname__', 'without a name')}", task.exception())

    def _log_loop_error(self, loop: asyncio.AbstractEventLoop, context: dict[str, Any]) -> None:
        if "future" in context and "exception" in context:
            # The future of `run_in_executor`, for example, is no task.
            self._record_failure("a background job", context["exception"])
        else:
            self._log.error("unexpected error: %s", context.get("message"), exc_info=context.get("exception"))

    def _record_failure(self, subject: str, error: BaseException | None) -> None:
        self._problems[subject] = legible(f"{subject} ended with {error!r}")
        self._log.error("%s ended with an unexpected error", subject, exc_info=error)
