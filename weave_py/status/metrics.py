"""Prometheus metrics, written from the report: first Weave Net's, with their names and help texts, then our own.

Source: docs/api.md; Prometheus, "Exposition formats".
"""

import math
from collections import Counter
from collections.abc import Callable, Iterator, Mapping
from typing import TYPE_CHECKING

from prometheus_client import CollectorRegistry, GCCollector, PlatformCollector, ProcessCollector, generate_latest
from prometheus_client.core import CounterMetricFamily, GaugeMetricFamily, HistogramMetricFamily, Metric
from prometheus_client.registry import Collector

from weave_py.npc.totals import Totals
from weave_py.status.report import Document

if TYPE_CHECKING:
    from dns.service import NameFigures

# Name, help text, and the value in the report of address allocation.
_IPAM = (
    ("weave_max_ips", "Size of IP address space used by allocator."),
    ("weave_ipam_unreachable_count", "Number of unreachable peers."),
    ("weave_ipam_unreachable_percentage", "Percentage of IP addresses owned  by unreachable peers."),
    ("weave_ipam_pending_allocates", "Number of pending allocates."),
    ("weave_ipam_pending_claims", "Number of pending claims."),
    ("weave_ipam_disputes", "Number of ranges that peers dispute; their free addresses are not given out."),
    ("weave_ipam_withheld_ips", "Number of addresses not given out since their range is disputed."),
    ("weave_ipam_orphans", "Number of owners of addresses that are not seen on this host."),
    ("weave_ipam_ring_entries", "Number of entries of the ring of address ranges."),
)
# Datagrams that sleeve refused.
_REFUSED = ("malformed", "replayed", "foreign-address")
_TOTALS = Totals()


def text(report: Callable[[], Document], addresses: Mapping[str, float] | None, names: "NameFigures | None") -> bytes:
    """All metrics. `addresses` and `names`: values of these services, None if one is off."""
    registry = CollectorRegistry(auto_describe=False)
    registry.register(_Router(report, addresses, names))
    for collector in (ProcessCollector, PlatformCollector, GCCollector):
        collector(registry=registry)
    return generate_latest(registry)


class _Router(Collector):
    """The metrics of the router itself."""

    def __init__(
        self,
        report: Callable[[], Document],
        addresses: Mapping[str, float] | None,
        names: "NameFigures | None",
    ) -> None:
        self._report = report
        self._addresses = addresses
        self._names = names

    def collect(self) -> Iterator[Metric]:
        return map(_TOTALS.accumulate, self._read_families())

    def _read_families(self) -> Iterator[Metric]:
        report = self._report()
        router = report["Router"]
        yield _connections(router)
        yield CounterMetricFamily(
            "weave_connection_terminations",
            "Number of peer-to-peer connections terminated.",
            value=router["TerminationCount"],
        )
        if "CNI" in report:
            labels = ["verb", "outcome"]
            calls = CounterMetricFamily("weave_cni_calls", "Number of calls of the CNI plugin.", labels=labels)
            for verb, outcomes in report["CNI"]["Calls"].items():
                for outcome, count in outcomes.items():
                    calls.add_metric([verb, outcome], count)
            yield calls
        yield GaugeMetricFamily(
            "weave_flows", "Number of forwarding entries in use.", value=len(router.get("MACs") or ())
        )
        if self._addresses is not None:
            ips = GaugeMetricFamily("weave_ips", "Number of IP addresses.", labels=["state"])
            ips.add_metric(["local-used"], self._addresses["weave_ips"])
            yield ips
            prefix = (report.get("IPAM") or {}).get("Range6")
            if prefix:
                families = GaugeMetricFamily(
                    "weave_ipv6", "1 where containers get IPv6 addresses; their prefix.", labels=["prefix"]
                )
                families.add_metric([prefix], 1)
                yield families
            for name, help_ in _IPAM:
                if name in self._addresses:
                    yield GaugeMetricFamily(name, help_, value=self._addresses[name])
        if self._names is not None:
            yield from _names(self._names)
        yield from _traffic(router)
        yield from _container_drops(report)
        if "HTTP" in report:
            yield from _listeners(report["HTTP"])
        if "Log" in report:
            yield CounterMetricFamily(
                "weave_log_left_out",
                "Lines left out of the log because too many of their kind came.",
                value=report["Log"]["LeftOut"],
            )
        yield from _health(report)


def _connections(router: Document) -> Metric:
    """For each existing pair of state and type both values of `encryption`, one of them 0."""
    counts: Counter[tuple[str, str, str]] = Counter()
    pairs = set()
    for row in router["Connections"] or ():
        attrs = row["Attrs"] or {}
        state, kind = row["State"], str(attrs.get("name", "unknown"))
        pairs.add((state, kind))
        counts[state, kind, "yes" if attrs.get("encrypted") else ""] += 1
    family = GaugeMetricFamily(
        "weave_connections", "Number of peer-to-peer connections.", labels=["state", "type", "encryption"]
    )
    for state, kind in sorted(pairs):
        for encryption in ("", "yes"):
            family.add_metric([state, kind, encryption], counts[state, kind, encryption])
    return family


