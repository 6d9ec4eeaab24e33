"""A node reaches the pods of other nodes from its bridge address, which an ipBlock matches only on request."""

from ipaddress import ip_address
from typing import Any

import pytest

from tests.weave_py.policy.cases import Cluster
from tests.weave_py.policy.models import apply_object, delete_object
from tests.weave_py.policy.nodes import Nodes
from tests.weave_py.policy.test_explain import app, explain, explain_lines, ingress
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.model.verdict import PolicyConnection
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES

_NODES = {"cidr": "192.0.2.0/24"}
_NODE, _BRIDGE, _DB = "192.0.2.12", "10.32.0.2", ip_address("10.32.1.3").packed


def make_model(block: dict[str, Any], *, is_on: bool = True) -> Model:
    """The pod shop/db on n1 admits the block."""
    model = Model(blocks_match_bridges=is_on)
    Cluster({"fixture": "base", "policies": [ingress("p", app("db"), {"from": [{"ipBlock": block}]})]}, model)
    put_node(model, f"10.2.0.1,{_BRIDGE},fd00:32::2")
    return model


def put_node(model: Model, bridges: str) -> None:
    metadata = {"name": "n2", "annotations": {BRIDGE_ADDRESSES: bridges}}
    status = {"addresses": [{"address": _NODE}, {"address": "2001:db8::12"}]}
    apply_object(model, "Node", {"metadata": metadata, "status": status})


def passes(nodes: Nodes, source: str) -> bool:
    return nodes.passes(PolicyConnection(ip_address(source).packed, _DB, Protocol.TCP, 80))


@pytest.mark.parametrize(
    ("block", "is_on", "is_allowed"),
    [
        (_NODES, False, False),
        (_NODES, True, True),
        ({"cidr": f"{_BRIDGE}/32"}, False, True),
        ({"cidr": f"{_BRIDGE}/32"}, True, True),
        ({"cidr": "0.0.0.0/0", "except": ["10.32.0.0/12"]}, True, True),
        ({**_NODES, "except": [f"{_NODE}/32"]}, True, False),
        ({"cidr": "192.0.2.11/32"}, True, False),
        ({"cidr": "2001:db8::/64"}, True, False),
    ],
)
def test_rules_and_explanations_agree_on_a_node(block: dict[str, Any], is_on: bool, is_allowed: bool) -> None:
    nodes = Nodes(make_model(block, is_on=is_on), "n1")
    nodes.update()
    assert passes(nodes, _BRIDGE) == is_allowed
    assert not passes(nodes, "10.32.1.2")
    for source in ("node:n2", _NODE, _BRIDGE):
        assert explain(nodes.model, source, "shop/db", "80")[0].allowed == is_allowed


def test_previous_bridge_address_loses_its_permission_and_its_connections() -> None:
    nodes = Nodes(make_model(_NODES), "n1")
    nodes.update()
    put_node(nodes.model, "10.32.0.7")
    assert ip_address(_BRIDGE).packed in nodes.update()["n1"].review
    assert passes(nodes, "10.32.0.7") and not passes(nodes, _BRIDGE)
    delete_object(nodes.model, "Node", "n2")
    nodes.update()
    assert not passes(nodes, "10.32.0.7")


def test_denial_names_the_bridge_address_and_the_chart_value() -> None:
    lines = explain_lines(make_model(_NODES, is_on=False), _NODE, "shop/db", "80")
    assert lines[0].startswith(f"deny: node n2 ({_BRIDGE}) ->")
    assert lines[-2] == f"  note: pods see node n2 as {_BRIDGE}, its address on their bridge"
    assert "networkPolicy.ipBlocksMatchBridges" in lines[-1]


@pytest.mark.parametrize(("is_on", "address"), [(False, _BRIDGE), (True, _NODE)])
def test_proposed_block_admits_the_node(is_on: bool, address: str) -> None:
    model = make_model({"cidr": "198.51.100.0/24"}, is_on=is_on)
    proposal = explain(model, "node:n2", "shop/db", "80", proposals=True)[0].document()["ingress"]["proposal"]
    block = proposal["value"]["from"][0]["ipBlock"]
    assert block == {"cidr": f"{address}/32"}
    assert explain(make_model(block, is_on=is_on), "node:n2", "shop/db", "80")[0].allowed
