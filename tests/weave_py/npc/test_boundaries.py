"""Boundary conditions of the parser, the model and the compiler."""

from ipaddress import ip_address
from typing import Any

import pytest

from tests.weave_py.npc.nodes import Nodes
from weave_py.npc.compiler.plan import Field, InSet
from weave_py.npc.compiler.policy_rules import compile_rules
from weave_py.npc.kinds import NETWORK_POLICY, POD
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.policy import parse
from weave_py.npc.model.traffic import Direction, Protocol
from weave_py.npc.model.verdict import ICMP6, PolicyConnection, judge

Document = dict[str, Any]
DB4, DB6 = "10.32.0.5", "fd00::5"


def policy(**spec: Any) -> Document:
    return {"metadata": {"namespace": "shop", "name": "p"}, "spec": spec}


def pod(uid: str = "1", created: str = "1") -> Document:
    metadata = {"namespace": "shop", "name": "db", "uid": uid, "creationTimestamp": created}
    return {"metadata": metadata, "spec": {"nodeName": "n1"}, "status": {"podIPs": [{"ip": DB4}, {"ip": DB6}]}}


def is_allowed(rules: list[Document], source: str, protocol: int, port: int = 0, **icmp: int) -> bool:
    """The verdict on a connection to a pod with these ingress rules. The model and the plan must agree on it."""
    model = Model()
    POD.apply(model, pod())
    NETWORK_POLICY.apply(model, policy(ingress=rules))
    nodes = Nodes(model, "n1")
    nodes.update()
    destination = ip_address(DB6 if ":" in source else DB4)
    connection = PolicyConnection(ip_address(source).packed, destination.packed, protocol, port, **icmp)
    allowed = judge(model, connection).allowed
    assert nodes.passes(connection) == allowed
    return allowed


@pytest.mark.parametrize(
    ("peer", "sizes"),
    [({"podSelector": {}}, [4, 16]), ({"ipBlock": {"cidr": "10.0.0.0/8"}}, [4]), ({"ipBlock": {"cidr": "::/0"}}, [16])],
)
@pytest.mark.parametrize(("direction", "peers"), [(Direction.INGRESS, "from"), (Direction.EGRESS, "to")])
def test_peers_are_combined_only_with_named_ports_of_their_address_family(
    direction: Direction, peers: str, peer: Document, sizes: list[int]
) -> None:
    """A rule with both families can never match, so no verdict reveals it."""
    parsed = parse(policy(**{direction.name.lower(): [{peers: [peer], "ports": [{"port": "http"}]}]}))
    rules = compile_rules(parsed, direction, lambda identity, size: f"set{size}")
    addresses: list[list[Field]] = [
        [match.fields[0] for match in rule.matches if isinstance(match, InSet)] for rule in rules
    ]
    assert [[field.size for field in fields] for fields in addresses] == [[size, size] for size in sizes]


@pytest.mark.parametrize(
    ("port", "valid"),
    [
        ({"port": 0}, False),
        ({"port": 1}, True),
        ({"port": 65535}, True),
        ({"port": 65536}, False),
        ({"port": 80, "endPort": 79}, False),
        ({"port": 80, "endPort": 80}, True),
        ({"port": 80, "endPort": 65536}, False),
    ],
)
def test_port_range_is_valid_only_within_1_to_65535(port: Document, valid: bool) -> None:
    assert (not parse(policy(ingress=[{"ports": [port]}])).error) == valid


def test_port_range_includes_both_ends_and_only_its_protocol() -> None:
    rules = [{"ports": [{"port": 80, "endPort": 82}, {"port": 84}]}]
    assert [port for port in range(78, 87) if is_allowed(rules, "192.0.2.1", Protocol.TCP, port)] == [80, 81, 82, 84]
    assert not is_allowed(rules, "192.0.2.1", Protocol.UDP, 80)


def test_ip_block_includes_its_first_and_last_address_but_not_those_of_its_exception() -> None:
    rules = [{"from": [{"ipBlock": {"cidr": "192.0.2.8/29", "except": ["192.0.2.10/31"]}}]}]
    allowed = [host for host in range(6, 18) if is_allowed(rules, f"192.0.2.{host}", Protocol.TCP, 80)]
    assert allowed == [8, 9, 12, 13, 14, 15]


@pytest.mark.parametrize(("hops", "expected"), [(255, [*range(133, 138)]), (254, []), (1, [])])
def test_only_neighbour_discovery_from_the_link_reaches_an_isolated_pod(hops: int, expected: list[int]) -> None:
    exempt = [kind for kind in range(128, 146) if is_allowed([], "2001:db8::1", ICMP6, icmp_type=kind, hop_limit=hops)]
    assert exempt == expected


def test_pod_recreated_within_the_same_second_replaces_its_predecessor() -> None:
    model = Model()
    POD.apply(model, pod(uid="old"))
    POD.apply(model, pod(uid="new"))
    assert model.pods["shop", "db"].uid == "new"
