"""Decides which aliases a node routes, and through which addresses. Sans-IO.

The ConfigMap is not trusted with the node's own connectivity: an alias must not take over addresses that the node
needs, and only a gateway pod can be the next hop.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import replace
from ipaddress import IPv4Address, IPv6Address

from weave_py.kubernetes.clusters.aliases import judge_alias
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.state import ClusterSetStatus, ClusterStatus, GatewayProblem, State
from weave_py.shared.kube_api.resource import REFUSED_ALIASES, Object
from weave_py.shared.runtime.finding import abbreviate_names


def select_aliases(
    clusters: Iterable[ClusterStatus], used: Mapping[Network, str]
) -> tuple[tuple[Network, ...], dict[Network, GatewayProblem]]:
    """The aliases to route beside the networks that the node needs, and a problem for each of the others."""
    taken, routed, refused = dict(used), [], {}
    for cluster in clusters:
        for alias in cluster.aliases:
            if conflict := judge_alias(alias, taken):
                reason = f"this node does not route the alias {alias} of cluster {cluster.name}, which {conflict}"
                remedy = f"in {cluster.name}, run 'kubectl weave cluster leave', and join again with a free --alias"
                refused[alias] = GatewayProblem("alias-overlap", reason, remedy)
            else:
                routed.append(alias)
                taken[alias] = f"the alias {alias} of cluster {cluster.name}"
    return tuple(routed), refused


def add_refusals(status: ClusterSetStatus, nodes: Iterable[Object]) -> ClusterSetStatus:
    """The gateway's status, with the results of `select_aliases` that the nodes have published."""
    annotations = {node["metadata"]["name"]: node["metadata"].get("annotations") or {} for node in nodes}

    def add_refusal(cluster: ClusterStatus) -> ClusterStatus:
        for alias in map(str, cluster.aliases):
            if names := [name for name, own in annotations.items() if alias in own.get(REFUSED_ALIASES, "").split()]:
                reason = f"the alias {alias} overlaps a network of {abbreviate_names(names)}, and is not routed there"
                problem = GatewayProblem("alias-overlap", reason, "see 'kubectl weave doctor'")
                return replace(cluster, state=State.REFUSED, problem=problem)
        return cluster

    return replace(status, others=tuple(map(add_refusal, status.others)))


def select_next_hops(
    status: ClusterSetStatus, gateway_addresses: Collection[str], pod_ranges: Iterable[Network]
) -> frozenset[IPv4Address | IPv6Address]:
    """Return the active gateway's addresses, if a gateway pod still has them: any pod may get a deleted one's."""
    return frozenset(
        address
        for network in pod_ranges
        for address in status.gateway_addresses
        if address in network and str(address) in gateway_addresses
    )
