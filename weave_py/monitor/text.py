"""The mesh as text and as a JSON document, for `weave status mesh`. Pure functions."""

from collections.abc import Mapping, Sequence
from typing import Any

from mesh.base.names import PeerName, format_peer_name
from weave_py.log import printable
from weave_py.monitor.entries import under
from weave_py.monitor.mesh import Figures, Health, Link, Node, all_links

_SHOWN_LINKS = 30
STATES = {Health.WELL: "well", Health.POOR: "poor", Health.BROKEN: "broken"}


def document(nodes: Mapping[PeerName, Node], ourself: PeerName, now: float) -> dict[str, Any]:
    """For programs: nodes and links, the worst first."""
    links = all_links(nodes)
    return {
        "Self": format_peer_name(ourself),
        "Summary": summary(nodes, links),
        "Nodes": [_node(node, now) for node in ordered(nodes)],
        "Links": [
            {
                "One": format_peer_name(link.one.name),
                "Other": format_peer_name(link.other.name),
                "State": STATES[link.way.health],
                "Path": link.way.path or None,
                "Reason": link.way.reason,
                "MTU": link.way.mtu or None,
                "Encryption": link.way.encryption or None,
                "RoundTripSeconds": link.figures.round_trip or None,
                "LossPerMille": link.figures.loss,
                "BytesPerSecondToOne": link.figures.received,
                "BytesPerSecondToOther": link.figures.sent,
            }
            for link in links
        ],
    }


def _node(node: Node, now: float) -> dict[str, Any]:
    version, kernel, started, machine = node.part("about", "", "", 0, "")
    universe, owned, used, trouble = node.part("space", "", 0, 0, "")
    return {
        "Name": format_peer_name(node.name),
        "NickName": node.nickname,
        "State": "gone" if node.gone else STATES[node.health],
        "Tells": node.parts is not None,
        "Version": version or None,
        "Kernel": kernel or None,
        "Machine": machine or None,
        "UpSeconds": round(now + node.ahead - float(started)) if started else None,
        "Range": universe or None,
        "OwnedIPs": owned,
        "ActiveIPs": used,
        "AllocationProblem": trouble,
        "Policy": node.part("policy", "")[0] or None,
        "Pods": {ident: list(held) for ident, held in under("pod:", node.parts or {})},
        "Findings": [
            {
                "Severity": problem.severity,
                "Check": problem.check,
                "What": problem.what,
                "Remedy": problem.remedy,
                "Since": problem.since or None,
            }
            for problem in node.problems
        ],
        "Links": len(node.topology.links),
    }


def ordered(nodes: Mapping[PeerName, Node]) -> list[Node]:
    """The worst first, then by display name."""
    return sorted(nodes.values(), key=lambda node: (-node.health, node.label, node.name))


def summary(nodes: Mapping[PeerName, Node], links: Sequence[Link]) -> str:
    """The state in one line."""
    broken = sum(link.way.health is Health.BROKEN for link in links)
    poor = sum(link.way.health is Health.POOR for link in links)
    gone = sum(node.gone for node in nodes.values())
    ill = sum(node.health > Health.WELL for node in nodes.values()) - gone
    parts = [counted(len(nodes) - gone, "node"), counted(len(links), "link")]
    wrong = [f"{counted(gone, 'node')} gone"] if gone else []
    wrong += [f"{broken} broken"] if broken else []
    wrong += [f"{poor} not on the best path"] if poor else []
    wrong += [f"{counted(ill, 'node')} with findings"] if ill else []
    return f"{', '.join(parts)}: {', '.join(wrong) or 'all well'}"


def counted(number: int, what: str) -> str:
    """`1 node`, `2 nodes`."""
    return f"{number} {what}{'' if number == 1 else 's'}"


def overview(nodes: Mapping[PeerName, Node], now: float) -> str:
    """For people: the state in one line, then nodes and links, the worst first."""
    links = all_links(nodes)
    rows = [("NODE", "STATE", "LINKS", "PODS", "ADDRESSES", "VERSION", "KERNEL", "UP")]
    for node in ordered(nodes):
        version, kernel, started = node.part("about", "", "", 0)
        _, owned, used = node.part("space", "", 0, 0)
        pods = sum(1 for _ in under("pod:", node.parts or {}))
        told = node.parts is not None
        space = f"{used} of {owned}" if owned else "-"
        up = duration(now + node.ahead - float(started)) if started else "-"
        state = "gone" if node.gone else STATES[node.health] if told else "tells nothing"
        rows.append((node.label, state, str(len(node.topology.links)),
                     str(pods) if told else "-", space, str(version) or "-", str(kernel) or "-", up))  # fmt: skip
    text = [summary(nodes, links), "", *table(rows)]
    for node in ordered(nodes):
        text += [f"  {node.label}: {problem.what}; remedy: {problem.remedy}" for problem in node.problems]
    if links:
        rows = [("LINK", "STATE", "PATH", "MTU", "ROUND TRIP", "LOSS", "BYTES/S", "WHY NOT BETTER")]
        text += ["", *table([*rows, *map(_link, links[:_SHOWN_LINKS])])]
    if len(links) > _SHOWN_LINKS:
        text.append(f"and {counted(len(links) - _SHOWN_LINKS, 'more link')}: --json has all")
    return "".join(f"{printable(line)}\n" for line in text)


def _link(link: Link) -> tuple[str, ...]:
    way, figures = link.way, link.figures
    path = " ".join(filter(None, (way.path, way.encryption))) or "-"
    return (f"{link.one.label} - {link.other.label}", STATES[way.health], path, str(way.mtu or "-"),
            *figures_text(figures), way.reason)  # fmt: skip


def figures_text(figures: Figures) -> tuple[str, str, str]:
    """Round-trip time, loss and rates, for people."""
    trip = f"{figures.round_trip * 1000:.2g} ms" if figures.round_trip else "-"
    loss = f"{figures.loss / 10:g} %" if figures.loss else "-"
    moved = figures.received + figures.sent
    return trip, loss, quantity(moved) if moved else "-"


def quantity(number: float) -> str:
    """A number with three digits and an SI prefix."""
    for prefix in ("", "k", "M", "G"):
        if number < 1000:
            return f"{number:.3g}{prefix}"
        number /= 1000
    return f"{number:.3g}T"


def duration(seconds: float) -> str:
    """A duration in the largest unit that gives more than one."""
    for size, unit in ((86400, "d"), (3600, "h"), (60, "min")):
        if seconds >= 2 * size:
            return f"{seconds // size:.0f} {unit}"
    return f"{max(0, seconds):.0f} s"


def table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Aligned columns; the last one is not cut or filled."""
    widths = [max(len(printable(row[place])) for row in rows) for place in range(len(rows[0]) - 1)]
    return ["  ".join([*(f"{cell:<{width}}" for cell, width in zip(map(printable, row), widths, strict=False)),
                       row[-1]]).rstrip() for row in rows]  # fmt: skip
