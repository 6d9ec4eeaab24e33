"""Long calls leave time for others."""

import asyncio
from collections.abc import Callable
from typing import Any, cast

import pytest

from weave_py.daemon.paced import Paced


class Loop:
    """An event loop whose clock stands; it makes each call at once, and notes the wait."""

    def __init__(self) -> None:
        self.waits: list[float] = []

    def time(self) -> float:
        return 50.0

    def call_soon(self, call: Callable[..., None], *arguments: Any) -> None:
        self.call_later(0.0, call, *arguments)

    def call_later(self, wait: float, call: Callable[..., None], *arguments: Any) -> None:
        self.waits.append(wait)
        call(*arguments)


@pytest.mark.parametrize(("cost", "waits"), [(0.02, [0.08, 0.66]), (60.0, [1.0, 1.0]), (0.005, [0.0, 0.0])])
def test_the_pause_after_a_call(cost: float, waits: list[float]) -> None:
    """A thirtieth of a processor's time at most, half a quiet second included; nobody waits longer than a second."""
    loop, spent = Loop(), [0.0]
    paced = Paced(cast(asyncio.AbstractEventLoop, loop), lambda: spent[0])

    def write() -> None:
        spent[0] += cost

    for _ in range(3):
        paced(write)
    assert loop.waits == pytest.approx([0.0, *waits])
