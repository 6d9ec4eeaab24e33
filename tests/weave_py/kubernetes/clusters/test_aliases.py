"""The choice of aliases, and the networks that they avoid."""

from ipaddress import IPv4Network, IPv6Network

from hypothesis import given
from hypothesis import strategies as st

from tests.weave_py.kubernetes.clusters.simulation import parse_networks
from weave_py.kubernetes.clusters.aliases import AddressPlan, check_plan, choose_aliases, judge_alias
from weave_py.kubernetes.clusters.networks import choose_node_addresses, list_other_networks
from weave_py.kubernetes.clusters.records import MAX_NETWORKS
from weave_py.shared.kube_api.resource import Object

NETWORKS = st.builds(
    lambda first, second, bits: IPv4Network((first << 24 | second << 16, bits), strict=False),
    st.sampled_from([10, 248]),
    st.integers(0, 70),
    st.integers(10, 24),
)


def define_node(name: str, *internal: str, external: str = "", is_ready: bool = True) -> Object:
    addresses = [{"type": "Hostname", "address": name}, *({"type": "InternalIP", "address": ip} for ip in internal)]
    addresses += [{"type": "ExternalIP", "address": external}] if external else []
    status = {"addresses": addresses, "conditions": [{"type": "Ready", "status": str(is_ready)}]}
    return {"kind": "Node", "metadata": {"name": name}, "status": status}


@given(st.lists(st.tuples(NETWORKS, NETWORKS), min_size=2, max_size=5))
def test_chosen_aliases_overlap_nothing_of_any_other_cluster(networks: list[tuple[IPv4Network, IPv4Network]]) -> None:
    plans = [AddressPlan((pods, IPv6Network("fd32::/108")), (nodes,)) for pods, nodes in networks]
    for number, plan in enumerate(plans):
        others = plans[:number] + plans[number + 1 :]
        # Equal keys, so that the IPv6 candidates collide, too.
        aliases = choose_aliases(plan, others, bytes([number // 2]))
        assert aliases is not None and len(aliases) == 2
        plans[number] = plan._replace(aliases=aliases)
        check_plan(plans[number])
        assert not any(judge_alias(alias, other.describe_networks("")) for alias in aliases for other in others)


def test_alias_is_given_for_one_family_and_chosen_for_the_other() -> None:
    plan = AddressPlan(parse_networks("10.32.0.0/12 fd32::a20:0/108"), (), parse_networks("10.64.0.0/12"))
    assert choose_aliases(plan, [], b"key") == parse_networks("10.64.0.0/12 fd2c:70e1:2b7a::a20:0/108")


def test_ready_nodes_and_external_addresses_are_published_first() -> None:
    nodes = [
        define_node("a", "10.0.0.1", is_ready=False),
        define_node("c", "10.0.0.3"),
        define_node("b", "10.0.0.2", "fd00::2", external="192.0.2.2"),
        define_node("d"),
    ]
    assert choose_node_addresses(nodes, 7) == ("192.0.2.2:7", "10.0.0.3:7", "10.0.0.1:7", "10.0.0.2:7", "[fd00::2]:7")


def test_service_range_is_read_or_else_guessed() -> None:
    cidrs: list[Object] = [{"spec": {"cidrs": ["10.7.0.0/20"]}}]
    for known, address, expected in (
        (cidrs, "10.7.0.1", "10.7.0.0/20"),
        ([], "10.96.0.1", "10.96.0.0/12"),
        ([], "10.43.0.1", "10.43.0.0/16"),
    ):
        assert list_other_networks([], known, {"spec": {"clusterIP": address}}) == parse_networks(expected)


def test_networks_of_many_nodes_are_summarised_and_still_cover_them() -> None:
    nodes = [define_node(f"n{number}", f"10.{number // 250}.{number % 250}.9", "fd00::1") for number in range(1000)]
    networks = list_other_networks(nodes, [], None)
    assert len(networks) <= MAX_NETWORKS
    assert {str(network) for network in networks} >= {"10.0.0.0/19", "10.3.224.0/19", "fd00::/64"}
