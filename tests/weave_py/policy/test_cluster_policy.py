"""Cluster policies and the annotations in the model, the plan and `explain`."""

import re
from ipaddress import ip_address
from pathlib import Path
from typing import Any

import pytest
import yaml

from tests.weave_py.policy.cases import CLUSTER_CASES, Cluster
from tests.weave_py.policy.cluster_policies import (
    ALL_NODES,
    EVERYWHERE,
    cluster_policy,
    egress,
    ingress,
    namespace,
    tcp,
)
from tests.weave_py.policy.models import apply_object, delete_object
from tests.weave_py.policy.nodes import Nodes
from tests.weave_py.policy.test_explain import explain, explain_lines, shop
from weave_py.policy.compiler.base_chains import TO_NODE
from weave_py.policy.explain.explanation import format_lines
from weave_py.policy.explain.reasons import explain_mismatch
from weave_py.policy.kernel.table import _is_dispensable
from weave_py.policy.model import cluster_policy as cluster_policies
from weave_py.policy.model.annotations import AUDIT, EGRESS_NAMES
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.traffic import Direction, Protocol
from weave_py.policy.model.verdict import Ends, PolicyConnection, judge

Document = dict[str, Any]
FRONT, DB, OUTSIDE = "10.32.1.1", "10.32.1.3", "203.0.113.9"


def connect(source: str, destination: str, port: int = 443, protocol: Protocol = Protocol.TCP) -> PolicyConnection:
    return PolicyConnection(ip_address(source).packed, ip_address(destination).packed, protocol, port)


def isolate(annotations: Document, policy_type: str = "Egress") -> Document:
    metadata = {"namespace": "shop", "name": "out", "annotations": annotations}
    return {"metadata": metadata, "spec": {"podSelector": {}, "policyTypes": [policy_type]}}


def plan_nodes(model: Model) -> Nodes:
    nodes = Nodes(model, "n1", "n2")
    nodes.update()
    return nodes


# --- explain ---


@pytest.mark.parametrize("case", [pytest.param(case, id=case["name"]) for case in CLUSTER_CASES])
def test_explain_gives_the_expected_verdicts_and_names_the_denying_rule(case: Document) -> None:
    cluster = Cluster(case, Model())
    for probes in cluster.steps(case):
        for probe in probes:
            connection = cluster.connection(probe)
            source, destination = (str(ip_address(end)) for end in (connection.source, connection.destination))
            destination = f"backend:{destination}" if "via" in probe else destination
            (found,) = explain(cluster.model, source, destination, f"{connection.port}/{probe['protocol']}")
            lines = format_lines(found.document())
            assert lines[0].startswith(probe["expect"]), probe
            reason = found.verdict.reason
            if probe["expect"] == "deny" and reason.tier != "NetworkPolicy":
                assert any(f"denied by {reason.tier}/{reason.policy}#{reason.rule} " in line for line in lines), lines


def test_explain_names_the_rules_of_both_tiers_and_the_exceptions_that_did_not_match() -> None:
    model = shop(
        cluster_policy("teams", ingress("Pass", namespace("blog"), name="delegate"), priority=5),
        cluster_policy(
            "default",
            ingress("Accept", namespace("blog"), protocols=[tcp(80), {"destinationNamedPort": "grpc"}]),
            ingress("Deny", {"namespaces": {}}),
            tier="Baseline",
        ),
    )
    assert explain_lines(model, "blog/cart", "shop/db", "5432", proposals=True)[2:] == [
        "  ingress to shop/db (10.32.1.3): decided by the Baseline tier",
        "    passed on by Admin/teams#0 (delegate, priority 5): "
        "peer pods all of namespaces kubernetes.io/metadata.name=blog, port any",
        "    denied by Baseline/default#1 (priority 10): peer pods all of namespaces all, port any",
        "    Baseline/default#0: port: 5432/TCP not in 80/TCP",
        "    Baseline/default#0: named port grpc is not declared by the destination",
    ]


