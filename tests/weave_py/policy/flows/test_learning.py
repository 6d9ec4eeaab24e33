"""Policies that are learned from flows, and policies that are tried on them."""

import itertools
import json
from dataclasses import replace
from ipaddress import ip_network
from pathlib import Path
from random import Random
from types import SimpleNamespace
from typing import Any

import pytest

from tests.weave_py.policy.cluster_policies import cluster_policy, ingress, namespace
from tests.weave_py.policy.flows.samples import (
    TCP,
    Recording,
    make_endpoint,
    make_model,
    make_pod,
    make_policy,
    make_record,
    pack,
    run_command,
)
from weave_py.policy.compiler.base_chains import Options
from weave_py.policy.flows import wire
from weave_py.policy.flows.evaluation import PolicySet, WorkloadIndex
from weave_py.policy.flows.learning import format_policies, learn_policies, list_doubts, make_default_deny
from weave_py.policy.flows.policy_file import _parse_documents, read_policy_file
from weave_py.policy.flows.records import OTHER_PORTS, WORLD, EndpointKind, FlowEndpoint, FlowRecord
from weave_py.policy.flows.requests import FlowRequests
from weave_py.policy.flows.selectors import read_controller_selector
from weave_py.policy.kinds import CLUSTER_POLICY, NETWORK_POLICY, NODE
from weave_py.policy.model import selector
from weave_py.policy.model.cluster import Alias, Model
from weave_py.policy.model.policy import NamedPort
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.model.verdict import PolicyConnection, judge


def enforce(model: Model, documents: list[dict[str, Any]]) -> Model:
    kinds = {kind.name: kind for kind in (NETWORK_POLICY, CLUSTER_POLICY)}
    return model.with_policies(replace(kinds[one["kind"]].parse(one), audit=False) for one in documents)


def is_changed(model: Model, record: FlowRecord, *documents: dict[str, Any]) -> bool:
    before, after = (PolicySet(one, Options()).adapt_to([record]) for one in (model, enforce(model, list(documents))))
    return WorkloadIndex(model).find_change(record, before, after) is not None


@pytest.mark.parametrize("seed", range(3))
def test_learned_policies_allow_exactly_the_observed_flows_between_all_replicas(seed: int) -> None:
    random, ports = Random(seed), (80, 443, 5432)
    workloads = [f"{namespace}/w{number}" for namespace in ("shop", "blog") for number in range(4)]
    replicas = {name: [f"10.32.{number}.1", f"10.32.{number}.2"] for number, name in enumerate(workloads)}
    model = make_model(*(make_pod(f"{name}-{one[-1]}", one) for name, both in replicas.items() for one in both))
    replicas |= {address: [address] for address in ("203.0.113.1", "203.0.113.2")}
    possible = [flow for flow in itertools.product(replicas, replicas, ports) if "shop/" in flow[0] + flow[1]]
    observed, node = set(random.sample(possible, 40)), Recording(model)
    for source, destination, port in observed:
        node.see(replicas[source][0], replicas[destination][-1], port)
    node.see("10.32.4.1", "10.32.0.1", 22, denied=True)

    text = format_policies(learn_policies("shop", node.records, WorkloadIndex(model).list_workloads("shop")))
    documents = read_policy_file(text.encode(), "learned", "default").policies
    enforced = enforce(model, documents)
    assert all(NETWORK_POLICY.parse(document).audit for document in documents)
    assert not any(is_changed(model, record, *documents) for record in node.records)
    for source, destination, port in [*possible, ("blog/w0", "shop/w0", 22)]:
        for one, other in itertools.product(replicas[source], replicas[destination]):
            allowed = judge(enforced, PolicyConnection(pack(one), pack(other), TCP, port)).allowed
            assert one == other or allowed == ((source, destination, port) in observed), (one, other, port)


