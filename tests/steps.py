"""Counts the lines of Python that a call executes: a measure of cost that does not depend on the machine.

Work inside one call of a C function, such as a regular expression or a copy, is not counted.
"""

import sys
from collections.abc import Callable
from types import FrameType
from typing import Any


class TooManyStepsError(BaseException):
    """The call exceeded its limit. It is no `Exception`, so the code under test does not catch it."""


def count_steps(call: Callable[[], object], limit: int = 10_000_000) -> int:
    """Run `call` and return its number of steps. Beyond `limit` it is interrupted with TooManyStepsError."""
    steps = 0

    def count_step(frame: FrameType, event: str, argument: object) -> Any:
        nonlocal steps
        steps += 1
        if steps > limit:
            raise TooManyStepsError(f"more than {limit} steps")
        return count_step

    previous = sys.gettrace()
    sys.settrace(count_step)
    try:
        call()
    finally:
        sys.settrace(previous)
    return steps
