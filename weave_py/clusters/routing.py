"""Decides which aliases a node routes, and through which addresses. Sans-IO.

The ConfigMap is not trusted with the node's own connectivity: an alias must not take over addresses that the node
needs, and only a gateway pod can be the next hop.
"""

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address

from weave_py.clusters.aliases import judge_alias
from weave_py.clusters.fields import Network
from weave_py.clusters.state import ClusterSetStatus, GatewayProblem


def select_aliases(
    status: ClusterSetStatus, used: Mapping[Network, str]
) -> tuple[tuple[Network, ...], tuple[GatewayProblem, ...]]:
    """The aliases to route beside the networks that the node needs, and a problem for each of the others."""
    taken, routed, refused = dict(used), [], []
    for cluster in status.others:
        for alias in cluster.aliases:
            if conflict := judge_alias(alias, taken):
                reason = f"this node does not route the alias {alias} of cluster {cluster.name}, which {conflict}"
                remedy = f"in {cluster.name}, run 'kubectl weave cluster leave', and join again with a free --alias"
                refused.append(GatewayProblem("alias-overlap", reason, remedy))
            else:
                routed.append(alias)
                taken[alias] = f"the alias {alias} of cluster {cluster.name}"
    return tuple(routed), tuple(refused)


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
