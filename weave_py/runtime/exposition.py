"""Writes metrics in Prometheus's text format. Import it late: prometheus_client is slow to load."""

from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from weave_py.runtime.metrics import MetricFamily, list_families
from weave_py.runtime.totals import MonotonicCounters

if TYPE_CHECKING:
    from weave_py.runtime.report_types import Report

_TOTALS = MonotonicCounters()


def render_metrics(report: "Report", contributed: Iterable[MetricFamily] = ()) -> bytes:
    """The body of `/metrics`: the metrics of the report, of the components (`contributed`) and of the process."""
    return render_families(list_families(report, contributed))


def render_families(families: Iterable[MetricFamily]) -> bytes:
    """These metrics, and those of the process."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(FamilyCollector(lambda: families))
    for collector in (ProcessCollector, PlatformCollector, GCCollector):
        collector(registry=registry)
    return generate_latest(registry)


class FamilyCollector(Collector):
    def __init__(self, list_families: Callable[[], Iterable[MetricFamily]]) -> None:
        self._list_families = list_families

    def collect(self) -> Iterator[Metric]:
        for family in self._list_families():
            metric = Metric(family.name, family.help, family.kind)
            for suffix, labels, value in family.samples:
                metric.add_sample(family.name + suffix, labels, value)
            yield _TOTALS.accumulate(metric)
