"""Counters whose sources end or restart never fall."""

from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily

from weave_py.runtime.exposition import MonotonicCounters


def test_total_is_the_sum_of_the_increases() -> None:
    totals, found = MonotonicCounters(), []
    for readings in ([5], [5, 2], [3], [4], [], [1]):
        family = CounterMetricFamily("frames", "", labels=["peer"])
        for reading in readings:
            family.add_metric(["a"], reading)
        found.append([(sample.name, sample.value) for sample in totals.accumulate(family).samples])
    assert found == [[("frames_total", total)] if total else [] for total in (5, 7, 7, 8, 0, 9)]


def test_gauge_may_fall() -> None:
    totals = MonotonicCounters()
    assert [totals.accumulate(GaugeMetricFamily("g", "", value)).samples[0].value for value in (2, 1)] == [2, 1]
