"""Keeps Prometheus counters monotonic for the life of the process. Sans-IO.

Many counters are read from objects that end or are replaced, such as connections, pods and kernel tables. Prometheus
treats any decrease as a counter reset, and `rate()` then shows the whole value as a burst. Each series is therefore the
sum of the increases between its readings. Source: Prometheus, "Metric types".
"""

from collections import Counter, OrderedDict

from prometheus_client.core import Metric

# Above this many series, the least recently seen ones are evicted. They restart at zero if they return.
_MAX_SERIES = 100_000
Labels = tuple[tuple[str, str], ...]


class MonotonicCounters:
    """The counters of one process."""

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
