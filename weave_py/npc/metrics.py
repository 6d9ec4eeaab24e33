"""Prometheus metrics of network policy; those of Weave Net 2.8 keep their names."""

from collections.abc import Callable, Iterator, Mapping

from prometheus_client import CollectorRegistry, Histogram, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, Metric
from prometheus_client.registry import Collector

from weave_py.npc.compiler.base_chains import LINK_LOCAL_DROPS, UNKNOWN
from weave_py.npc.compiler.orphans import ORPHANED
from weave_py.npc.compiler.plan import ElementSet
from weave_py.npc.controller import Controller
from weave_py.npc.flows.history import FlowHistory
from weave_py.npc.model.traffic import Direction
from weave_py.npc.names.service import EVENTS, EgressNames
from weave_py.npc.node import NodeMonitor
from weave_py.runtime.totals import MonotonicCounters

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class NpcMetrics:
    def __init__(self) -> None:
        self._registry = CollectorRegistry(auto_describe=False)
        self._seconds = Histogram(
            "weavenpc_sync_seconds",
            "Seconds from a change until its rules are in the kernel.",
            ["kind"],
            buckets=_BUCKETS_S,
            registry=self._registry,
        )
        ProcessCollector(registry=self._registry)

    def observe(self, seconds: float, full: bool) -> None:
        """Record the duration of a commit."""
        self._seconds.labels("full" if full else "incremental").observe(seconds)

    def register(
        self, controller: Controller, node: NodeMonitor, names: EgressNames, ages: Callable[[], Mapping[str, float]]
    ) -> None:
        """Collect from these objects. `ages` returns the seconds since the API server's last message, by resource."""
        self._registry.register(_PolicyCollector(controller, node, ages))
        self._registry.register(_NameCollector(names))

    def register_flows(self, history: FlowHistory) -> None:
        self._registry.register(_FlowCollector(history))

    def render(self) -> bytes:
        """All metrics in the Prometheus text format."""
        return generate_latest(self._registry)


class _FlowCollector(Collector):
    """Only totals: the metrics port has no authentication, and flows show who talks to whom."""

    def __init__(self, history: FlowHistory) -> None:
        self._history = history

    def collect(self) -> Iterator[Metric]:
        records, coverage = self._history.records, self._history.coverage
        yield GaugeMetricFamily("weavenpc_flow_records", "Records in the history of flows.", value=len(records))
        lost = GaugeMetricFamily(
            "weavenpc_flow_overflow_timestamp_seconds", "When a limit last cost a flow, or 0.", labels=["verdict"]
        )
        lost.add_metric(["allowed"], coverage.allowed_lost)
        lost.add_metric(["denied"], coverage.denied_lost)
        yield lost


class _NameCollector(Collector):
    def __init__(self, names: EgressNames) -> None:
        self._names = names

    def collect(self) -> Iterator[Metric]:
        names = self._names
        yield GaugeMetricFamily("weavenpc_names_learning", "1 if DNS responses are read.", value=names.is_learning)
        yield GaugeMetricFamily("weavenpc_names_addresses", "Learned addresses.", value=names.count_addresses())
        events = CounterMetricFamily("weavenpc_names_events", "Events of the learner of DNS names.", labels=["event"])
        for event in EVENTS:
            events.add_metric([event], names.counts[event])
        yield events


