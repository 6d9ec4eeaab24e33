"""The router's Prometheus metrics. Those that Weave Net has keep its names and help texts. Sans-IO.

Source: docs/reference/api.md.

Most metrics are derived from the report. A component contributes any other by returning a `counter` or a `gauge` from
its `metrics` method. Families are plain records, so that only `exposition` needs prometheus_client.
"""

from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from typing import TYPE_CHECKING, Any, NamedTuple

from weave_py.shared.features import Hook

if TYPE_CHECKING:
    from fastdp.report_types import FastdpReport
    from weave_py.shared.runtime.report_types import PathReport, Report, RouterReport

# A single value; or the values by label value, which is a tuple if there are several labels.
_Values = float | Mapping[Any, float]

_PATH_KINDS = ("direct", "punched", "tcp", "relayed", "none")
# The counters of a sleeve link that count refused datagrams.
_SLEEVE_REFUSALS = ("malformed", "replayed", "foreign-address")


class MetricFamily(NamedTuple):
    """A metric family. Each sample has a suffix for the name, labels and a value."""

    kind: str
    name: str
    help: str
    samples: list[tuple[str, dict[str, str], float]]


# Yields the metrics that a feature derives from the report.
LIST_FAMILIES: Hook[Callable[[Report], Iterable[MetricFamily]]] = Hook("report")


def gauge(name: str, help_text: str, values: _Values, *labels: str) -> MetricFamily:
    """A gauge: `gauge(name, text, 3)`, or with labels `gauge(name, text, {"up": 3}, "state")`."""
    if not isinstance(values, Mapping):
        return MetricFamily("gauge", name, help_text, [("", {}, values)])
    keys = ((key,) if isinstance(key, str) else key for key in values)
    label_sets = (dict(zip(labels, key, strict=True)) for key in keys)
    return MetricFamily(
        "gauge", name, help_text, [("", *sample) for sample in zip(label_sets, values.values(), strict=True)]
    )


def counter(name: str, help_text: str, values: _Values, *labels: str) -> MetricFamily:
    """A counter, with the arguments of `gauge`. Its name gets `_total`, and the exported value never falls."""
    return gauge(name, help_text, values, *labels)._replace(kind="counter")


def list_families(report: Report, contributed: Iterable[MetricFamily]) -> Iterator[MetricFamily]:
    """The metrics that are derived from the report, together with those that components have `contributed`."""
    router = report["Router"]
    yield _count_connections(router)
    terminations = router["TerminationCount"]
    yield counter("weave_connection_terminations", "Number of peer-to-peer connections terminated.", terminations)
    if "CNI" in report:
        verbs = report["CNI"]["Calls"].items()
        calls = {(verb, outcome): count for verb, outcomes in verbs for outcome, count in outcomes.items()}
        yield counter("weave_cni_calls", "Number of calls of the CNI plugin.", calls, "verb", "outcome")
    yield gauge("weave_flows", "Number of forwarding entries in use.", router.get("MACCount", 0))
    yield from contributed
    yield from _count_traffic(router)
    yield from _count_paths(router)
    yield counter("weave_mesh_guards", "Refused calls and messages of peers.", router.get("Guards") or {}, "guard")
    if fastdp := router.get("Fastdp"):
        yield from _count_fastdp_events(fastdp)
        yield from _count_direct_routing(fastdp)
    yield counter("weave_frames", "Frames in user space, by event.", router.get("Frames") or {}, "event")
    yield _count_sleeve_events(router)
    yield _count_container_drops(report)
    for list_derived in LIST_FAMILIES.load():
        yield from list_derived(report)
    if http := report.get("HTTP"):
        yield gauge("weave_http_connections", "Open connections to HTTP listeners.", http["Connections"])
        yield counter("weave_http_refused", "Refused requests and connections.", http["Refused"], "reason")
    if "Log" in report:
        suppressed = report["Log"]["LeftOut"]
        yield counter(
            "weave_log_left_out", "Lines left out of the log because too many of their kind came.", suppressed
        )
    yield from _list_health_gauges(report)


def _count_connections(router: RouterReport) -> MetricFamily:
    """Count the connections.

    As in Weave Net, each existing pair of state and type has both values of `encryption`, even if one is 0.
    """
    counts: dict[tuple[str, ...], int] = {}
    for connection in router["Connections"] or ():
        attrs = connection["Attrs"] or {}
        state, path = connection["State"], str(attrs.get("name", "unknown"))
        for encryption in ("", "yes"):
            counts.setdefault((state, path, encryption), 0)
        counts[state, path, "yes" if attrs.get("encrypted") else ""] += 1
    labels = ("state", "type", "encryption")
    return gauge("weave_connections", "Number of peer-to-peer connections.", dict(sorted(counts.items())), *labels)


def _count_traffic(router: RouterReport) -> Iterator[MetricFamily]:
    """The bytes and packets of each connection, in each direction."""
    volume: Counter[tuple[str, ...]] = Counter()
    packets: Counter[tuple[str, ...]] = Counter()
    for connection in router["Connections"] or ():
        if counts := connection.get("Counters"):
            peer = counts["Peer"]
            volume[peer, "in", "data"] += counts["BytesIn"]
            volume[peer, "in", "control"] += counts["ControlBytesIn"]
            volume[peer, "out", "data"] += counts["BytesOut"]
            volume[peer, "out", "control"] += counts["ControlBytesOut"]
            packets[peer, "in"] += counts["PacketsIn"]
            packets[peer, "out"] += counts["PacketsOut"]
    help_text = "Bytes of a connection; plane is data or control."
    yield counter("weave_connection_bytes", help_text, volume, "peer", "direction", "plane")
    yield counter("weave_connection_packets", "Datagrams of a connection.", packets, "peer", "direction")