def test_peers_with_equal_ports_share_a_rule() -> None:
    flows = [("shop/a", 80), ("blog/b", 80), ("203.0.113.1", 80), ("203.0.113.1", 443)]
    _, policy = learn_policies("shop", [make_record(peer, "shop/web", port) for peer, port in flows], [])
    in_blog = {"namespaceSelector": {"matchLabels": {"kubernetes.io/metadata.name": "blog"}}}
    assert policy.document["spec"]["ingress"] == [
        {
            "from": [
                {**in_blog, "podSelector": {"matchLabels": {"app": "b"}}},
                {"podSelector": {"matchLabels": {"app": "a"}}},
            ],
            "ports": [{"protocol": "TCP", "port": 80}],
        },
        {
            "from": [{"ipBlock": {"cidr": "203.0.113.1/32"}}],
            "ports": [{"protocol": "TCP", "port": n} for n in (80, 443)],
        },
    ]
    assert policy.warnings == []


def test_each_rule_that_is_wider_than_its_flows_gets_a_warning() -> None:
    web, scan = make_endpoint("shop/web"), make_record("blog/scanner", "shop/web", OTHER_PORTS)
    canary = web._replace(name="canary", labels=(*web.labels, ("tier", "canary")))
    records = [
        replace(scan, lowest_port=100, highest_port=9000),
        make_record("blog/ping", web, 0, protocol=1),
        make_record(WORLD, web),
        make_record(FlowEndpoint(EndpointKind.NODE, name="n2", address=pack("10.40.0.0")), web),
        make_record(web, "203.0.113.1", dns_names=("api.example.com",)),
    ]
    idle, busy = learn_policies("shop", records, [canary], enforced=["learned-web"])
    assert idle.warnings == ["no flow of shop/canary was observed, so this policy allows nothing"]
    expected = ["also select canary", "100-9000/TCP", "ICMP", "all addresses", "NAT by the node"]
    for words, warning in zip([*expected, "api.example.com", "enforced now"], busy.warnings, strict=True):
        assert words in warning
    # The namespaces of the peers have been deleted.
    model = make_model(make_pod("shop/web", ""))
    assert not any(is_changed(model, record, busy.document) for record in records)


def test_named_addresses_share_one_warning() -> None:
    records = [make_record("shop/web", f"203.0.113.{n}", dns_names=(f"h{n % 7}.example.com",)) for n in range(50)]
    (warning,) = learn_policies("shop", records, [])[0].warnings
    assert "h4.example.com and 2 more" in warning


def test_labels_stay_text_and_policy_names_are_valid_and_unique() -> None:
    values = ("y", "no", "1e3", "0x1f", "null", "1.0", "12:30", "", "a: b # c", "True")
    present = [FlowEndpoint(EndpointKind.WORKLOAD, "shop", "My_App" * 20, (("on", value),)) for value in values]
    documents = list(_parse_documents(format_policies(learn_policies("shop", [], present))))
    assert sorted(one["spec"]["podSelector"]["matchLabels"]["on"] for one in documents) == sorted(values)
    names = {one["metadata"]["name"] for one in documents}
    assert len(names) == len(values) and all(name.startswith("learned-my-appmy-app") for name in names)


def allow_ingress(**rule: Any) -> dict[str, Any]:
    return make_policy("db", {"podSelector": {"matchLabels": {"app": "db"}}, "ingress": [rule]})


def test_flow_of_pods_that_are_gone_is_judged_by_its_labels_and_port_name() -> None:
    ports = ((NamedPort("sql", Protocol.TCP), 5432),)
    node = Recording(make_model(make_pod("shop/job", "10.32.0.1"), make_pod("shop/db", "10.32.0.2", ports=ports)))
    node.see("10.32.0.1", "10.32.0.2", 5432)
    for name in ("job", "db"):
        node.model.delete_pod(("shop", name))
    for app, port, breaks in (("job", "sql", False), ("job", "http", True), ("web", "sql", True)):
        policy = allow_ingress(ports=[{"port": port}], **{"from": [{"podSelector": {"matchLabels": {"app": app}}}]})
        assert is_changed(node.model, node.records[0], policy) == breaks