class _PolicyCollector(Collector):
    def __init__(self, controller: Controller, node: NodeMonitor, ages: Callable[[], Mapping[str, float]]) -> None:
        self._controller = controller
        self._node = node
        self._ages = ages
        self._totals = MonotonicCounters()

    def collect(self) -> Iterator[Metric]:
        return map(self._totals.accumulate, self._read_families())

    def _read_families(self) -> Iterator[Metric]:
        controller, statistics = self._controller, self._controller.statistics
        blocked = CounterMetricFamily(
            "weavenpc_blocked_connections",
            "Connection attempts blocked by policy controller.",
            labels=["protocol", "dport"],
        )
        for (protocol, port), count in self._node.drops.blocked.items():
            blocked.add_metric([protocol, port], count)
        yield blocked
        # A counter family would get the suffix `_total`, but existing dashboards use the name without it.
        errors = Metric("weavenpc_policy_enforcement_errors", "Number of policy enforcement errors.", "unknown")
        failed = statistics.handler_errors + sum(statistics.failures.values())
        errors.add_sample("weavenpc_policy_enforcement_errors", {}, failed)
        yield errors
        yield self._collect_drops()
        failures = CounterMetricFamily("weavenpc_sync_failures", "Commits that failed, by errno.", labels=["reason"])
        for reason, count in statistics.failures.items():
            failures.add_metric([reason], count)
        yield failures
        yield self._collect_objects()
        ages = GaugeMetricFamily(
            "weavenpc_watch_age_seconds", "Seconds since the API server's last message.", labels=["resource"]
        )
        for resource, seconds in self._ages().items():
            ages.add_metric([resource], seconds)
        yield ages
        ready = float(controller.ready)
        yield GaugeMetricFamily("weavenpc_ready", "1 if network policy is in force.", value=ready)
        degraded = GaugeMetricFamily(
            "weavenpc_degraded", "Why network policy is not fully in force.", labels=["reason"]
        )
        for reason in controller.degraded:
            degraded.add_metric([reason], 1)
        yield degraded
        yield from self._collect_faults()
        yield CounterMetricFamily(
            "weavenpc_flows_cut", "Connections ended since policy no longer allows them.", value=statistics.flows_cut
        )
        yield CounterMetricFamily(
            "weavenpc_repairs", "Repairs of rules that another program had changed.", value=statistics.repairs
        )

    def _collect_faults(self) -> Iterator[Metric]:
        faults = GaugeMetricFamily("weavenpc_policy_faults", "Policies with an unreadable part.", labels=["policy"])
        for policy in self._controller.model.list_faults():
            faults.add_metric([policy], 1)
        yield faults
        warnings = GaugeMetricFamily("weavenpc_warnings", "Problems that leave weave-npc ready.", labels=["reason"])
        for reason in self._controller.warnings:
            warnings.add_metric([reason], 1)
        yield warnings

    def _collect_drops(self) -> Metric:
        family = CounterMetricFamily(
            "weavenpc_drops", "Packets dropped by policy.", labels=["direction", "namespace", "policies"]
        )
        for name, (packets, _bytes) in self._controller.table.counters().items():
            policies = self._controller.planner.policies_of(name)
            if name in (UNKNOWN, LINK_LOCAL_DROPS, ORPHANED):
                family.add_metric([Direction.INGRESS.name.lower(), "", name], packets)
            elif policies:
                direction = Direction(name[1]).name.lower()
                labels = [direction, policies[0][0], ",".join("/".join(key) for key in policies)]
                family.add_metric(labels, packets)
            elif denying := self._controller.model.cluster_policies.get(
                self._controller.planner.cluster_policy_of(name)
            ):
                family.add_metric([Direction(name[1]).name.lower(), "", str(denying)], packets)
        return family

    def _collect_objects(self) -> Metric:
        controller, plan = self._controller, self._controller.planner.plan
        model = controller.model
        sets = plan.sets.values()
        elements = sum(
            len(planned_set.elements if isinstance(planned_set, ElementSet) else planned_set.ranges)
            for planned_set in sets
        )
        isolated = {key for verdict_map in plan.maps.values() for key in verdict_map.chains}
        family = GaugeMetricFamily("weavenpc_objects", "Objects of the cluster and of the kernel.", labels=["kind"])
        for kind, count in (
            ("pods", len(model.pods)),
            ("namespaces", len(model.namespaces)),
            ("policies", len(model.policies)),
            ("cluster_policies", len(model.cluster_policies)),
            ("local_isolated_addresses", len(isolated)),
            ("sets", len(plan.sets)),
            ("elements", elements),
            ("chains", len(plan.chains)),
        ):
            family.add_metric([kind], count)
        return family