def _count_paths(router: RouterReport) -> Iterator[MetricFamily]:
    """How peers are reached, the loss on links, and how often links were left."""
    paths = router.get("Paths") or ()
    kinds = Counter(path["Kind"] for path in paths)
    help_text = "Number of peers, by how frames reach them."
    yield gauge("weave_paths", help_text, {kind: kinds[kind] for kind in _PATH_KINDS}, "kind")
    detours = {(path["Peer"], path["Kind"], path["Via"], _name_cause(path)): 1 for path in paths if path["Reason"]}
    help_text = "1 for each peer that lacks an ordinary direct link because of a fault or NAT."
    yield gauge("weave_path_info", help_text, detours, "peer", "kind", "via", "cause")
    losses = {path["Peer"]: path["Loss"] for path in paths if path["Loss"] is not None}
    yield gauge("weave_link_loss_ratio", "Share of a link's recent probes that were not answered.", losses, "peer")
    yield counter("weave_failover_events", "Links that fell silent or were left.", router.get("Failover", {}), "event")
    help_text = "Activations of frames over TCP, and frames that were dropped there."
    yield counter("weave_tcp_fallback_events", help_text, router.get("TCPFallback", {}), "event")


def _name_cause(path: PathReport) -> str:
    """A path's reason in one word: its text has addresses and times, which would multiply the time series."""
    return "nat" if path["AcrossNAT"] else "udp-blocked" if path["Connected"] else "no-connection"


def _count_fastdp_events(fastdp: FastdpReport) -> Iterator[MetricFamily]:
    """The counters of the eBPF programs, and the failovers between fastdp and sleeve."""
    events = {event: count for event, count in fastdp["Counts"].items() if event not in fastdp["Drops"]}
    yield counter("weave_fastdp_events", "Frames in the kernel, by event.", events, "event")
    yield counter("weave_fastdp_drops", "Frames that the kernel's data path dropped.", fastdp["Drops"], "reason")
    failovers: Counter[str] = Counter()
    for link in fastdp["Links"] or ():
        failovers[link["Peer"]] += link["Changes"]
    yield counter("weave_fastdp_changes", "Changes of a link from fastdp to sleeve or back.", failovers, "peer")


def _count_direct_routing(fastdp: FastdpReport) -> Iterator[MetricFamily]:
    links = fastdp.get("DirectRouting") or ()
    states = Counter(("yes" if link["InUse"] else "no", link["Reason"]) for link in links)
    help_text = "Links on fastdp, by whether they route directly, and by the reason why not."
    yield gauge("weave_direct_routing_links", help_text, states, "direct", "reason")
    packets = {(link["Peer"], "in"): link["Received"] for link in links}
    packets |= {(link["Peer"], "out"): link["Sent"] for link in links}
    yield counter("weave_direct_routing_packets", "Packets without encapsulation.", packets, "peer", "direction")
    fallbacks = {link["Peer"]: link["Fallbacks"] for link in links}
    yield counter("weave_direct_routing_fallbacks", "Returns to VXLAN after lost probes.", fallbacks, "peer")


def _count_sleeve_events(router: RouterReport) -> MetricFamily:
    events: Counter[str] = Counter()
    if sleeve := router.get("Sleeve"):
        events.update(sleeve.get("Counts", {}))
        for counts in (sleeve.get("Ended", {}), *(link["Counts"] for link in sleeve.get("Links") or ())):
            events.update({event: counts[event] for event in _SLEEVE_REFUSALS if event in counts})
    help_text = "Refused datagrams of sleeve, and datagrams without a connection."
    return counter("weave_sleeve_events", help_text, events, "event")


def _count_container_drops(report: Report) -> MetricFamily:
    """The dropped packets of containers: those sent to the mesh's ports, and those with a spoofed source address."""
    drops = Counter(report.get("Exposure", {}).get("Drops", {}))
    if filters := report.get("CNI", {}).get("Guards"):
        for dropped in (filters.get("Ended", {}), *(port["Dropped"] for port in filters["Ports"])):
            drops.update({f"source-{kind}": count for kind, count in dropped.items()})
    help_text = "Packets of containers that this host dropped by its own rules."
    return counter("weave_container_drops", help_text, drops, "reason")


def _list_health_gauges(report: Report) -> Iterator[MetricFamily]:
    """The peers whose state has not converged with ours, the doctor's findings, and the loss of stored state."""
    if agreement := report.get("Agreement"):
        differences = (difference for peer in agreement["Peers"] for difference in peer["Differs"])
        lasting = Counter(difference["Subject"] for difference in differences if difference["Lasting"])
        peers = {row["Subject"]: lasting[row["Subject"]] for row in agreement["Subjects"]}
        help_text = "Number of peers whose replicated state differs from ours."
        yield gauge("weave_differing_peers", help_text, peers, "subject")
    findings = Counter((finding["Check"], finding["Severity"]) for finding in report.get("Findings") or ())
    yield gauge("weave_findings", "Number of problems that 'weave doctor' finds.", findings, "check", "severity")
    if state := report.get("State"):
        lost = state["Lost"] is not None
        yield gauge("weave_state_lost", "1 from damage of the state file until peers have restored it.", lost)
