"""Encodes the mesh for the web UI's event stream: first every node, then the nodes that changed. Sans-IO.

Each distinct `ReportedLink` is sent once and gets a number. A node's links are then strings with one character for each
other node, in the order of node numbers: one string for the link states, and others for statistics on a logarithmic
scale. That fits 300 nodes with 45,000 links into 300 KB. `static/live.js` decodes it.
"""

import math
from collections.abc import Mapping
from functools import lru_cache
from typing import Any

from mesh.base.names import PeerName, format_peer_name
from mesh.topology.states import PeerState
from weave_py.router.monitor import mesh
from weave_py.router.monitor.diagnosis import MeshFinding, diagnose_mesh
from weave_py.router.monitor.mesh import Health, LinkStatistics, MeshNode, ReportedLink
from weave_py.router.monitor.store import select_fields
from weave_py.shared.runtime.finding import Fault

# Numbers map to the characters from "#" up to the backslash, which JSON would escape, and continue at U+0100.
_FIRST, _COMMON, _FURTHER = 35, 57, 256
_NO_LINK = " "
_MAX_STEP = 255
# A feed remembers every link state, and a node could report new ones without end.
_MAX_LINK_STATES = 10_000
# The unit and the factor per step of each scale: round-trip time in seconds, loss per thousand, and bytes a second.
SCALES = ((1e-5, 1.3), (1.0, 1.14), (1000.0, 1.08), (1000.0, 1.08))


def encode_number(number: int) -> str:
    """The character that stands for a number."""
    return chr(_FIRST + number if number < _COMMON else _FURTHER + number - _COMMON)


def quantize(value: float, unit: float, factor: float) -> int:
    """The step of a value on a logarithmic scale; 0 for none."""
    return 0 if value <= 0 else max(1, min(_MAX_STEP, 1 + round(math.log(value / unit, factor))))


@lru_cache(maxsize=4096)
def _encode_statistics(statistics: LinkStatistics) -> tuple[str, ...]:
    return tuple(encode_number(quantize(value, *scale)) for value, scale in zip(statistics, SCALES, strict=True))


def _identify_node(node: MeshNode) -> object:
    return node.topology, node.revision, node.problems


class UpdateFeed:
    """The event stream to one browser, which remembers what that browser has received."""

    def __init__(self, ourself: PeerName, *, on_kubernetes: bool = False) -> None:
        self._ourself = ourself
        self._header = {"self": format_peer_name(ourself), "kubernetes": on_kubernetes}
        self._numbers: dict[PeerName, int] = {}
        self._link_states: dict[ReportedLink, int] = {}
        self._sent: dict[PeerName, object] = {}
        self._absent: dict[PeerName, PeerState] = {}
        self._ring: object = None
        self._findings: list[dict[str, Any]] = []
        # Whether this host is cut off, so that its links to all absent nodes are broken.
        self._is_isolated = False
        self._started = False

    @property
    def is_full(self) -> bool:
        """Whether the stream should end, so that the browser reconnects and gets a new feed."""
        return len(self._link_states) > _MAX_LINK_STATES

    def update(self, nodes: Mapping[PeerName, MeshNode], ring: Any, now: float) -> dict[str, Any] | None:
        """The changes since the last call, or None. The IPAM `ring` is sent in full whenever it changes."""
        nodes, findings = diagnose_mesh(nodes, self._ourself)
        is_isolated = any(row.finding.fault == Fault.ISOLATED.value for row in findings)
        gone = [name for name in self._sent if name not in nodes]
        for name in gone:
            del self._sent[name]
        for name in sorted(nodes, key=lambda name: (nodes[name].label, name)):
            self._numbers.setdefault(name, len(self._numbers))
        known = len(self._link_states)
        before, self._absent = self._absent, {name: node.state for name, node in nodes.items() if node.is_absent}
        if before != self._absent or is_isolated != self._is_isolated:
            self._is_isolated = is_isolated
            # Any node may list a link to one that has fallen silent, or that answers again.
            self._sent = dict.fromkeys(self._sent)
        changed = [node for node in nodes.values() if self._sent.get(node.name) != _identify_node(node)]
        # Mapping addresses visits every link, so it is done only if a node has failed to dial.
        dial_failed = any(key.startswith("call:") for node in changed for key in node.fields or ())
        peers_by_host = mesh.map_hosts_to_peers(node.topology for node in nodes.values()) if dial_failed else {}
        rows = [self._encode_node(node, peers_by_host) for node in changed]
        for node in changed:
            self._sent[node.name] = _identify_node(node)
        update: dict[str, Any] = {} if self._started else dict(self._header)
        self._started = True
        if rows:
            update["nodes"] = rows
        if gone:
            update["gone"] = [self._numbers[name] for name in gone]
        if len(self._link_states) > known:
            update["ways"] = [list(state) for state in list(self._link_states)[known:]]
        if (rows := list(map(self._encode_finding, findings))) != self._findings:
            self._findings = update["findings"] = rows
        if ring != self._ring:
            self._ring = update["ring"] = ring
        return {"now": round(now, 1), **update} if update else None

    def _encode_finding(self, row: MeshFinding) -> dict[str, Any]:
        finding = row.finding
        return {
            "health": int(Health.BROKEN if finding.severity == "error" else Health.POOR),
            "what": finding.what,
            "remedy": finding.remedy,
            "place": row.place,
            "nodes": [self._numbers[name] for name in row.nodes],
            "isLink": row.is_link,
            "author": self._numbers[row.observers[0]],
            # A kernel without fastdp degrades links too, although its finding is about no peer.
            "explainsLinks": bool(finding.fault) or finding.check == "kernel",
        }

    def _list_lost_links(self, node: MeshNode) -> list[PeerName]:
        """The last neighbours of a node whose absence is a fault."""
        if node.state is not PeerState.GONE:
            return []
        return [peer for peer in node.topology.links if node.problems or (self._is_isolated and peer == self._ourself)]

    def _encode_node(self, node: MeshNode, peers_by_host: Mapping[str, PeerName]) -> dict[str, Any]:
        states = [_NO_LINK] * len(self._numbers)
        columns: list[list[str]] = [[encode_number(0)] * len(states) for _ in SCALES]
        missing = [(*link, LinkStatistics()) for link in mesh.list_missing_links(node, peers_by_host).items()]
        missing += ((peer, mesh.LOST, LinkStatistics()) for peer in self._list_lost_links(node))
        for peer, state, statistics in (*mesh.list_node_links(node), *missing):
            index = self._numbers.get(peer)
            if index is None or peer in self._absent:
                continue
            states[index] = encode_number(self._link_states.setdefault(state, len(self._link_states)))
            if any(statistics):
                for column, step in zip(columns, _encode_statistics(statistics), strict=True):
                    column[index] = step
        row: dict[str, Any] = {
            "i": self._numbers[node.name],
            "name": format_peer_name(node.name),
            "nick": node.nickname,
            "tells": node.fields is not None,
            "health": int(node.health),
            "gone": node.is_absent,
            "state": node.state.value,
            "addresses": node.addresses,
            "about": node.read_field("about", "", "", 0, ""),
            "space": node.read_field("space", "", 0, 0, ""),
            "nat": node.read_field("nat", 0, "", ""),
            "policy": node.read_field("policy", "")[0],
            "ahead": round(node.skew, 2),
            "sparse": node.is_sparse,
            "pods": sum(1 for _ in select_fields("pod:", node.fields or {})),
            "ways": "".join(states),
        }
        for name, column in zip(("trip", "loss", "in", "out"), columns, strict=True):
            text = "".join(column)
            if text.strip(encode_number(0)):
                row[name] = text
        return row