def _health(report: Document) -> Iterator[Metric]:
    """Peers whose state has differed for longer than a change takes, and whether our own state is complete."""
    if report.get("Agreement"):
        differing = Counter(
            difference["Subject"]
            for peer in report["Agreement"]["Peers"]
            for difference in peer["Differs"]
            if difference["Lasting"]
        )
        family = GaugeMetricFamily(
            "weave_differing_peers", "Number of peers whose replicated state differs from ours.", labels=["subject"]
        )
        for row in report["Agreement"]["Subjects"]:
            family.add_metric([row["Subject"]], differing[row["Subject"]])
        yield family
    found = GaugeMetricFamily(
        "weave_findings", "Number of problems that 'weave doctor' finds.", labels=["check", "severity"]
    )
    for (check, severity), count in Counter(
        (finding["Check"], finding["Severity"]) for finding in report.get("Findings") or ()
    ).items():
        found.add_metric([check, severity], count)
    yield found
    if report.get("State"):
        lost = report["State"]["Lost"] is not None
        yield GaugeMetricFamily(
            "weave_state_lost", "1 from damage of the state file until peers have restored it.", value=lost
        )


def _listeners(http: Document) -> Iterator[Metric]:
    """Connections to the HTTP listeners, and refused requests."""
    yield GaugeMetricFamily("weave_http_connections", "Open connections to HTTP listeners.", value=http["Connections"])
    refused = CounterMetricFamily("weave_http_refused", "Refused requests and connections.", labels=["reason"])
    for reason, count in http["Refused"].items():
        refused.add_metric([reason], count)
    yield refused


def _names(figures: "NameFigures") -> Iterator[Metric]:
    """Registered names, counters of the DNS server, and response times of upstream servers."""
    yield GaugeMetricFamily("weave_dns_entries", "Number of DNS entries.", value=figures.own)
    events = CounterMetricFamily("weave_dns_events", "DNS queries, by result.", labels=["event"])
    for event, count in figures.counts.items():
        events.add_metric([event], count)
    yield events
    yield GaugeMetricFamily(
        "weave_dns_upstream_pending", "Questions to upstream DNS servers without an answer yet.", value=figures.pending
    )
    total, buckets = 0, []
    for bound, count in figures.latency:
        total += count
        buckets.append(("+Inf" if bound == math.inf else str(bound), float(total)))
    yield HistogramMetricFamily(
        "weave_dns_upstream_seconds",
        "Seconds until an upstream DNS server answered, including attempts at other servers.",
        buckets=buckets,
        sum_value=figures.latency_sum,
    )


def _container_drops(report: Document) -> Iterator[Metric]:
    """Packets of containers that were dropped: sent to the mesh's ports, or with a foreign source address."""
    counts = Counter((report.get("Exposure") or {}).get("Drops", {}))
    guards = (report.get("CNI") or {}).get("Guards", {})
    for dropped in (guards.get("Ended", {}), *(port["Dropped"] for port in guards.get("Ports", ()))):
        counts.update({f"source-{kind}": count for kind, count in dropped.items()})
    drops = CounterMetricFamily(
        "weave_container_drops", "Packets of containers that this host dropped by its own rules.", labels=["reason"]
    )
    for reason, count in counts.items():
        drops.add_metric([reason], count)
    yield drops


def _traffic(router: Document) -> Iterator[Metric]:
    """For each connection: traffic in each direction, and dropped frames."""
    volume = CounterMetricFamily(
        "weave_connection_bytes",
        "Bytes of a connection; plane is data or control.",
        labels=["peer", "direction", "plane"],
    )
    packets = CounterMetricFamily(
        "weave_connection_packets", "Datagrams of a connection.", labels=["peer", "direction"]
    )
    for row in router["Connections"] or ():
        counters = row.get("Counters")
        if not counters:
            continue
        for direction in ("In", "Out"):
            labels = [counters["Peer"], direction.lower()]
            volume.add_metric([*labels, "data"], counters[f"Bytes{direction}"])
            volume.add_metric([*labels, "control"], counters[f"ControlBytes{direction}"])
            packets.add_metric(labels, counters[f"Packets{direction}"])
    yield volume
    yield packets
    guards = CounterMetricFamily("weave_mesh_guards", "Refused calls and messages of peers.", labels=["guard"])
    for guard, count in (router.get("Guards") or {}).items():
        guards.add_metric([guard], count)
    yield guards
    yield from _fastdp(router.get("Fastdp") or {})
    frames = CounterMetricFamily("weave_frames", "Frames in user space, by event.", labels=["event"])
    for event, count in (router.get("Frames") or {}).items():
        frames.add_metric([event], count)
    yield frames
    datagrams = CounterMetricFamily(
        "weave_sleeve_events", "Refused datagrams of sleeve, and datagrams without a connection.", labels=["event"]
    )
    sleeve = router.get("Sleeve") or {}
    events = Counter(sleeve.get("Counts") or {})
    for counts in (sleeve.get("Ended") or {}, *(link["Counts"] for link in sleeve.get("Links") or ())):
        events.update({event: counts[event] for event in _REFUSED if event in counts})
    for event, count in events.items():
        datagrams.add_metric([event], count)
    yield datagrams


def _fastdp(fastdp: Document) -> Iterator[Metric]:
    """Counters of the kernel's programs, and changes between fastdp and sleeve; nothing without such programs."""
    if not fastdp:
        return
    events = CounterMetricFamily("weave_fastdp_events", "Frames in the kernel, by event.", labels=["event"])
    for event, count in fastdp["Counts"].items():
        if event not in fastdp["Drops"]:
            events.add_metric([event], count)
    yield events
    drops = CounterMetricFamily("weave_fastdp_drops", "Frames that the kernel's data path dropped.", labels=["reason"])
    for reason, count in fastdp["Drops"].items():
        drops.add_metric([reason], count)
    yield drops
    changes = CounterMetricFamily(
        "weave_fastdp_changes", "Changes of a link from fastdp to sleeve or back.", labels=["peer"]
    )
    for link in fastdp["Links"] or ():
        changes.add_metric([link["Peer"]], link["Changes"])
    yield changes
