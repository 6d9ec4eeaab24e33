"""Finds the route of frames between two nodes, and resolves the names of nodes and pods that users give. Sans-IO.

Routes follow from the topology (`mesh/topology/routes.py`) and from the relays that nodes report to prefer, so each
node can compute the paths of other nodes.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import pairwise
from typing import Protocol

from mesh.base.names import PeerName, format_peer_name
from weave_py.router.monitor.mesh import UNREPORTED, LinkStatistics, MeshNode, list_node_links, list_reported_pods
from weave_py.router.monitor.text import STATES, format_quantity, format_statistics
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.status_text import explain_direct_routing

_MAX_LISTED = 5


class UnknownTargetError(Exception):
    """A name matches no node, or several. The message is one line."""


class AmbiguousTargetError(UnknownTargetError):
    """A name matches several nodes or pods."""


class NamedNode(Protocol):
    """A node, or the record of one."""

    @property
    def nickname(self) -> str: ...


def resolve_node(nodes: Mapping[PeerName, NamedNode], target_name: str) -> PeerName:
    """Find the node with this peer name or nickname. Raises UnknownTargetError."""
    matches = [name for name, node in nodes.items() if target_name in (node.nickname, format_peer_name(name))]
    if len(matches) == 1:
        return matches[0]
    if matches:
        names = ", ".join(map(format_peer_name, matches))
        raise AmbiguousTargetError(f"{len(matches)} hosts are called {target_name!r}: use a name: {names}")
    raise UnknownTargetError(f"no host is called {target_name!r}: 'weave status mesh' lists them")


def find_next_hop(nodes: Mapping[PeerName, MeshNode], start: PeerName, target: PeerName) -> PeerName | None:
    """The neighbour to which `start` sends frames for `target`.

    This is the breadth-first search of `mesh.topology.routes`, which visits each level in the order of peer names.
    """

    @cache
    def established(name: PeerName) -> set[PeerName]:
        entry = nodes[name].topology
        return set(entry.links).difference(entry.pending)

    def neighbours(name: PeerName) -> Iterable[PeerName]:
        return [other for other in established(name) if other in nodes and name in established(other)]

    hops = {other: other for other in neighbours(start)}
    (preferred,) = nodes[start].read_field(f"via:{format_peer_name(target)}", "")
    if target not in hops and (relays := [other for other in hops if format_peer_name(other) == preferred]):
        return relays[0]
    level, reached = sorted(hops), {start, *hops}
    while level and target not in hops:
        next_level = []
        for name in level:
            for other in neighbours(name):
                if other not in reached:
                    reached.add(other)
                    hops[other] = hops[name]
                    next_level.append(other)
        level = sorted(next_level)
    return hops.get(target)


def trace_route(
    nodes: Mapping[PeerName, MeshNode], start: PeerName, target: PeerName, first_hop: PeerName | None = None
) -> list[PeerName]:
    """The nodes on the route, including both ends, or only `start` if there is no route."""
    route = [start] if first_hop is None else [start, first_hop]
    while route[-1] != target:
        hop = find_next_hop(nodes, route[-1], target)
        if hop is None or hop in route:
            return [start]
        route.append(hop)
    return route


def describe_route(nodes: Mapping[PeerName, MeshNode], route: Sequence[PeerName], target: PeerName) -> str:
    """Describe a route to `target`, hop by hop and in both directions."""
    start = route[0]
    ends = f"{nodes[start].label} to {nodes[target].label}"
    if start == target:
        return f"{nodes[start].label}: that is one node\n"
    if len(route) == 1:
        return f"{ends}: no path; 'weave status mesh' shows what is broken\n"
    lines = [f"{ends}: {'direct' if len(route) == 2 else f'{len(route) - 1} hops'}"]
    _, _, why_relayed = nodes[start].read_field(f"via:{format_peer_name(target)}", "", "", "")
    if why_relayed and len(route) > 2:
        lines.append(f"  why relayed: {why_relayed}")
    elif nodes[start].is_sparse and len(route) > 2:
        lines.append("  the mesh is sparse: a flow begins on this path, and then gets a direct link that is not shown")
    for one, other in pairwise(route):
        for here, there in ((one, other), (other, one)):
            links = {peer: (state, statistics) for peer, state, statistics in list_node_links(nodes[here])}
            state, statistics = links.get(there, (UNREPORTED, LinkStatistics()))
            if state is UNREPORTED:
                lines.append(f"  {nodes[here].label} -> {nodes[there].label}: connected; it sends no details")
                continue
            rtt, loss, _ = format_statistics(statistics)
            details = [STATES[state.health], state.describe_path(), f"MTU {state.mtu}"]
            details += [f"round trip {rtt}", f"lost {loss}", f"sends {format_quantity(statistics.sent)} bytes/s"]
            lines.append(f"  {nodes[here].label} -> {nodes[there].label}: {', '.join(details)}")
            if state.reason:
                lines.append(f"      why not better: {state.reason}")
            if state.direct_reason:
                lines.append(f"      direct routing: {explain_direct_routing(state.direct, state.direct_reason)}")
    return "".join(f"{escape_unprintable(line)}\n" for line in lines)


def find_pod(nodes: Mapping[PeerName, MeshNode], target_name: str) -> tuple[PeerName, str] | None:
    """Find a pod by its address, NAMESPACE/NAME or a prefix of its container ID. Returns its node and its address."""
    for node in nodes.values():
        for pod in list_reported_pods(node):
            if pod.addresses and pod.is_identified_by(target_name):
                return node.name, target_name if target_name in pod.addresses else pod.addresses[0]
    return None


def find_pod_by_short_name(nodes: Mapping[PeerName, MeshNode], target_name: str) -> tuple[PeerName, str] | None:
    """Find a pod by its name without the namespace, like `find_pod`. Raises AmbiguousTargetError."""
    pods = (pod for node in nodes.values() for pod in list_reported_pods(node))
    names = sorted({pod.name for pod in pods if pod.has_short_name(target_name)})
    if len(names) > 1:
        listed = ", ".join(names[:_MAX_LISTED]) + (", …" if len(names) > _MAX_LISTED else "")
        raise AmbiguousTargetError(f"{len(names)} pods are called {target_name!r}: use NAMESPACE/NAME: {listed}")
    return find_pod(nodes, names[0]) if names else None