def test_explain_of_a_pod_and_itself_notes_a_denial_through_a_service() -> None:
    lines = explain_lines(shop(cluster_policy("p", ingress("Deny", namespace("shop")))), "shop/db", "shop/db", "80")
    assert lines[0].startswith("allow")
    assert lines[-1] == "  note: through a Service (backend:shop/db) it is denied: Admin/p#0"


def test_examples_of_the_documentation_have_no_faults_and_are_explained_as_shown() -> None:
    page = (Path(__file__).parents[3] / "docs" / "policy/cluster-policy.md").read_text()
    default_deny = (Path(__file__).parents[3] / "examples/default-deny.yaml").read_text()
    model = shop(*map(yaml.safe_load, [*re.findall(r"(?s)```yaml\n(.*?)```", page), default_deny]))
    assert (len(model.cluster_policies), model.list_faults()) == (2, {})
    lines = explain_lines(model, "shop/cart", "192.0.2.11", "10250")
    assert "".join(f"    {line}\n" for line in lines) in page


# --- faults ---


@pytest.mark.parametrize(
    ("spec", "fault"),
    [
        ({"tier": "Platform"}, "spec.tier: 'Platform' is not one of Admin, Baseline; the policy selects no pod"),
        ({"priority": True}, "spec.priority: True is not a number from 0 to 1000; the policy selects no pod"),
        ({"subject": {}}, "spec.subject: expected one of namespaces, pods, got nothing; the policy selects no pod"),
        ({"ingress": "all"}, "spec.ingress is not a list; everything is denied"),
        (
            {"ingress": [ingress("Deny", ALL_NODES)]},
            "spec.ingress[0].from[0]: expected one of namespaces, pods, got nodes; the rule denies everything",
        ),
        (
            {"egress": [egress("Accept", {"domainNames": ["^.\\.com"]})]},
            "spec.egress[0].to[0].domainNames[0]: invalid domain name",
        ),
        (
            {"egress": [egress("Pass", EVERYWHERE, protocols=[{"destinationNamedPort": ""}])]},
            "spec.egress[0].protocols[0].destinationNamedPort: '' is not the name of a port; "
            "the rule denies its peers on all protocols",
        ),
    ],
)
def test_fault_names_the_field_and_the_effect(spec: Document, fault: str) -> None:
    (found,) = shop(cluster_policy("p", **spec)).list_faults().values()
    assert found.startswith(fault)


def test_no_value_in_any_field_raises_an_error() -> None:
    selector = {"matchLabels": {"a": "b"}, "matchExpressions": [{"key": "a", "operator": "In", "values": ["b"]}]}
    peers = ({"pods": {"podSelector": selector}}, {"nodes": selector}, EVERYWHERE, {"domainNames": ["a.example"]})
    protocols = [tcp(1), {"udp": {"destinationPort": {"range": {"start": 1, "end": 2}}}}]
    document = cluster_policy("p", egress("Accept", *peers, protocols=protocols, name="n"))
    pending: list[tuple[Any, Any]] = [(document, "spec")]
    while pending:
        parent, key = pending.pop()
        valid = parent[key]
        for parent[key] in (None, 7, -1, "text", [], [7], [[]], {}, {"a": []}, True):
            cluster_policies.parse(document)
        parent[key] = valid
        if isinstance(valid, dict | list):
            pending += [(valid, child) for child in (valid if isinstance(valid, dict) else range(len(valid)))]
    assert cluster_policies.parse(document).faults == ()


def test_host_bits_of_a_network_are_masked() -> None:
    model = shop(cluster_policy("p", egress("Deny", {"networks": ["203.0.113.200/24"]})))
    assert not judge(model, connect(FRONT, OUTSIDE)).allowed
    assert not plan_nodes(model).passes(connect(FRONT, OUTSIDE))


def test_set_of_a_deny_rule_is_never_left_out_when_the_kernel_refuses_it() -> None:
    model = shop(cluster_policy("p", ingress("Accept", namespace("blog")), ingress("Deny", namespace("ops"))))
    plan = plan_nodes(model).kernels["n1"]
    dispensable = {
        found.comment for name, found in plan.sets.items() if found.comment and _is_dispensable(name, plan, ())
    }
    assert dispensable == {"pods all of namespaces kubernetes.io/metadata.name=blog"}


