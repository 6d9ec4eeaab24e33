"""Finds the path of frames between two nodes, and the node that a user's word means. Pure functions.

Routes follow from the topology alone (`mesh/topology/routes.py`), so each node can compute those of others.
"""

from collections.abc import Iterable, Mapping, Sequence
from functools import cache
from itertools import pairwise

from mesh.base.names import PeerName, format_peer_name
from weave_py.log import printable
from weave_py.monitor.entries import under
from weave_py.monitor.mesh import UNTOLD, Node, links_of
from weave_py.monitor.text import STATES, figures_text, quantity


class UnknownTargetError(Exception):
    """No node or several nodes have this name. The text is one line."""


class AmbiguousTargetError(UnknownTargetError):
    """Several are called that."""


def called(nodes: Mapping[PeerName, Node], word: str) -> PeerName:
    """The node with this name or nickname. Raises UnknownTargetError."""
    found = [node.name for node in nodes.values() if word in (node.nickname, format_peer_name(node.name))]
    if len(found) == 1:
        return found[0]
    if found:
        names = ", ".join(map(format_peer_name, found))
        raise AmbiguousTargetError(f"{len(found)} nodes are called {word!r}: use a name: {names}")
    raise UnknownTargetError(f"no node is called {word!r}: 'weave status mesh' lists them")


def next_hop(nodes: Mapping[PeerName, Node], start: PeerName, target: PeerName) -> PeerName | None:
    """The neighbour to which a node sends frames for `target`.

    The same search as in `mesh.topology.routes`, by names in each level.
    """

    @cache
    def established(name: PeerName) -> set[PeerName]:
        entry = nodes[name].topology
        return set(entry.links).difference(entry.pending)

    def neighbours(name: PeerName) -> Iterable[PeerName]:
        return [other for other in established(name) if other in nodes and name in established(other)]

    hops = {other: other for other in neighbours(start)}
    level, reached = sorted(hops), {start, *hops}
    while level and target not in hops:
        following = []
        for name in level:
            for other in neighbours(name):
                if other not in reached:
                    reached.add(other)
                    hops[other] = hops[name]
                    following.append(other)
        level = sorted(following)
    return hops.get(target)


def way(nodes: Mapping[PeerName, Node], start: PeerName, target: PeerName) -> list[PeerName]:
    """The nodes on the path, including both ends; only the start if there is no path."""
    passed = [start]
    while passed[-1] != target:
        hop = next_hop(nodes, passed[-1], target)
        if hop is None or hop in passed:
            return [start]
        passed.append(hop)
    return passed


def describe(nodes: Mapping[PeerName, Node], passed: Sequence[PeerName], target: PeerName) -> str:
    """The path between two nodes, hop by hop."""
    start = passed[0]
    ends = f"{nodes[start].label} to {nodes[target].label}"
    if start == target:
        return f"{nodes[start].label}: that is one node\n"
    if len(passed) == 1:
        return f"{ends}: no path; 'weave status mesh' shows what is broken\n"
    lines = [f"{ends}: {'direct' if len(passed) == 2 else f'{len(passed) - 1} hops'}"]
    for one, other in pairwise(passed):
        for here, there in ((one, other), (other, one)):
            views = {peer: (seen, figures) for peer, seen, figures in links_of(nodes[here])}
            seen, figures = views[there]
            if seen is UNTOLD:
                lines.append(f"  {nodes[here].label} -> {nodes[there].label}: connected; it sends no details")
                continue
            trip, loss, _ = figures_text(figures)
            facts = [STATES[seen.health], " ".join(filter(None, (seen.path, seen.encryption))), f"MTU {seen.mtu}"]
            facts += [f"round trip {trip}", f"lost {loss}", f"sends {quantity(figures.sent)} bytes/s"]
            lines.append(f"  {nodes[here].label} -> {nodes[there].label}: {', '.join(facts)}")
            if seen.reason:
                lines.append(f"      why not better: {seen.reason}")
    return "".join(f"{printable(line)}\n" for line in lines)


def holder(nodes: Mapping[PeerName, Node], word: str) -> tuple[PeerName, str] | None:
    """The node with a pod, and the pod's address. `word` is the beginning of its identifier, or an address."""
    for node in nodes.values():
        for ident, held in under("pod:", node.parts or {}):
            addresses = [str(cidr).partition("/")[0] for cidr in held]
            if word in addresses:
                return node.name, word
            if addresses and ident.startswith(word) and len(word) >= min(8, len(ident)):
                return node.name, addresses[0]
    return None
