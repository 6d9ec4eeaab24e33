"""Formats the mesh as text and as JSON, for `weave status mesh`. Sans-IO."""

from collections import Counter
from collections.abc import Mapping, Sequence
from typing import Any

from mesh.base.names import PeerName, format_peer_name
from mesh.topology.states import PeerState
from weave_py.router.monitor.diagnosis import Diagnosis, MeshFinding
from weave_py.router.monitor.mesh import (
    Health,
    LinkStatistics,
    MergedLink,
    MeshNode,
    NodeFinding,
    ReportedLink,
    list_links,
    list_reported_pods,
)
from weave_py.router.monitor.store import select_fields
from weave_py.router.monitor.wording import FOR_SCRIPTS, Wording
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.finding import pluralize
from weave_py.shared.runtime.status_text import format_table

_SHOWN_LINKS = 30
STATES = {Health.WELL: "well", Health.POOR: "poor", Health.BROKEN: "broken"}


def build_document(mesh: Diagnosis, ourself: PeerName, now: float) -> dict[str, Any]:
    """The JSON document: findings, nodes and links, the worst first."""
    links = list_links(mesh.nodes)
    return {
        "Self": format_peer_name(ourself),
        "Summary": summarize_mesh(mesh, links),
        "Findings": list(map(_describe_cause, mesh.findings)),
        "Nodes": describe_nodes(mesh.nodes, now),
        "Links": [
            {
                "One": format_peer_name(link.one.name),
                "Other": format_peer_name(link.other.name),
                "State": STATES[link.state.health],
                "Path": link.state.path or None,
                "Kind": link.state.kind,
                "Via": link.state.via or None,
                "Reason": link.state.reason,
                "MTU": link.state.mtu or None,
                "Encryption": link.state.encryption or None,
                "Direct": link.state.direct,
                "DirectReason": link.state.direct_reason,
                "RoundTripSeconds": link.statistics.round_trip or None,
                "LossPerMille": link.statistics.loss,
                "BytesPerSecondToOne": link.statistics.received,
                "BytesPerSecondToOther": link.statistics.sent,
            }
            for link in links
        ],
    }


def _describe_finding(finding: NodeFinding) -> dict[str, Any]:
    texts = {"Code": finding.code, "Severity": finding.severity, "Check": finding.check, "What": finding.what}
    return texts | {"Remedy": finding.remedy, "Since": finding.since or None}


def _describe_cause(cause: MeshFinding) -> dict[str, Any]:
    nodes = list(map(format_peer_name, cause.nodes))
    return _describe_finding(cause.finding) | {"Place": cause.place, "Nodes": nodes, "IsLink": cause.is_link}


def count_totals(mesh: Diagnosis) -> dict[str, Any]:
    """Count the connected nodes' versions, links and addresses, and list the findings."""
    present = [node for node in mesh.nodes.values() if not node.is_absent]
    links = [link.state for link in list_links(mesh.nodes)]
    return {
        "Versions": Counter(node.read_field("about", "")[0] or "unknown" for node in present),
        "Links": Counter(map(_classify_link, links)),
        "PoorLinks": sum(link.health is not Health.WELL for link in links),
        "ActiveIPs": sum(int(node.read_field("space", "", 0, 0)[2]) for node in present),
        "Problems": len(mesh.findings),
        "Findings": list(map(_describe_cause, mesh.findings)),
        "Unreachable": sorted(n.label for n in mesh.nodes.values() if n.state is PeerState.GONE and n.problems),
    }


def _classify_link(link: ReportedLink) -> str:
    if link.via:
        return "relayed"
    return "broken" if link.health is Health.BROKEN else link.describe_path() or "unreported"


def describe_nodes(nodes: Mapping[PeerName, MeshNode], now: float) -> list[dict[str, Any]]:
    return [_describe_node(node, nodes, now) for node in sort_nodes(nodes)]


def _describe_node(node: MeshNode, nodes: Mapping[PeerName, MeshNode], now: float) -> dict[str, Any]:
    version, kernel, started, machine = node.read_field("about", "", "", 0, "")
    cidr, owned, used, ipam_problem = node.read_field("space", "", 0, 0, "")
    behind_nat, public_address = node.read_field("nat", 0, "")
    return {
        "Name": format_peer_name(node.name),
        "NickName": node.nickname,
        "State": "gone" if node.is_absent else STATES[node.health],
        "PeerState": node.state.value,
        "Addresses": node.addresses,
        "Tells": node.fields is not None,
        "Version": version or None,
        "Kernel": kernel or None,
        "Machine": machine or None,
        "UpSeconds": round(now + node.skew - float(started)) if started else None,
        "PublicAddress": public_address or None,
        "BehindNAT": bool(behind_nat) if public_address else None,
        "Range": cidr or None,
        "OwnedIPs": owned,
        "ActiveIPs": used,
        "AllocationProblem": ipam_problem,
        "Policy": node.read_field("policy", "")[0] or None,
        "Pods": {ident: list(cidrs) for ident, cidrs in select_fields("pod:", node.fields or {})},
        "PodNames": {pod.ident: pod.name for pod in list_reported_pods(node) if pod.name},
        "Findings": list(map(_describe_finding, node.problems)),
        "Links": _count_links(node, nodes),
    }