def test_flow_breaks_if_it_does_for_any_replica() -> None:
    pods = [make_pod(f"shop/web-{n}", f"10.32.0.{n}", labels={"app": "web", "version": f"v{n}"}) for n in (1, 2)]
    policy = allow_ingress(**{"from": [{"podSelector": {"matchLabels": {"version": "v1"}}}]})
    record = make_record("shop/web", "shop/db")
    assert [is_changed(make_model(*present), record, policy) for present in (pods[:1], pods)] == [False, True]


def test_flow_to_a_node_is_exempt_only_if_it_came_from_that_node_and_no_cluster_policy_denies_it() -> None:
    model = make_model(make_pod("shop/web", "10.32.0.1"))
    NODE.apply(model, {"metadata": {"name": "n1"}, "status": {"addresses": [{"address": "192.0.2.1"}]}})
    node = FlowEndpoint(EndpointKind.NODE, name="n1", address=pack("192.0.2.1"))
    isolation = make_policy("closed", {"podSelector": {}, "policyTypes": ["Egress"]})
    rules = {"subject": {"namespaces": {}}, "egress": [{"action": "Deny", "to": [{"nodes": {}}]}]}
    denial = {
        "kind": "ClusterNetworkPolicy",
        "metadata": {"name": "a"},
        "spec": {"tier": "Admin", "priority": 1, **rules},
    }
    own, foreign = (make_record("shop/web", node, to_own_node=is_own) for is_own in (True, False))
    assert [is_changed(model, record, isolation) for record in (own, foreign)] == [False, True]
    assert is_changed(model, own, denial)


def test_rule_with_a_dns_name_matches_the_recorded_names() -> None:
    names = {"weave.works/egress-names": "*.example.com:80"}
    policy = make_policy("web", {"podSelector": {}, "policyTypes": ["Egress"]}, annotations=names)
    model = make_model(make_pod("shop/web", "10.32.0.1"))
    records = [make_record("shop/web", "203.0.113.1", dns_names=known) for known in (("api.example.com",), ())]
    assert [is_changed(model, record, policy) for record in records] == [False, True]


async def test_tried_cluster_policy_applies_to_all_namespaces_and_replaces_the_one_of_its_name() -> None:
    def deny_ingress(namespace: str) -> dict[str, Any]:
        subject = {"namespaces": {"matchLabels": {"kubernetes.io/metadata.name": namespace}}}
        rules = [{"name": "closed", "action": "Deny", "from": [{"namespaces": {}}]}]
        spec = {"tier": "Admin", "priority": 1, "subject": subject, "ingress": rules}
        return {"kind": "ClusterNetworkPolicy", "metadata": {"name": "guard"}, "spec": spec}

    model = make_model(make_pod("shop/db", "10.32.0.1"), make_pod("blog/db", "10.32.0.2"))
    CLUSTER_POLICY.apply(model, deny_ingress("blog"))
    records = [
        make_record("shop/db", "ops/a"),
        make_record("ops/a", "shop/db"),
        make_record("ops/a", "blog/db", denied=True),
    ]
    controller: Any = SimpleNamespace(model=model, synced=True)
    request = {"ask": "try", "policies": [deny_ingress("shop")], "table": wire.encode_table(records)}
    changes = await FlowRequests(controller, Options(), None, None).answer(request)
    assert changes == [(1, "ingress: Admin/guard#0 (closed)"), (2, "no policy")]
    assert str(model.cluster_policies["guard"].subject).endswith("=blog")


def test_pods_of_a_joined_cluster_are_one_peer_and_are_learned_as_its_alias() -> None:
    model = make_model(make_pod("shop/db", "10.32.0.1"))
    model.aliases = (Alias("east", ip_network("248.16.0.0/12")),)
    node = Recording(model)
    for number in range(300):
        node.see(f"248.16.{number // 200}.{number % 200}", "10.32.0.1")
    assert node.list_pairs() == [("cluster:east (248.16.0.0/12)", "shop/db")]
    (policy,) = learn_policies("shop", wire.decode_table(wire.encode_table(node.records)), ())
    assert policy.document["spec"]["ingress"][0]["from"] == [{"ipBlock": {"cidr": "248.16.0.0/12"}}]
    assert "is allowed for all pods of that cluster" in policy.warnings[0]


