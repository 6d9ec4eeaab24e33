"""Writes metrics in Prometheus's text format. Import it late: prometheus_client is slow to load."""

from collections import Counter, OrderedDict
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from weave_py.runtime.metrics import MetricFamily, list_families

if TYPE_CHECKING:
    from weave_py.runtime.report_types import Report

# Above this many series, the least recently seen ones are evicted. They restart at zero if they return.
_MAX_SERIES = 100_000
Labels = tuple[tuple[str, str], ...]


class MonotonicCounters:
    """Keeps the counters of one process monotonic.

    Many are read from objects that end or are replaced, such as connections, pods and kernel tables. Prometheus treats
    any decrease as a counter reset, and `rate()` then shows the whole value as a burst. Each series is therefore the
    sum of the increases between its readings. Source: Prometheus, "Metric types".
    """

    def __init__(self) -> None:
        # The last reading of each family's series.
        self._readings: dict[str, Counter[Labels]] = {}
        self._totals: OrderedDict[tuple[str, Labels], float] = OrderedDict()

    def accumulate(self, family: Metric) -> Metric:
        """Replace a counter's readings by totals. Readings with equal labels are added; other types pass unchanged."""
        if family.type != "counter":
            return family
        readings: Counter[Labels] = Counter()
        for sample in family.samples:
            readings.update({tuple(sample.labels.items()): sample.value})
        before, self._readings[family.name] = self._readings.get(family.name, Counter()), readings
        family.samples = []
        for labels, reading in readings.items():
            total = self._totals.pop((family.name, labels), 0.0) + max(0, reading - before[labels])
            self._totals[family.name, labels] = total
            family.add_sample(f"{family.name}_total", dict(labels), total)
        while len(self._totals) > _MAX_SERIES:
            self._totals.popitem(last=False)
        return family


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
