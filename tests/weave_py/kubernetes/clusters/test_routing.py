"""Which aliases and next hops a node accepts."""

from ipaddress import ip_address, ip_network

import pytest

from weave_py.kubernetes.clusters.routing import select_aliases, select_next_hops
from weave_py.kubernetes.clusters.state import ClusterSetStatus, ClusterStatus, State

LOCAL = ClusterStatus("west", State.MEMBER)
EAST = ClusterStatus("east", State.UNREACHABLE, (ip_network("248.16.0.0/12"), ip_network("fd48::/108")))
USED = {ip_network("10.96.0.0/12"): "the Service range", ip_network("192.168.0.7/32"): "the address of n1"}


@pytest.mark.parametrize(
    ("alias", "conflict"),
    [
        ("::/0", "is larger than a /32"),
        ("128.0.0.0/1", "is larger than a /8"),
        ("10.100.0.0/16", "overlaps the Service range"),
        ("192.168.0.0/16", "overlaps the address of n1"),
        ("248.17.0.0/16", "overlaps the alias 248.16.0.0/12 of cluster east"),
        ("169.254.0.0/24", "overlaps the link-local addresses 169.254.0.0/16"),
        ("ff02::/108", "overlaps the multicast addresses ff00::/8"),
    ],
)
def test_conflicting_alias_is_refused_and_the_others_are_routed(alias: str, conflict: str) -> None:
    bad = ClusterStatus("north", State.CONNECTED, (ip_network(alias),))
    routed, refused = select_aliases((EAST, bad), USED)
    (problem,) = refused.values()
    assert routed == EAST.aliases
    assert problem.reason.endswith(f"{alias} of cluster north, which {conflict}")


def test_next_hop_is_a_gateway_pod_in_the_pod_range() -> None:
    named = tuple(map(ip_address, ("10.32.0.5", "10.32.0.6", "192.168.0.7")))
    status = ClusterSetStatus(LOCAL, gateway_addresses=named)
    assert select_next_hops(status, ["10.32.0.5", "192.168.0.7"], [ip_network("10.32.0.0/12")]) == {named[0]}
