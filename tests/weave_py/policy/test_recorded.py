"""Recorded objects and events of a real API server."""

import json
from ipaddress import ip_address
from typing import Any

from tests.vectors import ROOT
from tests.weave_py.policy.models import apply_object
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.kinds import NAMESPACE, NETWORK_POLICY, POD
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.model.verdict import PolicyConnection, judge


def recorded(name: str) -> dict[str, Any]:
    (path,) = (ROOT / "kube-api").glob(f"*-{name}.json")
    found: dict[str, Any] = json.loads(path.read_text())
    return found


def listed(name: str) -> list[dict[str, Any]]:
    found: list[dict[str, Any]] = recorded(name)["response"]["body"]["items"]
    return found


def test_trimming_recorded_objects_keeps_what_is_parsed() -> None:
    policy = recorded("np-create")["response"]["body"]
    assert NETWORK_POLICY.parse(NETWORK_POLICY.trim(policy)) == NETWORK_POLICY.parse(policy)
    for namespace in listed("ns-list"):
        assert NAMESPACE.parse(NAMESPACE.trim(namespace)) == NAMESPACE.parse(namespace)
        assert len(json.dumps(NAMESPACE.trim(namespace))) < len(json.dumps(namespace)) / 2


def test_incremental_plan_equals_a_new_one_after_each_recorded_pod_event() -> None:
    model = Model()
    planner = Planner(model, "n2")
    policy = recorded("np-create")["response"]["body"]
    policy["spec"]["podSelector"] = {"matchLabels": {"app": "x"}}
    for kind, documents in (
        ("Node", listed("nodes-list")),
        ("Namespace", listed("ns-list")),
        ("NetworkPolicy", [policy]),
    ):
        for document in documents:
            apply_object(model, kind, document)
    isolated = []
    for _, event in recorded("pods-from-rv")["lines"]:
        if event["type"] == "BOOKMARK":
            continue
        if event["type"] == "DELETED":
            POD.delete(model, POD.trim(event["object"]))
        else:
            POD.apply(model, event["object"])
        planner.update(model.take_dirty())
        fresh = Planner(model, "n2")
        fresh.remote_ingress.is_tracking = planner.remote_ingress.is_active and not planner._ingress_filtered
        fresh.update(model.all_keys())
        assert planner.plan == fresh.plan
        isolated.append(len(planner.plan.maps["in4"].chains))
    assert max(isolated) > 0 and isolated[-1] == 0


def test_recorded_policy_allows_only_its_blocks_and_ports() -> None:
    model = Model()
    policy = recorded("np-create")["response"]["body"]
    policy["spec"]["podSelector"] = {}
    apply_object(model, "NetworkPolicy", policy)
    for pod in listed("pods-list-running"):
        apply_object(model, "Pod", pod)
    (first, *_) = (pod for pod in model.pods.values() if model.addresses(pod.key))
    target = model.addresses(first.key)[0]
    sources = [("10.2.0.1", True), ("10.1.0.1", False)]
    for port, protocol in ((80, Protocol.TCP), (1500, Protocol.UDP)):
        for source, allowed in sources:
            assert judge(model, PolicyConnection(ip_address(source).packed, target, protocol, port)).allowed == allowed
    assert not judge(model, PolicyConnection(ip_address("10.2.0.1").packed, target, Protocol.UDP, 80)).allowed
