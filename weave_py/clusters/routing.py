"""Decides which aliases a node routes, and through which addresses. Sans-IO.

The ConfigMap is not trusted with the node's own connectivity: an alias must not take over addresses that the node
needs, and only a gateway pod can be the next hop.
"""

from collections.abc import Collection, Iterable, Mapping
from ipaddress import IPv4Address, IPv6Address, ip_network
from typing import NamedTuple

from weave_py.clusters.aliases import find_overlapping
from weave_py.clusters.fields import Network
from weave_py.clusters.state import ClusterSetStatus, GatewayProblem

# A larger alias is a mistake, such as a default route.
_MIN_PREFIX_BITS = {4: 8, 6: 32}
_SPECIAL_NETWORKS = {
    ip_network(network): f"the {purpose} addresses {network}"
    for purpose, networks in (
        ("unspecified", ("0.0.0.0/8", "::/128")),
        ("loopback", ("127.0.0.0/8", "::1/128")),
        ("link-local", ("169.254.0.0/16", "fe80::/10")),
        ("multicast", ("224.0.0.0/4", "ff00::/8")),
        ("broadcast", ("255.255.255.255/32",)),
    )
    for network in networks
}


class AliasSelection(NamedTuple):
    """The aliases to route, and a problem for each of the others."""

    routed: tuple[Network, ...] = ()
    refused: tuple[GatewayProblem, ...] = ()


def select_aliases(status: ClusterSetStatus, used: Mapping[Network, str]) -> AliasSelection:
    """`used` has the networks that the node needs, each with a description such as `the pod range 10.32.0.0/12`."""
    taken, routed, refused = {**used, **_SPECIAL_NETWORKS}, [], []
    for cluster in status.others:
        for alias in cluster.aliases:
            if conflict := _describe_conflict(alias, taken):
                reason = f"this node does not route the alias {alias} of cluster {cluster.name}, which {conflict}"
                remedy = f"in {cluster.name}, run 'kubectl weave cluster leave', and join again with a free --alias"
                refused.append(GatewayProblem("alias-overlap", reason, remedy))
            else:
                routed.append(alias)
                taken[alias] = f"the alias {alias} of cluster {cluster.name}"
    return AliasSelection(tuple(routed), tuple(refused))


def _describe_conflict(alias: Network, taken: Mapping[Network, str]) -> str:
    if alias.prefixlen < _MIN_PREFIX_BITS[alias.version]:
        return f"is larger than a /{_MIN_PREFIX_BITS[alias.version]}"
    network = find_overlapping(alias, taken)
    return "" if network is None else f"overlaps {taken[network]}"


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
