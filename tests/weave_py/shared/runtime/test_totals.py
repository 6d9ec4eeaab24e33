"""Counters whose sources end or restart never fall."""

from weave_py.shared.runtime.exposition import MonotonicCounters
from weave_py.shared.runtime.metrics import MetricFamily, gauge


def test_total_is_the_sum_of_the_increases() -> None:
    totals, found = MonotonicCounters(), []
    for readings in ([5], [5, 2], [3], [4], [], [1]):
        family = MetricFamily("counter", "frames", "", [("", {"peer": "a"}, reading) for reading in readings])
        found.append(totals.accumulate(family).samples)
    assert found == [[("_total", {"peer": "a"}, total)] if total else [] for total in (5, 7, 7, 8, 0, 9)]


def test_gauge_may_fall() -> None:
    totals = MonotonicCounters()
    assert [totals.accumulate(gauge("g", "", value)).samples[0][2] for value in (2, 1)] == [2, 1]