# --- the plan ---


def test_tiers_apply_to_multicast_unless_a_network_policy_isolates_the_sender() -> None:
    group = connect(FRONT, "239.1.1.1", 5000, Protocol.UDP)
    for tier, isolated, allowed in (("Admin", True, False), ("Baseline", False, False), ("Baseline", True, True)):
        allow = isolate({})
        allow["spec"]["egress"] = [{"to": [{"podSelector": {}}]}]
        model = shop(cluster_policy("p", egress("Deny", EVERYWHERE), tier=tier), *[allow] * isolated)
        assert (judge(model, group).allowed, plan_nodes(model).passes(group)) == (allowed, allowed)


def test_node_without_subjects_has_rules_only_for_the_hidden_clients_of_deny_rules() -> None:
    model = shop()
    nodes, plain = plan_nodes(model), plan_nodes(shop()).kernels["n1"]
    on_n2 = {
        "pods": {"podSelector": {"matchLabels": {"app": "cart"}}, "namespaceSelector": namespace("shop")["namespaces"]}
    }
    rules = ingress("Pass", namespace("ops")), egress("Deny", ALL_NODES)
    apply_object(model, "ClusterNetworkPolicy", cluster_policy("p", *rules, subject=on_n2))
    nodes.update()
    assert nodes.kernels["n1"] == plain
    assert {name for name, chain in nodes.kernels["n2"].chains.items() if chain.base} == {"ingress", "egress", TO_NODE}
    denial = cluster_policy("p", ingress("Deny", namespace("ops")), subject=on_n2)
    apply_object(model, "ClusterNetworkPolicy", denial)
    nodes.update()
    assert {name for name, chain in nodes.kernels["n1"].chains.items() if chain.base} == {"ingress", "hidden-clients"}
    delete_object(model, "ClusterNetworkPolicy", "p")
    nodes.update()
    assert nodes.kernels == plan_nodes(shop()).kernels


def test_packets_to_the_node_pass_no_chain_while_no_rule_can_deny_them() -> None:
    model = shop(cluster_policy("p", egress("Accept", ALL_NODES), egress("Deny", namespace("ops"))))
    assert TO_NODE not in plan_nodes(model).kernels["n1"].chains


# --- annotations ---


def test_annotation_allows_learned_addresses_on_its_ports() -> None:
    model = shop(isolate({EGRESS_NAMES: "API.example.com.:443,\r\n *.example.org:53/udp\tgit.example.net"}))
    nodes, outside = plan_nodes(model), frozenset((ip_address(OUTSIDE).packed,))
    probes = [connect(FRONT, OUTSIDE), connect(FRONT, OUTSIDE, 53, Protocol.UDP), connect(FRONT, OUTSIDE, 22)]
    for pattern, expected in (
        ("other.example.com", [False, False, False]),
        ("api.example.com", [True, False, False]),
        ("*.example.org", [False, True, False]),
        ("git.example.net", [True, True, True]),
    ):
        model.learned = {pattern: outside}
        assert [judge(model, probe).allowed for probe in probes] == expected == list(map(nodes.passes, probes))
    assert str(judge(model, probes[0]).reason) == "shop/out#egress-names"
    assert set(nodes.planners["n1"].name_patterns) == {"api.example.com", "*.example.org", "git.example.net"}
    assert ip_address(FRONT).packed in nodes.planners["n1"].name_clients


def test_past_connection_is_judged_by_its_pods_and_names() -> None:
    model = shop(isolate({EGRESS_NAMES: "*.example.com"}))
    gone, connection = model.pods["shop", "front"], connect("10.32.9.9", OUTSIDE)
    assert judge(model, connection, ends=Ends(gone, None, ("a.example.com",))).allowed
    assert not judge(model, connection, ends=Ends(gone, None, ("example.com",))).allowed


