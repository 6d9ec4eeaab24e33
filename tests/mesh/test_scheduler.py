"""Calls that are requested many times and made once, and timers that fire together."""

import pytest

from mesh.base.scheduler import Coalesced, until_beat
from tests.mesh.sim import Clock


def test_one_change_is_followed_at_once_and_many_together() -> None:
    clock = Clock()
    calls: list[float] = []
    made = Coalesced(clock, 0.1, lambda: calls.append(round(clock.now(), 2)), prompt=0.01)
    clock.run(5)
    for _ in range(100):
        made.request()
        clock.run(0.005)
    assert calls[:4] == [5.01, 5.02, 5.03, 5.04], "a change, and what follows from it"
    assert 7 <= len(calls) <= 9, "then ten a second at most"
    clock.run(2)
    before = len(calls)
    made.request()
    clock.run(0.02)
    assert len(calls) == before + 1


@pytest.mark.parametrize(("now", "wait"), [(100.0, 10.0), (101.5, 8.5), (109.5, 10.5), (109.9999, 10.0001)])
def test_timers_wait_for_the_common_beat(now: float, wait: float) -> None:
    """A timer that fires slightly early does not fire twice."""
    assert until_beat(10.0, now) == pytest.approx(wait)