@pytest.mark.parametrize("labels", [{}, {"alias": "east"}])
def test_cluster_without_an_alias_is_malformed(labels: dict[str, str]) -> None:
    with pytest.raises(wire.FormatError):
        wire.decode_table({"endpoints": [["cluster", "", "east", labels, ""]], "flows": []})


@pytest.mark.parametrize(
    ("lasting", "changing", "own_selector"),
    [
        ({"svc": "db"}, "commit", {"matchLabels": {"svc": "db"}}),
        ({"svc": "db"}, "app", {"matchExpressions": [{"key": "svc", "operator": "In", "values": ["db", "sql"]}]}),
        ({"svc": "db", "version": "v1"}, "commit", {"matchLabels": {"svc": "db", "version": "v1"}}),
        ({"app": "db"}, "run", None),
        ({}, "workflows.argoproj.io/workflow", None),
    ],
)
def test_learned_policy_selects_the_next_rollout(lasting: dict[str, str], changing: str, own_selector: Any) -> None:
    pods = [
        make_pod(f"shop/db-h{n}-x", f"10.32.0.{n}", labels={**lasting, changing: f"c{n}", "pod-template-hash": f"h{n}"})
        for n in (1, 2, 3)
    ]
    others = [make_pod("blog/web", "10.32.1.1"), make_pod("shop/new", "10.32.1.2")]
    node = Recording(make_model(*pods[:2], *others))
    for server in ("10.32.0.1", "10.32.0.2"):
        node.see("10.32.1.1", server)
    controllers = {"shop": [("db", selector.parse(own_selector, ""))] if own_selector else []}
    (policy,) = learn_policies("shop", node.records, [], controllers=controllers)
    assert own_selector in (None, policy.document["spec"]["podSelector"])
    documents = read_policy_file(format_policies([policy, make_default_deny("shop")]).encode(), "f", "x").policies
    later = make_model(pods[2], *others)
    assert not any(is_changed(later, record, *documents) for record in node.records)
    ways = (("10.32.1.1", "10.32.0.3"), ("203.0.113.1", "10.32.0.3"), ("10.32.1.1", "10.32.1.2"))
    verdicts = [judge(enforce(later, documents), PolicyConnection(*map(pack, way), TCP, 80)).allowed for way in ways]
    assert verdicts == [True, False, False]


@pytest.mark.parametrize(
    ("rule", "undecided"),
    [
        ({"ports": [{"port": 80, "endPort": 9000}]}, []),
        ({"from": [{"ipBlock": {"cidr": cidr}} for cidr in ("0.0.0.0/1", "128.0.0.0/1")]}, []),
        ({"from": [{"ipBlock": {"cidr": "0.0.0.0/0", "except": ["198.51.100.7/32"]}}]}, [0]),
        ({"ports": [{"port": 80, "endPort": 499}, {"port": 501, "endPort": 9000}]}, [1]),
    ],
)
async def test_merged_record_is_undecided_if_a_rule_divides_it(rule: dict[str, Any], undecided: list[int]) -> None:
    scan = replace(make_record("ops/a", "shop/db", OTHER_PORTS), lowest_port=100, highest_port=9000)
    controller: Any = SimpleNamespace(model=make_model(), synced=True)
    table = wire.encode_table([make_record(WORLD, "shop/db"), scan])
    request = {"ask": "undecided", "policies": [allow_ingress(**rule)], "table": table}
    answer = await FlowRequests(controller, Options(), None, None).answer(request)
    assert answer == {"merged": undecided, "unrecorded": [], "idle": [], "idle_peers": []}


