"""Decides when a router without a ring may found one, so that a cluster has only one.

A router starts as an observer, and lists its peer in the ConfigMap. The *members* are the other Nodes that are listed
there, or whose condition shows that they have had a ring, which matters if the ConfigMap was deleted.

- Without a member, the router founds the ring alone. Each write of the list is a compare-and-swap, so only one of the
  routers that start together finds no member.
- While a member is outside the mesh, the router waits, however long that node is down: it may have the ring.
- If all members are in the mesh and none has sent a ring, as after the deletion of the founder's Node, they found one
  by unanimous consensus. Routers of Weave Net take part in that.

Those routers do not wait for members, so one that starts without a ring can still found a second one.
"""

from collections.abc import Collection, Hashable, Mapping
from typing import NamedTuple

from weave_py.kubernetes.node import registry
from weave_py.kubernetes.node.node_status import AVAILABLE, NOT_STARTED
from weave_py.kubernetes.node.peers import CONTROL_PLANE_LABEL, NETWORK_UNAVAILABLE, condition_of, name_of
from weave_py.shared.kube_api.resource import Object


class FoundingPlan(NamedTuple):
    """The number of peers that must agree on a ring. It is 0 while members are `awaited`."""

    quorum: int = 0
    awaited: tuple[str, ...] = ()


def plan_founding(document: Object, nodes: Collection[Object], own_node: str, in_mesh: Collection[str]) -> FoundingPlan:
    """Decide how the first ring is created.

    `document` is a ConfigMap that lists our peer, and `in_mesh` has the nodes whose routers we reach.
    """
    listed = {entry.node for entry in registry.listed_peers(document)}
    members = {name_of(node) for node in nodes if name_of(node) in listed or AVAILABLE.is_set_on(node)} - {own_node}
    if awaited := members.difference(in_mesh):
        return FoundingPlan(awaited=tuple(sorted(awaited)))
    return FoundingPlan(len(members) + 1)


def choose_nodes_to_reset(nodes: Collection[Object], rings: Mapping[str, Hashable]) -> list[str]:
    """Name the nodes that must give up their rings; none while the ring of a working node is unknown.

    `rings` has the ring in which each node owns addresses. Unlike connections, that is the same from every node, and
    outlasts an outage. The named nodes are shut down, so the ring with the control plane stays, or else the largest.
    """
    groups: dict[Hashable, list[Object]] = {}
    for node in nodes:
        # A Node that was deleted and has registered again no longer has its previous ring.
        if condition_of(node, NETWORK_UNAVAILABLE) is None or NOT_STARTED.is_set_on(node):
            continue
        if name_of(node) in rings:
            groups.setdefault(rings[name_of(node)], []).append(node)
        elif AVAILABLE.is_set_on(node):
            return []

    def rank(group: Collection[Object]) -> tuple[int, int, list[str]]:
        control_planes = sum(CONTROL_PLANE_LABEL in node["metadata"]["labels"] for node in group)
        return -control_planes, -len(group), sorted(map(name_of, group))

    return sorted(name_of(node) for group in sorted(groups.values(), key=rank)[1:] for node in group)
