"""Writes metrics in Prometheus's text format. Import it late: prometheus_client is slow to load. Sans-IO."""

from collections import OrderedDict
from collections.abc import Callable, Iterable, Iterator

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import Metric
from prometheus_client.registry import Collector

from weave_py.shared.runtime.metrics import MetricFamily

# Above this many series, the least recently seen ones are evicted. They restart at zero if they return.
_MAX_SERIES = 100_000
# A family's name, the names of the labels, and their values. Nested tuples would take megabytes in a large mesh.
_Series = tuple[str, ...]


class MonotonicCounters:
    """Keeps the counters of one process monotonic.

    Many are read from objects that end or are replaced, such as connections, pods and kernel tables. Prometheus treats
    any decrease as a counter reset, and `rate()` then shows the whole value as a burst. Each series is therefore the
    sum of the increases between its readings. Source: Prometheus, "Metric types".
    """

    def __init__(self) -> None:
        # The last reading of each family's series.
        self._readings: dict[str, dict[_Series, float]] = {}
        self._totals: OrderedDict[_Series, float] = OrderedDict()

    def accumulate(self, family: MetricFamily) -> MetricFamily:
        """Replace a counter's readings by totals. Readings with equal labels are added; other types pass unchanged."""
        if family.kind != "counter":
            return family
        readings: dict[_Series, float] = {}
        label_sets = {}
        for _, labels, value in family.samples:
            series = (family.name, *labels, *labels.values())
            readings[series], label_sets[series] = readings.get(series, 0) + value, labels
        before, self._readings[family.name] = self._readings.get(family.name, {}), readings
        samples = []
        for series, reading in readings.items():
            total = self._totals.pop(series, 0.0) + max(0, reading - before.get(series, 0))
            self._totals[series] = total
            samples.append(("_total", label_sets[series], total))
        while len(self._totals) > _MAX_SERIES:
            self._totals.popitem(last=False)
        return family._replace(samples=samples)


_TOTALS = MonotonicCounters()


def render_families(families: Iterable[MetricFamily]) -> bytes:
    """Render these metrics, together with the process's standard metrics."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(FamilyCollector(lambda: families))
    for collector in (ProcessCollector, PlatformCollector, GCCollector):
        collector(registry=registry)
    return generate_latest(registry)


class FamilyCollector(Collector):
    def __init__(self, list_families: Callable[[], Iterable[MetricFamily]]) -> None:
        self._list_families = list_families

    def collect(self) -> Iterator[Metric]:
        for family in map(_TOTALS.accumulate, self._list_families()):
            metric = Metric(family.name, family.help, family.kind)
            for suffix, labels, value in family.samples:
                metric.add_sample(family.name + suffix, labels, value)
            yield metric