def _count_links(node: MeshNode, nodes: Mapping[PeerName, MeshNode]) -> int:
    """A link to a silent node is not shown, although the topology still lists it."""
    return sum(peer not in nodes or not nodes[peer].is_absent for peer in node.links)


def sort_nodes(nodes: Mapping[PeerName, MeshNode]) -> list[MeshNode]:
    """Sort nodes by health, the worst first, then by display name."""
    return sorted(nodes.values(), key=lambda node: (-node.health, node.label, node.name))


def summarize_mesh(mesh: Diagnosis, links: Sequence[MergedLink], wording: Wording = FOR_SCRIPTS) -> str:
    """Summarize the health of the mesh in one line."""
    nodes = mesh.nodes
    broken = sum(link.state.health is Health.BROKEN for link in links)
    poor = sum(link.state.health is Health.POOR for link in links)
    away = sum(wording.on_terminal and node.state is PeerState.ROUTER_AWAY for node in nodes.values())
    gone = sum(node.is_absent for node in nodes.values()) - away
    unhealthy = sum(node.health > Health.WELL and not node.is_absent for node in nodes.values())
    totals = [pluralize(len(nodes) - gone - away, wording.machine), pluralize(len(links), "link")]
    totals += ["further links on demand"] if any(node.is_sparse for node in nodes.values()) else []
    faults = [f"{pluralize(gone, wording.machine)} gone"] if gone else []
    faults += [f"{pluralize(away, 'router')} away"] if away else []
    faults += [f"{broken} broken"] if broken else []
    faults += [f"{poor} not on the best path"] if poor else []
    faults += [f"{pluralize(unhealthy, wording.machine)} with findings"] if unhealthy else []
    faults += [pluralize(len(mesh.findings), "finding")] if mesh.findings and not faults else []
    return f"{', '.join(totals)}: {', '.join(faults) or 'all well'}"


def format_overview(mesh: Diagnosis, now: float, wording: Wording = FOR_SCRIPTS) -> str:
    """The text: a summary, then tables of nodes and links, the worst first."""
    nodes, links = mesh.nodes, list_links(mesh.nodes)
    machine, workloads = wording.machine.upper(), f"{wording.workload.upper()}S"
    rows = [(machine, "STATE", "LINKS", workloads, "ADDRESSES", "VERSION", "KERNEL", "UP")]
    for node in sort_nodes(nodes):
        version, kernel, started = node.read_field("about", "", "", 0)
        _, owned, used = node.read_field("space", "", 0, 0)
        pods = sum(1 for _ in select_fields("pod:", node.fields or {}))
        reports = node.fields is not None
        space = f"{used} of {owned}" if owned else "-"
        up = format_duration(now + node.skew - float(started)) if started else "-"
        rows.append((node.label, _format_state(node, wording), str(_count_links(node, nodes)),
                     str(pods) if reports else "-", space, str(version) or "-", str(kernel) or "-", up))  # fmt: skip
    text = [summarize_mesh(mesh, links, wording), "", *format_table(rows)]
    for found, names, _, place, _ in mesh.findings:
        # Scripts get a line for each node that has a problem of its own.
        places = [place] if wording.on_terminal or found.fault else [nodes[name].label for name in names]
        text += (f"  {each}: {found.what}; remedy: {found.remedy}" for each in places)
    if links:
        rows = [("LINK", "STATE", "PATH", "MTU", "ROUND TRIP", "LOSS", "BYTES/S", "WHY NOT BETTER")]
        text += ["", *format_table([*rows, *map(_format_link, links[:_SHOWN_LINKS])])]
    if len(links) > _SHOWN_LINKS:
        text.append(f"and {pluralize(len(links) - _SHOWN_LINKS, 'more link')}: --json has all")
    return "".join(f"{escape_unprintable(line)}\n" for line in text)


def _format_state(node: MeshNode, wording: Wording) -> str:
    if node.is_absent:
        return node.state.value if wording.on_terminal else "gone"
    if node.fields is None:
        return "no report" if wording.on_terminal else "tells nothing"
    return STATES[node.health]


def _format_link(link: MergedLink) -> tuple[str, ...]:
    state, statistics = link.state, link.statistics
    path = state.describe_path() or "-"
    return (f"{link.one.label} - {link.other.label}", STATES[state.health], path, str(state.mtu or "-"),
            *format_statistics(statistics), state.reason)  # fmt: skip


def format_statistics(statistics: LinkStatistics) -> tuple[str, str, str]:
    """Format the round-trip time, the loss and the total rate."""
    rtt = f"{float(f'{statistics.round_trip * 1000:.2g}'):g} ms" if statistics.round_trip else "-"
    loss = f"{statistics.loss / 10:g} %" if statistics.loss else "-"
    rate = statistics.received + statistics.sent
    return rtt, loss, format_quantity(rate) if rate else "-"


def format_quantity(number: float) -> str:
    """Format a number with three digits and an SI prefix."""
    for prefix in ("", "k", "M", "G"):
        if number < 1000:
            return f"{number:.3g}{prefix}"
        number /= 1000
    return f"{number:.3g}T"


def format_duration(seconds: float) -> str:
    """Format a duration in the largest unit of which it has at least two."""
    for size, unit in ((86400, "d"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds // size:.0f} {unit}"
    return f"{max(0, seconds):.0f} s"