@pytest.mark.parametrize("own", [{"role": "backup"}, {"task": "backup"}, {"app": "backup"}])
def test_finished_job_is_not_taken_for_the_deployment_of_its_name(own: dict[str, str]) -> None:
    labels = {"app": "web"} | ({"role": "server"} if "role" in own else {})
    job = make_pod("shop/web-29000000-x", "10.32.0.1", labels={**labels, **own, "job-name": "web-29000000"})
    web = make_pod("shop/web-h-x", "10.32.0.2", labels={**labels, "pod-template-hash": "h"})
    node = Recording(make_model(job, web))
    node.see("10.32.0.1", "203.0.113.1")
    denial = make_policy("closed", {"podSelector": {"matchLabels": own}, "policyTypes": ["Egress"]})
    assert [is_changed(make_model(web), record, denial) for record in node.records] == [True]


def test_present_pods_that_one_selector_merges_get_a_warning() -> None:
    spark = make_endpoint("shop/spark")
    driver, executor = (spark._replace(labels=(*spark.labels, ("spark-role", one))) for one in ("driver", "executor"))
    records = [make_record("blog/web", driver)]
    (policy,) = learn_policies("shop", records, [driver, executor])
    assert ["differ in spark-role" in warning for warning in policy.warnings] == [True]
    assert not learn_policies("shop", records, [executor])[0].warnings


@pytest.mark.parametrize("own", [{}, {"app": "web"}, {"app": "web", "task": "backup"}])
def test_policy_that_allows_only_the_deployment_breaks_the_job_of_its_name(own: dict[str, str]) -> None:
    labels = {"app": "web", "task": "serve"}
    job = make_pod("shop/web-29000000-x", "10.32.0.1", labels={**own, "job-name": "web-29000000"})
    web = make_pod("shop/web-h-x", "10.32.0.2", labels={**labels, "pod-template-hash": "h"})
    db = make_pod("shop/db", "10.32.0.3")
    node = Recording(make_model(job, web, db))
    node.see("10.32.0.1", "10.32.0.3")
    policy = make_policy("web", {"podSelector": {}, "ingress": [{"from": [{"podSelector": {"matchLabels": labels}}]}]})
    assert [is_changed(make_model(web, db), record, policy) for record in node.records] == [True]


@pytest.mark.parametrize(("replicas", "server"), [(3, 1), (20, 7)])
def test_policy_that_separates_any_two_replicas_breaks_their_flow(replicas: int, server: int) -> None:
    name, labels = "statefulset.kubernetes.io/pod-name", {"app": "db", "controller-revision-hash": "h"}
    pods = [make_pod(f"shop/db-{n}", f"10.32.1.{n}", labels={**labels, name: f"db-{n}"}) for n in range(replicas)]
    node = Recording(make_model(*pods))
    node.see("10.32.1.2", f"10.32.1.{server}")
    rule = {"from": [{"podSelector": {"matchLabels": {name: "db-0"}}}]}
    policy = make_policy("one", {"podSelector": {"matchLabels": {name: f"db-{server}"}}, "ingress": [rule]})
    assert [is_changed(node.model, record, policy) for record in node.records] == [True]


def allow_pods(*selectors: dict[str, Any]) -> dict[str, Any]:
    return allow_ingress(**{"from": [{"podSelector": one} for one in selectors]})


def deny_namespace(name: str) -> dict[str, Any]:
    return {"apiVersion": "policy.networking.k8s.io/v1alpha2", **cluster_policy("c", ingress("Deny", namespace(name)))}


@pytest.mark.parametrize(
    ("document", "code"),
    [
        (allow_pods({"matchExpressions": [{"key": "job-name", "operator": "DoesNotExist"}]}), 3),
        (allow_pods({"matchLabels": {"job-name": "backup"}}), 3),
        (allow_pods({"matchLabels": {"app": "backup", "version": "v1"}}), 3),
        (allow_pods(*({"matchLabels": {"job-name": f"j{number}"}} for number in range(100))), 3),
        (allow_pods({"matchLabels": {"app": "web", "version": "v1"}}), 1),
        (allow_pods({"matchLabels": {"app": "backup"}}, {"matchLabels": {"version": "v1"}}), 0),
        (deny_namespace("shpo"), 3),
        (deny_namespace("blog"), 0),
    ],
)
def test_try_neither_guesses_unrecorded_labels_nor_passes_a_denial_of_nothing(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, document: dict[str, Any], code: int
) -> None:
    model = make_model(make_pod("shop/db", "10.32.0.2"), make_pod("blog/web", "10.32.0.3"))
    (file := tmp_path / "policy.json").write_text(json.dumps(document))
    assert run_command(monkeypatch, model, [make_record("shop/backup", "shop/db")], "try", str(file)) == code


