"""Prometheus metrics of network policy; the metrics that Weave Net 2.8 had keep their names."""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator

from prometheus_client import CollectorRegistry, Histogram, ProcessCollector, generate_latest

from weave_py.policy.compiler.base_chains import LINK_LOCAL_DROPS, REMOTE_INGRESS, UNKNOWN, list_isolated
from weave_py.policy.compiler.plan import ElementSet
from weave_py.policy.controller import Controller
from weave_py.policy.flows.history import FlowHistory
from weave_py.policy.model.traffic import Direction
from weave_py.policy.names.service import EVENTS, EgressNames
from weave_py.policy.node import NodeMonitor
from weave_py.shared.runtime.exposition import FamilyCollector
from weave_py.shared.runtime.metrics import MetricFamily, counter, gauge

CONTENT_TYPE = "text/plain; version=0.0.4; charset=utf-8"
_BUCKETS_S = (0.0005, 0.001, 0.0025, 0.005, 0.01, 0.025, 0.05, 0.1, 0.25, 0.5, 1.0, 2.5, 5.0)


class NpcMetrics:
    """The components' metric families, the durations of commits, and the metrics of the process."""

    def __init__(self, list_families: Callable[[], Iterable[MetricFamily]]) -> None:
        self._registry = CollectorRegistry(auto_describe=False)
        self._seconds = Histogram(
            "weavenpc_sync_seconds",
            "Seconds from a change until its rules are in the kernel.",
            ["kind"],
            buckets=_BUCKETS_S,
            registry=self._registry,
        )
        ProcessCollector(registry=self._registry)
        self._registry.register(FamilyCollector(list_families))

    def observe(self, seconds: float, full: bool) -> None:
        """Record the duration of a commit."""
        self._seconds.labels("full" if full else "incremental").observe(seconds)

    def render(self) -> bytes:
        """All metrics in the Prometheus text format."""
        return generate_latest(self._registry)


def list_flow_families(history: FlowHistory) -> Iterator[MetricFamily]:
    """Return the metrics of flows.

    They are only totals: the port has no authentication, and flows show who talks to whom.
    """
    yield gauge("weavenpc_flow_records", "Records in the history of flows.", len(history.records))
    lost = {"allowed": history.coverage.allowed_lost, "denied": history.coverage.denied_lost}
    yield gauge("weavenpc_flow_overflow_timestamp_seconds", "When a limit last cost a flow, or 0.", lost, "verdict")


def list_name_families(names: EgressNames) -> Iterator[MetricFamily]:
    yield gauge("weavenpc_names_learning", "1 if DNS responses are read.", names.is_learning)
    yield gauge("weavenpc_names_addresses", "Learned addresses.", names.count_addresses())
    events = {event: names.counts[event] for event in EVENTS}
    yield counter("weavenpc_names_events", "Events of the learner of DNS names.", events, "event")


def list_policy_families(controller: Controller, node: NodeMonitor) -> Iterator[MetricFamily]:
    statistics = controller.statistics
    text = "Connection attempts blocked by policy controller."
    yield counter("weavenpc_blocked_connections", text, node.drops.blocked, "protocol", "dport")
    failed = statistics.handler_errors + sum(statistics.failures.values())
    # A counter family would get the suffix `_total`, but existing dashboards use the name without it.
    errors = gauge("weavenpc_policy_enforcement_errors", "Number of policy enforcement errors.", failed)
    yield errors._replace(kind="unknown")
    yield _count_drops(controller)
    yield counter("weavenpc_sync_failures", "Commits that failed, by errno.", statistics.failures, "reason")
    yield _count_objects(controller)
    yield gauge("weavenpc_ready", "1 if network policy is in force.", controller.ready)
    degraded = dict.fromkeys(controller.degraded, 1)
    yield gauge("weavenpc_degraded", "Why network policy is not fully in force.", degraded, "reason")
    faults = dict.fromkeys(controller.model.list_faults(), 1)
    yield gauge("weavenpc_policy_faults", "Policies with an unreadable part.", faults, "policy")
    warnings = dict.fromkeys(controller.warnings, 1)
    yield gauge("weavenpc_warnings", "Problems that leave weave-npc ready.", warnings, "reason")
    yield counter("weavenpc_flows_cut", "Connections ended since policy no longer allows them.", statistics.flows_cut)
    yield counter("weavenpc_repairs", "Repairs of rules that another program had changed.", statistics.repairs)


def _count_drops(controller: Controller) -> MetricFamily:
    drops: Counter[tuple[str, str, str]] = Counter()
    for name, (packets, _bytes) in controller.table.counters().items():
        policies = controller.planner.policies_of(name)
        if name in (UNKNOWN, LINK_LOCAL_DROPS, REMOTE_INGRESS):
            drops[Direction.INGRESS.name.lower(), "", name] += packets
        elif policies:
            direction = Direction(name[1]).name.lower()
            drops[direction, policies[0][0], ",".join("/".join(key) for key in policies)] += packets
        elif denying := controller.model.cluster_policies.get(controller.planner.cluster_policy_of(name)):
            drops[Direction(name[1]).name.lower(), "", str(denying)] += packets
    return counter("weavenpc_drops", "Packets dropped by policy.", drops, "direction", "namespace", "policies")


def _count_objects(controller: Controller) -> MetricFamily:
    model, plan = controller.model, controller.planner.plan
    sets = plan.sets.values()
    elements = sum(
        len(planned_set.elements if isinstance(planned_set, ElementSet) else planned_set.ranges) for planned_set in sets
    )
    isolated = list_isolated(plan)
    counts = {
        "pods": len(model.pods),
        "namespaces": len(model.namespaces),
        "policies": len(model.policies),
        "cluster_policies": len(model.cluster_policies),
        "local_isolated_addresses": len(isolated),
        "sets": len(plan.sets),
        "elements": elements,
        "chains": len(plan.chains),
    }
    return gauge("weavenpc_objects", "Objects of the cluster and of the kernel.", counts, "kind")
