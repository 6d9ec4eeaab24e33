"""Parsing of policies: defaults, and invalid ones, which isolate and allow nothing."""

from typing import Any

import pytest

from weave_py.policy.model.policy import NamedPort, parse
from weave_py.policy.model.selector import EVERYTHING, Selector, SelectorIndex
from weave_py.policy.model.selector import parse as parse_selector
from weave_py.policy.model.traffic import Direction, PortRange, Protocol

INGRESS, EGRESS = Direction.INGRESS, Direction.EGRESS


def policy(**spec: Any) -> dict[str, Any]:
    return {"metadata": {"namespace": "shop", "name": "p"}, "spec": spec}


@pytest.mark.parametrize(
    ("spec", "directions"),
    [
        ({}, {INGRESS}),
        ({"egress": []}, {INGRESS}),
        ({"egress": [{}]}, {INGRESS, EGRESS}),
        ({"policyTypes": [], "egress": [{}]}, {INGRESS, EGRESS}),
        ({"policyTypes": ["Egress"], "ingress": [{}]}, {EGRESS}),
        ({"policyTypes": ["Ingress"], "egress": [{}]}, {INGRESS}),
    ],
)
def test_policy_types_default_to_ingress_and_to_egress_if_it_has_rules(
    spec: dict[str, Any], directions: set[Direction]
) -> None:
    assert set(parse(policy(podSelector={}, **spec)).rules) == directions


def test_ports_default_to_tcp_and_are_merged() -> None:
    ports = [{"port": 80}, {"protocol": "UDP"}, {"port": "http"}, {"port": "dns", "protocol": "UDP"}]
    (rule,) = parse(policy(ingress=[{"ports": [*ports, {"port": 81, "endPort": 90}]}])).rules[INGRESS]
    assert rule.ports == (PortRange(Protocol.TCP, 80, 90), PortRange(Protocol.UDP, 0, 65535))
    assert rule.named == (NamedPort("dns", Protocol.UDP), NamedPort("http", Protocol.TCP))


@pytest.mark.parametrize(
    ("rule", "error"),
    [
        ({"from": [{}]}, "spec.ingress[0].from[0]: neither ipBlock, podSelector nor namespaceSelector"),
        ({"from": [{"ipBlock": {"cidr": "10/8"}}]}, "spec.ingress[0].from[0].ipBlock.cidr: '10/8' is not a valid CIDR"),
        (
            {"from": [{"ipBlock": {"cidr": "10.0.0.0/8", "except": ["fd00::/8"]}}]},
            "spec.ingress[0].from[0].ipBlock.except: fd00::/8 is not of the same address family as 10.0.0.0/8",
        ),
        (
            {"from": [{"ipBlock": {"cidr": "10.0.0.0/8"}, "podSelector": {}}]},
            "spec.ingress[0].from[0]: ipBlock cannot be combined with a selector",
        ),
        (
            {"from": [{"podSelector": {"matchExpressions": [{"key": "a", "operator": "Gt", "values": ["1"]}]}}]},
            "spec.ingress[0].from[0].podSelector.matchExpressions: operator 'Gt' is not one of In, NotIn, Exists, "
            "DoesNotExist",
        ),
        ({"ports": [{"endPort": 90}]}, "spec.ingress[0].ports[0]: endPort 90 without port"),
        (
            {"ports": [{"port": "http", "endPort": 90}]},
            "spec.ingress[0].ports[0]: endPort 90 cannot be combined with the named port http",
        ),
        ({"ports": [{"port": 90, "endPort": 80}]}, "spec.ingress[0].ports[0]: 90 to 80 is not a valid port range"),
        ({"ports": 7}, "malformed NetworkPolicy: 'int' object is not iterable"),
    ],
)
def test_invalid_rule_isolates_and_allows_nothing(rule: dict[str, Any], error: str) -> None:
    found = parse(policy(podSelector={"matchLabels": {"app": "db"}}, ingress=[rule, {}]))
    assert found.error == error
    assert found.rules == {INGRESS: ()}
    assert str(found.target) == "app=db"


def test_invalid_selector_and_types_isolate_all_pods_in_both_directions() -> None:
    found = parse(
        policy(podSelector={"matchExpressions": [{"key": "a", "operator": "Near"}]}, policyTypes=["Sideways"])
    )
    assert found.target == EVERYTHING
    assert found.rules == {INGRESS: (), EGRESS: ()}


def selector(**document: Any) -> Selector:
    return parse_selector(document, "it")


def test_selectors_that_mean_the_same_are_equal() -> None:
    expression = {"key": "app", "operator": "In", "values": ["db"]}
    assert selector(matchLabels={"app": "db"}) == selector(matchExpressions=[expression, expression])
    several = [{"key": "app", "operator": "In", "values": values} for values in (["b", "a"], ["a", "b", "a"])]
    assert selector(matchExpressions=several[:1]) == selector(matchExpressions=several[1:])
    assert selector(matchLabels={"a": "b,c=d"}) != selector(matchLabels={"a": "b", "c": "d"})


@pytest.mark.parametrize(
    ("operator", "values", "matching"),
    [
        ("In", ["x", ""], ["x", ""]),
        ("NotIn", ["x"], ["", "y", None]),
        ("Exists", [], ["x", "", "y"]),
        ("DoesNotExist", [], [None]),
    ],
)
def test_selector_operators_match_as_in_kubernetes(
    operator: str, values: list[str], matching: list[str | None]
) -> None:
    found = selector(matchExpressions=[{"key": "app", "operator": operator, "values": values}])
    labelled = {value: {} if value is None else {"app": value} for value in ("x", "", "y", None)}
    assert [value for value, labels in labelled.items() if found.matches(labels)] == [
        value for value in labelled if value in matching
    ]


def test_index_finds_matching_selectors_until_they_are_discarded() -> None:
    index: SelectorIndex[str] = SelectorIndex()
    for name, wanted in (("db", {"app": "db"}), ("both", {"app": "db", "tier": "x"}), ("all", {})):
        index.add("shop", selector(matchLabels=wanted), name)
    assert set(index.matching("shop", {"app": "db", "other": "z"})) == {"db", "all"}
    assert set(index.matching("blog", {"app": "db"})) == set()
    index.discard("shop", selector(matchLabels={"app": "db"}), "db")
    assert set(index.matching("shop", {"app": "db", "tier": "x"})) == {"both", "all"}
