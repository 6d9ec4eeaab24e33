"""Policies for nodes in the model and the plan: what they select, and what they leave alone."""

import random
from typing import Any

import pytest

from tests.weave_py.policy.cases import CASES, CLUSTER_CASES, Cluster
from tests.weave_py.policy.cluster_policies import cluster_policy
from tests.weave_py.policy.guarded import NODE_GUARD, allow, host_policy, in_namespace, make_cluster, packed
from tests.weave_py.policy.nodes import Nodes
from weave_py.policy.compiler.planner import Planner
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.hosts import HOSTS
from weave_py.policy.model.objects import NAMESPACE_LABEL
from weave_py.policy.model.verdict import PolicyConnection, judge
from weave_py.policy.settings import parse_settings
from weave_py.shared.arguments.parser import UsageError

N1, BRIDGE2, DB, OPS = "192.0.2.11", "10.32.0.2", "10.32.1.3", "10.32.3.2"


def is_allowed(cluster: Cluster, source: str, destination: str, port: int = 80) -> bool:
    return judge(cluster.model, PolicyConnection(packed(source), packed(destination), 6, port)).allowed


@pytest.mark.release
@pytest.mark.parametrize("case", [pytest.param(case, id=case["name"]) for case in (*CASES, *CLUSTER_CASES)])
def test_closed_nodes_change_no_verdict_and_no_chain_of_pods(case: dict[str, Any]) -> None:
    plain, guarded = Cluster(case, Model()), Cluster(case, Model(guard=NODE_GUARD, node="n1"))
    guarded.apply("NetworkPolicy", host_policy("none"))
    nodes = [Nodes(one.model, "n1") for one in (plain, guarded)]
    for probes, _ in zip(guarded.steps(case), plain.steps(case), strict=True):
        for probe, connection in zip(probes, map(guarded.connection, probes), strict=True):
            if not guarded.model.node_of(connection.destination):
                assert judge(guarded.model, connection).allowed == (probe["expect"] == "allow"), probe
        for one in nodes:
            one.update()
        without, with_hosts = (one.planners["n1"].plan for one in nodes)
        assert without.chains.items() <= with_hosts.chains.items() and without.frames == with_hosts.frames
        assert all(with_hosts.sets[name] == one for name, one in without.sets.items())


def test_without_the_setting_a_policy_for_nodes_changes_nothing() -> None:
    plain, other = (Cluster({"fixture": "base", "policies": its}, Model()) for its in ([], [host_policy("none")]))
    planners = [Planner(one.model, "n1") for one in (plain, other)]
    for planner, cluster in zip(planners, (plain, other), strict=True):
        planner.update(cluster.model.take_dirty())
    assert planners[0].plan == planners[1].plan and not [name for name in planners[0].plan.chains if "host" in name]
    assert is_allowed(other, OPS, N1)


@pytest.mark.parametrize(
    ("operator", "values", "admits_node", "admits_pod"),
    [
        ("Exists", [], False, True),
        ("NotIn", ["blog"], False, True),
        ("In", [HOSTS], True, False),
        ("In", [HOSTS, "ops"], True, True),
    ],
)
def test_only_a_selector_that_names_the_namespace_admits_nodes(
    operator: str, values: list[str], admits_node: bool, admits_pod: bool
) -> None:
    selector = {"matchExpressions": [{"key": NAMESPACE_LABEL, "operator": operator, "values": values}]}
    cluster = make_cluster("n1", host_policy("db", allow({"namespaceSelector": selector}, 80), namespace="shop"))
    cluster.apply("Namespace", {"name": HOSTS, "labels": {NAMESPACE_LABEL: HOSTS}})
    assert (is_allowed(cluster, BRIDGE2, DB), is_allowed(cluster, OPS, DB)) == (admits_node, admits_pod)


def test_cluster_policy_never_has_a_node_as_its_subject() -> None:
    cluster = make_cluster("n1")
    cluster.apply("Namespace", {"name": HOSTS, "labels": {NAMESPACE_LABEL: HOSTS}})
    denial = cluster_policy("closed")
    denial["spec"] |= {"subject": {"namespaces": {}}, "ingress": [{"action": "Deny", "from": [{"namespaces": {}}]}]}
    cluster.apply("ClusterNetworkPolicy", denial)
    assert is_allowed(cluster, OPS, N1) and not is_allowed(cluster, OPS, DB)


def test_egress_rules_and_real_pods_are_faults_and_such_a_pod_is_no_node() -> None:
    policy = host_policy("both", allow({"podSelector": {}}, 80))
    policy["spec"]["policyTypes"] = ["Ingress", "Egress"]
    cluster = make_cluster("n1", policy)
    fields = {"labels": {}, "node": "n2", "hostNetwork": False, "ports": [], "phase": "Running"}
    cluster.apply("Pod", {"namespace": HOSTS, "name": "n2", "ips": ["10.32.9.9"], **fields})
    faults = cluster.model.list_faults()
    assert "remove Egress" in faults[f"{HOSTS}/both"] and "move its pods" in faults[f"{HOSTS}/*"]
    assert is_allowed(cluster, N1, OPS) and is_allowed(cluster, BRIDGE2, N1)
    assert not is_allowed(cluster, "10.32.9.9", N1)


def test_updated_plan_equals_a_new_one() -> None:
    chance, cluster = random.Random(1), make_cluster("n1")
    nodes, roles = Nodes(cluster.model, "n1"), ["", "worker", "storage"]
    peers = [in_namespace("ops"), *({"podSelector": {"matchLabels": {"role": role}}} for role in roles[1:])]
    for _ in range(60):
        name = f"n{chance.randint(1, 3)}"
        match chance.randrange(6):
            case 0:
                cluster.delete(*chance.choice([("Node", ""), ("NetworkPolicy", HOSTS)]), name)
            case 1 | 2 | 3:
                ips = [f"192.0.2.{name[1]}", f"198.51.100.{chance.randint(1, 3)}"]
                cluster.apply("Node", {"name": name, "labels": {"role": chance.choice(roles)}, "ips": ips})
            case _:
                rule = allow(chance.choice(peers), chance.randint(80, 82))
                cluster.apply("NetworkPolicy", host_policy(name, rule, role=chance.choice(roles)))
        nodes.update()
        fresh = Planner(cluster.model, "n1")
        fresh.update(cluster.model.all_keys())
        assert nodes.kernels["n1"] == fresh.plan


@pytest.mark.parametrize(
    ("line", "text"), [("--open-to-nodes=1", "needs --hosts"), ("--hosts --open-to-underlay=ssh", "8472/udp")]
)
def test_wrong_list_of_open_ports_is_refused(line: str, text: str) -> None:
    with pytest.raises(UsageError, match=text):
        parse_settings(line.split(), {"HOSTNAME": "n1"})


def test_tunnel_of_another_network_stays_open() -> None:
    guard = parse_settings(["--hosts", "--standalone"], {"HOSTNAME": "n1"}).guard
    assert guard
    model = make_cluster("n1", host_policy("none"), guard=guard).model
    verdicts = [judge(model, PolicyConnection(packed("192.0.2.12"), packed(N1), 17, port)) for port in (8472, 6784)]
    assert [one.allowed for one in verdicts] == [True, False]