@pytest.mark.parametrize(
    ("value", "fault"),
    [
        ("a.example.com, https://b.example.com", "invalid domain name 'https'"),
        ("a.example.com 203.0.113.9", "invalid domain name '203.0.113.9'"),
        ("a.example.com:0", "'a.example.com:0' is not NAME, NAME:PORT"),
        ("a.example.com:53/icmp", "'a.example.com:53/icmp' is not NAME, NAME:PORT"),
        ("a.example.com " * 101, "101 entries, but at most 100"),
    ],
)
def test_invalid_annotation_allows_nothing_and_leaves_the_other_rules(value: str, fault: str) -> None:
    policy = isolate({EGRESS_NAMES: value})
    policy["spec"]["egress"] = [{"ports": [{"port": 80}]}]
    model = shop(policy)
    model.learned = {"a.example.com": frozenset((ip_address(OUTSIDE).packed,))}
    assert model.list_faults()["shop/out"].startswith(f"{EGRESS_NAMES}: {fault}")
    assert [judge(model, connect(FRONT, OUTSIDE, port)).allowed for port in (80, 443)] == [True, False]


def test_annotation_that_would_have_no_effect_is_a_fault() -> None:
    names = {EGRESS_NAMES: "a.example.com"}
    faults = shop(isolate(names, "Ingress"), cluster_policy("p", annotations=names)).list_faults()
    assert "add Egress to spec.policyTypes" in faults["shop/out"]
    assert "use domainNames" in faults["Admin/p"]


def test_misspelt_annotation_is_a_fault() -> None:
    annotations = {"weave.works/audited": "true", "flux.weave.works/ignore": "true"}
    faults = shop(isolate(annotations), cluster_policy("p", annotations=annotations)).list_faults()
    for policy in ("shop/out", "Admin/p"):
        assert faults[policy].startswith("weave.works/audited: unknown annotation") and "flux" not in faults[policy]


def test_names_of_a_rule_that_does_not_match_share_one_reason() -> None:
    model = shop(isolate({EGRESS_NAMES: "a.example.com, b.example.com"}))
    (rule,) = model.policies["shop", "out"].rules[Direction.EGRESS]
    peers, _ = explain_mismatch(model, rule, Direction.EGRESS, connect(FRONT, OUTSIDE))
    assert peers == (f"peer: DNS has not given {OUTSIDE} for a.example.com, b.example.com on this node",)


@pytest.mark.parametrize("kind", ["NetworkPolicy", "ClusterNetworkPolicy"])
def test_audited_policy_has_only_its_name_sets_in_the_plan(kind: str) -> None:
    def make_policy(audit: str) -> Document:
        if kind == "NetworkPolicy":
            return isolate({AUDIT: audit, EGRESS_NAMES: "a.example.com"})
        rules = egress("Accept", {"domainNames": ["a.example.com"]}), egress("Deny", EVERYWHERE)
        return cluster_policy("p", *rules, annotations={AUDIT: audit})

    model, probe = shop(make_policy("true")), connect(FRONT, OUTSIDE)
    nodes = plan_nodes(model)
    assert nodes.kernels["n1"].chains == plan_nodes(shop()).kernels["n1"].chains
    assert set(nodes.planners["n1"].name_patterns) == {"a.example.com"}
    assert (judge(model, probe).allowed, judge(model, probe, audit=True).allowed) == (True, False)
    assert (
        "if the audited policies were enforced, it would be denied" in explain_lines(model, FRONT, OUTSIDE, "443")[-1]
    )
    apply_object(model, kind, make_policy("yes"))
    change = nodes.update()["n1"]
    assert not nodes.passes(probe) and "the policy is enforced" in str(model.list_faults())
    assert not change.gone_sets and not any(getattr(new, "external", False) for new in change.new_sets.values())


def test_copy_with_further_policies_leaves_the_model_unchanged() -> None:
    model, probe = shop(), connect(FRONT, DB)
    model.take_dirty()
    assert judge(model, probe).allowed
    further = shop(isolate({}), cluster_policy("p", ingress("Deny", namespace("shop"))))
    verdict = judge(model.with_policies([*further.policies.values(), *further.cluster_policies.values()]), probe)
    assert not verdict.egress.allowed and not verdict.ingress.allowed
    assert judge(model, probe).allowed and model.take_dirty() == Model().take_dirty()
