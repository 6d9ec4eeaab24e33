"""Broadcast and multicast are recorded without their receivers, which ingress rules can cut off."""

import json
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path

import pytest

from tests.weave_py.policy.flows.samples import UDP, make_model, make_pod, make_policy, make_record, run_command
from weave_py.policy.model.objects import parse_node


@pytest.mark.parametrize(
    ("address", "code"),
    [("10.47.255.255", 3), ("255.255.255.255", 3), ("224.0.0.1", 3), ("239.1.1.1", 3), ("203.0.113.255", 0)],
)
def test_try_and_learn_name_a_flood_that_ingress_rules_apply_to(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, address: str, code: int
) -> None:
    model = make_model(make_pod("shop/web", "10.32.0.1"))
    model.set_pod_networks((ip_network("10.32.0.0/12"),))
    records, path = [make_record("shop/web", address, protocol=UDP)], tmp_path / "policy.json"
    assert run_command(monkeypatch, model, records, "learn", "shop") == code
    for direction, expected in (("Ingress", code), ("Egress", 0)):
        path.write_text(json.dumps(make_policy("all", {"podSelector": {}, "policyTypes": [direction], "egress": [{}]})))
        assert run_command(monkeypatch, model, records, "try", str(path)) == expected


def test_try_names_the_broadcast_of_another_node_without_the_router(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path
) -> None:
    model, path = make_model(make_pod("shop/web", "10.32.0.2")), tmp_path / "policy.json"
    node = parse_node({"metadata": {"name": "n2"}, "spec": {"podCIDRs": ["10.32.0.0/24"]}})
    model.put_node(replace(node, bridge_addresses=frozenset({node.pod_cidrs[0][-1].packed})))
    # The model has the adjacent networks of other nodes as one.
    model.set_pod_networks((ip_network("10.32.0.0/23"),))
    records = [make_record("shop/web", "10.32.0.255", protocol=UDP)]
    path.write_text(json.dumps(make_policy("all", {"podSelector": {}})))
    assert run_command(monkeypatch, model, records, "try", str(path)) == 3