def test_workload_without_labels_is_named_and_opens_nothing(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    job = FlowEndpoint(EndpointKind.WORKLOAD, "shop", "backup")
    records = [make_record(job, "shop/db"), make_record(job, "203.0.113.1")]
    assert run_command(monkeypatch, make_model(make_pod("shop/db", "10.32.0.2")), records, "learn", "shop") == 3
    output = capsys.readouterr()
    assert "shop/backup has no lasting labels" in output.err
    assert [one["spec"].keys() for one in _parse_documents(output.out) if one] == [{"podSelector", "policyTypes"}] * 2


_INSTANCE = "app.kubernetes.io/instance"


@pytest.mark.parametrize(
    ("labels", "controllers", "doubt"),
    [
        ({"app": "c", _INSTANCE: "c-1"}, {}, f"{_INSTANCE}=c-1"),
        ({"app": "c", _INSTANCE: "shop", "app.kubernetes.io/managed-by": "Helm"}, {}, ""),
        ({"app": "c", _INSTANCE: "shop"}, {"web": {"app": "web", _INSTANCE: "shop"}}, ""),
        ({"app": "c", _INSTANCE: "c-1"}, {"c": {"app": "c", _INSTANCE: "c-1"}}, ""),
        ({"uid": "a"}, {"c": {"uid": "a"}}, ""),
        ({"app": "c"}, {"c": {"app": "c", "version": "v1"}}, ""),
        ({"app": "c-00001"}, {}, "app=c-00001"),
        ({"team": "a"}, {}, "team=a"),
        ({"app": "c", "role": "primary"}, {}, "role=primary"),
        ({"app": "c", "role": "primary"}, {"c": {"app": "c", "role": "primary"}}, ""),
    ],
)
def test_selector_that_may_miss_the_next_pods_is_named(
    labels: dict[str, str], controllers: dict[str, dict[str, str]], doubt: str
) -> None:
    workload = FlowEndpoint(EndpointKind.WORKLOAD, "shop", "c", tuple(sorted(labels.items())))
    selectors = [(name, selector.parse({"matchLabels": its}, "")) for name, its in controllers.items()]
    notes = list_doubts([make_record(workload, "203.0.113.1")], {"shop": selectors})
    assert [note.split(", ")[0] for note in notes] == ([f"shop/c is selected by {doubt}"] if doubt else [])


def test_roles_of_an_argo_rollout_share_a_policy() -> None:
    api = make_endpoint("shop/api")
    present = [api._replace(labels=(*api.labels, ("role", role))) for role in ("stable", "preview")]
    (policy,) = learn_policies("shop", [], present)
    assert policy.document["spec"]["podSelector"] == {"matchLabels": {"app": "api"}}


def test_default_deny_is_enforced_last() -> None:
    (policy,) = learn_policies("shop", [], [make_endpoint("shop/zoo")])
    assert policy.document["metadata"]["name"] < make_default_deny("shop").document["metadata"]["name"]


@pytest.mark.parametrize("key", ["color", "version"])
@pytest.mark.parametrize(("names", "code"), [(["blue"], 0), (["blue", "green"], 3)])
def test_learn_is_incomplete_if_a_controller_was_not_seen_whatever_its_labels(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], key: str, names: list[str], code: int
) -> None:
    labels = {"app": "web", key: "blue", "pod-template-hash": "h"}
    node = Recording(make_model(make_pod("shop/blue-h-x", "10.32.0.1", labels=labels)))
    node.see("203.0.113.1", "10.32.0.1")
    controllers = [[name, {"matchLabels": {"app": "web", key: name}}] for name in names]
    assert run_command(monkeypatch, node.model, node.records, "learn", "shop", controllers=controllers) == code
    assert ("No pod of green was seen" in capsys.readouterr().err) == bool(code)


