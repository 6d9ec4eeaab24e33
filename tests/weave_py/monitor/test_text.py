"""The texts of `weave status mesh`."""

import pytest

from weave_py.monitor.mesh import LinkStatistics
from weave_py.monitor.text import format_statistics


@pytest.mark.parametrize(("seconds", "text"), [(0.00052, "0.52 ms"), (0.15, "150 ms"), (1.2, "1200 ms")])
def test_round_trip_time_is_shown_without_an_exponent(seconds: float, text: str) -> None:
    assert format_statistics(LinkStatistics(seconds))[0] == text