@pytest.mark.parametrize("length", [46, 47, 52, 57, 58, 70])
@pytest.mark.parametrize(
    ("suffix", "marks"),
    [
        ("-5d8f7c9b64-", {"pod-template-hash": "5d8f7c9b64"}),
        ("-", {"controller-revision-hash": "h", "pod-template-generation": "1"}),
    ],
)
def test_controllers_with_long_names_keep_their_selectors(
    monkeypatch: pytest.MonkeyPatch, length: int, suffix: str, marks: dict[str, str]
) -> None:
    selectors = {f"web-{one}".ljust(length, "a"): {"app": "web", "version": one} for one in ("v1", "v2")}
    pods = (make_pod(f"shop/{(name + suffix)[:58]}x7k2p", "", labels=its | marks) for name, its in selectors.items())
    controllers = [[name, {"matchLabels": its}] for name, its in selectors.items()]
    assert run_command(monkeypatch, make_model(*pods), [], "learn", "shop", controllers=controllers) == 0


@pytest.mark.parametrize(("ends", "code"), [(("10.32.0.77", "shop/db"), 3), (("shop/db", "10.32.0.77"), 0)])
def test_learned_address_of_an_unknown_pod_is_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], ends: tuple[str, str], code: int
) -> None:
    model = make_model(make_pod("shop/db", "10.32.0.2"))
    model.set_pod_networks((ip_network("10.32.0.0/12"),))
    records = [make_record(*ends), make_record("203.0.113.1", "shop/db")]
    assert run_command(monkeypatch, model, records, "learn", "shop") == code
    assert "the rules for 10.32.0.77 allow the next pod" in capsys.readouterr().err


def test_knative_revision_is_selected_by_its_configuration() -> None:
    lasting, own = {"serving.knative.dev/configuration": "c"}, {"serving.knative.dev/revisionUID": "a"}
    revision = FlowEndpoint(EndpointKind.WORKLOAD, "shop", "c-00001", (("app", "c-00001"), *(lasting | own).items()))
    controllers = {"shop": [("c-00001", selector.parse({"matchLabels": own}, ""))]}
    (policy,) = learn_policies("shop", [], [revision], controllers=controllers)
    assert policy.document["spec"]["podSelector"] == {"matchLabels": lasting}
    spec = {"selector": {"matchLabels": own}, "template": {"metadata": {"labels": lasting | own}}}
    assert read_controller_selector(spec) == {"matchLabels": lasting}


def test_client_on_the_own_node_is_still_allowed_when_its_server_has_moved() -> None:
    node = Recording(make_model(make_pod("shop/db", "10.32.0.1")))
    node.attribution.node_addresses = node.attribution.bridge_addresses = {pack("10.32.0.254")}
    node.see("10.32.0.254", "10.32.0.1")
    (policy,) = learn_policies("shop", node.records, [])
    moved = enforce(make_model(make_pod("shop/db", "10.40.0.1", "n2")), [policy.document])
    assert judge(moved, PolicyConnection(pack("10.32.0.254"), pack("10.40.0.1"), TCP, 80)).allowed
    assert not is_changed(node.model, node.records[0], make_default_deny("shop").document)


@pytest.mark.parametrize(
    ("cidr", "is_broken"), [("10.32.0.0/24", True), ("10.32.1.0/24", True), ("10.32.0.0/23", False)]
)
def test_flow_breaks_if_an_ip_block_lacks_one_replica(cidr: str, is_broken: bool) -> None:
    replicas = make_pod("shop/web-a", "10.32.0.1"), make_pod("shop/web-b", "10.32.1.0")
    model, record = make_model(*replicas, make_pod("shop/db", "10.32.0.2")), make_record("shop/web", "shop/db")
    policy = NETWORK_POLICY.parse(make_policy("p", {"ingress": [{"from": [{"ipBlock": {"cidr": cidr}}]}]}))
    before = PolicySet(model, Options())
    assert bool(WorkloadIndex(model).find_change(record, before, before.adapt_to([record], [policy]))) == is_broken
