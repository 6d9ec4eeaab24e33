"""Clients on a server's own node: told from the kubelet, learned, or named."""

import json
import re
import socket
import time
from collections import Counter
from dataclasses import replace
from datetime import UTC, datetime
from ipaddress import ip_network
from itertools import product
from pathlib import Path
from random import Random
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.policy.flows.samples import (
    NOW,
    TCP,
    Recording,
    make_model,
    make_pod,
    make_policy,
    make_record,
    pack,
    run_command,
)
from weave_py.policy.commands import flow_output
from weave_py.policy.compiler.flow_counters import ALLOWED, ELEMENT_TIMEOUT_S
from weave_py.policy.flows import counters, wire
from weave_py.policy.flows.counters import ConnectionAges, Sighting, list_tracked_flows
from weave_py.policy.flows.records import ALIAS, EndpointKind, FlowEndpoint
from weave_py.policy.kinds import NETWORK_POLICY, POD
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import Node, Pod, Probe

WEB, BRIDGE = "10.32.0.1", "10.32.1.0"
NODES = {n: FlowEndpoint(EndpointKind.NODE, name=f"n{n}", address=pack(f"10.32.{n}.0")) for n in "123"}
FROM_BRIDGES = {"from": [{"ipBlock": {"cidr": "10.32.0.0/12"}}]}
PROBED = make_pod("shop/web", WEB, probes=(Probe(80, 10, 1),))


def make_cluster(*pods: Pod, nodes: str = "123") -> Model:
    model = make_model(*pods, *(make_pod(f"kube-system/weave-{n}", "", f"n{n}", host_network=True) for n in nodes))
    for end in map(NODES.__getitem__, nodes):
        model.put_node(Node(end.name, {}, frozenset(), frozenset({end.address})))
    return model


def make_service(target: int | str = 80, protocol: str = "TCP", **fields: Any) -> dict[str, Any]:
    return {
        "type": "NodePort",
        "ports": [{"port": 1, "targetPort": target, "protocol": protocol}],
        "selector": {"app": "web"},
        **fields,
    }


def make_probed_pod(began: int = 0, *, started: bool = False) -> Pod:
    container = {
        "name": "web",
        "ports": [{"name": "http", "containerPort": 80}],
        "startupProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 9000},
        "readinessProbe": {"httpGet": {"port": "http"}, "periodSeconds": 7, "timeoutSeconds": 5},
        "livenessProbe": {"grpc": {"port": 80}, "initialDelaySeconds": 3000},
    }
    created, started_at = (datetime.fromtimestamp(NOW + at, UTC).isoformat() for at in (0, began))
    metadata = {"namespace": "shop", "name": "web", "labels": {"app": "web"}, "creationTimestamp": created}
    state = {"name": "web", "started": started, "state": {"running": {"startedAt": started_at}}}
    spec = {"nodeName": "n1", "containers": [container]}
    return POD.trim({"metadata": metadata, "spec": spec, "status": {"podIP": WEB, "containerStatuses": [state]}})


@pytest.fixture
def node() -> Recording:
    node = Recording(make_cluster(make_probed_pod()))
    node.attribution.node_addresses = node.attribution.bridge_addresses = {pack(BRIDGE)}
    return node


@pytest.mark.parametrize("interval", [2, 30, 290])
@pytest.mark.parametrize(
    ("extra", "code", "is_learned"),
    [([], 0, False), (range(0, 2900, 200), 3, False), ([*range(55, 3600, 7)] * 14, 3, False), ([1000] * 2000, 0, True)],
    ids=["none", "rare client", "redirects and repeated SYNs", "busy client"],
)
def test_surplus_is_learned_only_if_the_kubelet_cannot_explain_it(
    node: Recording,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    extra: Any,
    code: int,
    is_learned: bool,
    interval: int,
) -> None:
    """The container takes 55 s to start, and restarts after an hour."""
    probes = [began + at for began in (0, 3600) for at in (*range(55), *range(55, 3600, 7), *range(3000, 3600, 10))]
    readings: dict[int, list[int]] = {}
    for at in sorted((*probes, *extra)):
        readings.setdefault(at // interval, []).append(at)
    for times in readings.values():
        age = times[-1] % 3600
        node.model.put_pod(make_probed_pod(times[-1] - age, started=age >= 55))
        node.see(BRIDGE, WEB, packets=len(times), at=NOW + times[-1])
    assert not node.model.take_dirty().pods
    records = wire.decode_table(wire.encode_table(node.records))
    assert run_command(monkeypatch, node.model, records, "learn", "shop") == code
    policies, notes = capsys.readouterr()
    assert (f"cidr: {BRIDGE}/32" in policies) == is_learned
    assert (f"may need an ingress rule for n1 ({BRIDGE}/32) on 80/TCP" in notes) != is_learned


@pytest.mark.parametrize(("open_for", "count"), [(0, 0), (12, 0), (30, 1)])
def test_connection_that_outlasts_the_probes_is_recorded(node: Recording, open_for: int, count: int) -> None:
    node.attribution.add_sighting(Sighting(pack(BRIDGE), pack(WEB), TCP, 80, False, 0, NOW, open_for))
    assert len(node.records) == count


@pytest.mark.parametrize(("address", "family"), [("127.0.0.1", socket.AF_INET), ("::1", socket.AF_INET6)])
def test_only_a_connection_that_stays_established_ages(address: str, family: socket.AddressFamily) -> None:
    ages = ConnectionAges()

    def dump_ages(now: float) -> list[float]:
        ages.begin_dump({pack(address)}, now)
        return [one.open_for for one in list_tracked_flows({pack(address)}, ages)]

    def connect_twice() -> list[float]:
        found = []
        with socket.create_server((address, 80), family=family) as server:
            for start in (0, 60):
                with socket.create_connection((address, 80)), server.accept()[0]:
                    found += dump_ages(start) + dump_ages(start + 30)
        return found

    with namespace() as place:
        run(
            "ip",
            "netns",
            "exec",
            place,
            "nft",
            "table inet t { chain c { type filter hook output priority 0; ct state new; }; }",
        )
        assert within(place, connect_twice) == [0, 30, 0, 30]


@pytest.mark.parametrize(
    ("servers", "client", "nodes", "code"),
    [
        ("1", make_pod("ops/ingress", "", host_network=True), "12", 3),
        ("1", make_pod("ops/ingress", "", "n2", host_network=True), "12", 0),
        ("12", make_pod("ops/ingress", "", host_network=True), "12", 3),
        ("1", make_pod("ops/ingress", "", host_network=True), "1", 0),
        ("1", make_pod("ops/ingress", "", host_network=True, is_static=True), "12", 3),
        ("1", make_pod("kube-system/etcd", "", host_network=True, is_static=True), "12", 0),
    ],
)
def test_result_is_incomplete_only_if_probes_can_hide_a_known_pod(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, servers: str, client: Pod, nodes: str, code: int
) -> None:
    pods = (make_pod(f"shop/web-{n}", f"10.32.0.{n}", f"n{n}", probes=(Probe(80, 10, 1),)) for n in servers)
    model = make_cluster(*pods, client, nodes=nodes)
    (file := tmp_path / "file").write_text(json.dumps(make_policy("closed", {"podSelector": {}})))
    assert run_command(monkeypatch, model, [], "learn", "shop") == code
    assert run_command(monkeypatch, model, [], "try", str(file)) == code


@pytest.mark.parametrize(
    ("destination", "code"),
    [("10.96.0.10", 0), ("203.0.113.9", 1), (NODES["2"]._replace(address=pack("10.96.0.10")), 1)],
    ids=["Service without endpoints", "outside server", "node that listens on the cluster IP"],
)
def test_call_to_a_service_without_endpoints_cannot_break(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, destination: str | FlowEndpoint, code: int
) -> None:
    model, records = make_cluster(make_pod("shop/web", WEB)), [make_record("shop/web", destination)]
    policy = make_policy("closed", {"podSelector": {}, "policyTypes": ["Egress"]})
    (file := tmp_path / "file").write_text(json.dumps(policy))
    assert run_command(monkeypatch, model, records, "try", str(file), service={"clusterIPs": ["10.96.0.10"]}) == code


def test_call_to_a_service_without_endpoints_is_not_learned(monkeypatch, capsys):
    records = [make_record("shop/web", destination) for destination in ("10.96.0.10", "203.0.113.9")]
    model = make_cluster(make_pod("shop/web", WEB))
    run_command(monkeypatch, model, records, "learn", "shop", service={"clusterIPs": ["10.96.0.10"]})
    output = capsys.readouterr().out
    assert "203.0.113.9" in output and "10.96.0.10" not in output


@pytest.mark.parametrize(
    ("sources", "port", "service", "is_named"),
    [
        ("2", 80, None, False),
        ("23", 81, None, False),
        ("x", 81, make_service(81, type="LoadBalancer", selector={"app": "web"}), True),
        ("x", 81, make_service(81, type="ClusterIP", externalIPs=["192.0.2.1"]), True),
        ("2x", 81, make_service(81, externalTrafficPolicy="Local"), False),
        ("2x", 81, make_service(81, selector={"app": "db"}), False),
        ("2x", 81, make_service(81, type="ClusterIP"), False),
        ("2x", 81, make_service(81, "UDP"), False),
        ("2x", 81, make_service(82), False),
    ],
)
def test_node_port_is_named_and_opened_to_no_node(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    sources: str,
    port: int,
    service: Any,
    is_named: bool,
) -> None:
    """Each digit is a node, and x an outside client."""
    model, records = make_cluster(PROBED), [make_record(NODES.get(n, "203.0.113.9"), "shop/web", port) for n in sources]
    assert run_command(monkeypatch, model, records, "learn", "shop", service=service) == 3 * is_named
    learned, notes = capsys.readouterr()
    assert f"cidr: {BRIDGE}/32" not in learned and notes.count("admits every pod and outside client.") == is_named
    model.put_node(Node("without a router", {}, frozenset(), frozenset()))
    opened = learned + "---\n" + json.dumps(make_policy("nodes", {"podSelector": {}, "ingress": [FROM_BRIDGES]}))
    for text, code in ((learned, 3 * is_named), (opened, 0)):
        (file := tmp_path / "file").write_text(text)
        assert run_command(monkeypatch, model, records, "try", str(file), service=service) == code


@pytest.mark.parametrize(
    ("pods", "source", "code"),
    [
        ([make_pod("shop/db", WEB)], "203.0.113.9", 3),
        ([make_pod("shop/web", WEB, labels={"app": "web", "pod-template-generation": "1"})], "203.0.113.9", 3),
        ([PROBED, make_pod("shop/front", "10.32.0.2")], "shop/front", 3),
        ([PROBED, make_pod("shop/front", "10.32.0.2", "n2")], "shop/front", 0),
    ],
    ids=["no pod", "DaemonSet", "client beside the server", "client elsewhere"],
)
def test_node_port_is_named_for_any_server_and_client(monkeypatch, capsys, tmp_path, pods, source, code) -> None:
    model, records, service = make_cluster(*pods), [make_record(source, "shop/web", 80)], make_service()
    assert run_command(monkeypatch, model, records, "learn", "shop", service=service) == code
    (file := tmp_path / "file").write_text(capsys.readouterr().out)
    assert run_command(monkeypatch, model, records, "try", str(file), service=service) == code
    assert ("externalTrafficPolicy" in capsys.readouterr().err) == bool(code)


def test_learn_is_incomplete_without_the_services(monkeypatch: pytest.MonkeyPatch) -> None:
    model, records = make_cluster(PROBED), [make_record("203.0.113.9", "shop/web")]
    assert run_command(monkeypatch, model, records, "learn", "shop", service=TimeoutError()) == 3


def test_try_names_egress_to_the_own_node_only_for_pods_of_the_file(monkeypatch, capsys, tmp_path) -> None:
    model, file = make_cluster(PROBED, make_pod("shop/db", "10.32.0.2")), tmp_path / "file"
    model.put_node(Node("n1", {}, frozenset({pack("192.0.2.1")}), frozenset({pack(BRIDGE)})))
    model.set_pod_networks((ip_network("10.32.0.0/12"),))
    ends = (NODES["1"]._replace(address=pack(address)) for address in ("192.0.2.1", "169.254.20.10", BRIDGE))
    records = [make_record("shop/web", end, 6443, to_own_node=True) for end in ends]
    run_command(monkeypatch, model, records, "learn", "shop")
    file.write_text(capsys.readouterr().out)
    assert run_command(monkeypatch, model, records, "try", str(file)) == 0
    for app, code in (("web", 3), ("db", 0)):
        policy = make_policy(app, {"podSelector": {"matchLabels": {"app": app}}, "policyTypes": ["Egress"]})
        file.write_text(json.dumps(policy))
        assert run_command(monkeypatch, model, records, "try", str(file)) == code
        assert capsys.readouterr().err.count("leaves that node") == bool(code)
        NETWORK_POLICY.apply(model, policy)


@pytest.mark.parametrize(("destination", "port"), [("shop/web", 80), (NODES["2"], 30080)])
def test_pod_that_dials_a_node_port_is_named_in_its_own_namespace(
    monkeypatch, capsys, tmp_path, destination, port
) -> None:
    model = make_cluster(PROBED, make_pod("app/front-1", "10.32.0.2"), make_pod("app/front-2", "10.32.0.3", "n3"))
    records, service = [make_record("app/front", destination, port)], make_service()
    service["ports"][0]["nodePort"] = 30080
    assert run_command(monkeypatch, model, records, "learn", "app", service=service) == 3
    learned, notes = capsys.readouterr()
    assert "cluster IP" in notes
    for text, code in ((learned, 3), (json.dumps(make_policy("ingress", {"podSelector": {}}, namespace="app")), 0)):
        (file := tmp_path / "file").write_text(text)
        for answer in (service, TimeoutError()):
            assert run_command(monkeypatch, model, records, "try", str(file), service=answer) == code


@pytest.mark.parametrize(
    ("address", "port", "code"), [(WEB, 80, 3), (WEB, 81, 0), ("10.32.0.2", 80, 0), ("192.0.2.7", 80, 0)]
)
@pytest.mark.parametrize("space", ["shop", "other"])
def test_service_without_a_selector_exposes_its_endpoints(monkeypatch, space, address, port, code) -> None:
    model = make_cluster(make_pod(f"{space}/web", WEB), make_pod("shop/db", "10.32.0.2"))
    records, service = [make_record("203.0.113.9", f"{space}/web")], make_service(1, selector=None)
    slices = [{"endpoints": [{"addresses": [address]}], "ports": [{"port": port}]}]
    assert run_command(monkeypatch, model, records, "learn", space, service=service, slices=slices) == code
    assert run_command(monkeypatch, model, records, "learn", space, service=service) == 3 * (space == "shop")


@pytest.mark.parametrize("change", [{"externalTrafficPolicy": "Local"}, {"selector": {"app": "green"}}])
@pytest.mark.parametrize(("age", "since", "code"), [(7200, "", 3), (7200, "10m", 0), (60, "", 0)])
def test_records_from_before_a_service_changed_are_named(
    monkeypatch, capsys, tmp_path, change, age, since, code
) -> None:
    monkeypatch.setattr(wire, "PAGE_RECORDS", 1)
    model, now = make_cluster(make_pod("shop/web", WEB)), time.time()
    records = [replace(make_record(NODES[n], "shop/web", at=now), first=now - age) for n in "23"]
    changed = datetime.fromtimestamp(now - 3600, UTC).isoformat()
    options = {"service": make_service(**change), "changed": changed, "since": since}
    assert run_command(monkeypatch, model, records, "learn", "shop", **options) == code
    (file := tmp_path / "file").write_text(capsys.readouterr().out)
    assert run_command(monkeypatch, model, records, "try", str(file), **options) == code


@pytest.mark.parametrize("is_new_table", [False, True])
@pytest.mark.parametrize(("packets", "marks"), [(3, []), (20, [True]), (2000, [False])])
def test_first_reading_of_a_process_is_compared_with_the_probes_of_its_own_interval(
    monkeypatch: pytest.MonkeyPatch, is_new_table: bool, packets: int, marks: list[bool]
) -> None:
    flow_set = Mock(verdict=ALLOWED, split_key=lambda key: (pack(BRIDGE), pack(WEB), TCP, 80))
    for name, value in {"FLOW_SETS": [flow_set], "NftSession": MagicMock(), "list_rules": lambda *_: ()}.items():
        monkeypatch.setattr(counters, name, value)

    def read_counter(reader: counters.CounterReader, at: float, count: int, *, is_last: bool = False) -> Sighting:
        monkeypatch.setattr(counters, "time", Mock(time=lambda: at))
        monkeypatch.setattr(counters, "list_counted_elements", lambda *_: [(b"", count, ELEMENT_TIMEOUT_S)])
        reader.read(is_last=is_last)
        return reader.take_sightings()[0][0]

    read_counter(first := counters.CounterReader({}), NOW, 9000, is_last=is_new_table)
    reader, base = (first, 0) if is_new_table else (counters.CounterReader(first.copy_baselines()), 9000)
    node = Recording(make_cluster(replace(PROBED, probes=(Probe(80, 10, 1, is_http=True),))))
    node.attribution.node_addresses = node.attribution.bridge_addresses = {pack(BRIDGE)}
    node.attribution.add_sighting(read_counter(reader, NOW + 30, base + packets))
    assert [flow_output._describe_flow(one)["mayBeProbes"] for one in node.records] == marks


def test_probes_that_are_read_out_of_order_are_no_client(node: Recording) -> None:
    node.see(BRIDGE, WEB, packets=200, at=NOW + 390)
    node.see(BRIDGE, WEB, packets=190, at=NOW + 190)
    assert not node.records


@pytest.mark.parametrize(
    ("labels", "nodes", "code"), [({}, "12", 3), ({}, "1", 0), ({"pod-template-generation": "1"}, "12", 0)]
)
def test_try_names_a_recorded_client_that_breaks_once_its_server_moves(
    monkeypatch: pytest.MonkeyPatch, tmp_path: Path, labels: dict[str, str], nodes: str, code: int
) -> None:
    model = make_cluster(make_pod("shop/web", WEB, labels={"app": "web", **labels}), nodes=nodes)
    (file := tmp_path / "file").write_text(json.dumps(make_policy("closed", {"podSelector": {}})))
    records = [make_record(NODES["1"], "shop/web", to_own_node=True)]
    assert run_command(monkeypatch, model, records, "try", str(file)) == code
    NETWORK_POLICY.apply(model, json.loads(file.read_text()))
    assert run_command(monkeypatch, model, records, "try", str(file)) == code


@pytest.mark.parametrize(
    ("block", "code"), [("203.0.113.8/32", 3), ("203.0.113.8/29", 0), ("203.0.113.0/24", 0), ("0.0.0.0/0", 0)]
)
def test_masqueraded_clients_are_named_until_a_rule_goes_beyond_the_recorded_ones(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], tmp_path: Path, block: str, code: int
) -> None:
    model, service = make_cluster(make_probed_pod()), make_service("http")
    records = [make_record(source, "shop/web") for source in ("203.0.113.8", *NODES.values())]
    east = FlowEndpoint(EndpointKind.CLUSTER, name="east", labels=((ALIAS, "248.16.0.0/12"),))
    records.append(replace(make_record(east, "shop/web"), source_address=pack("248.16.0.5")))
    records.append(make_record("198.51.100.1", "shop/web", 81))
    assert run_command(monkeypatch, model, records, "learn", "shop", service=service) == 3
    learned = capsys.readouterr().out.replace("248.16.0.0/12", "248.0.0.0/6")
    (file := tmp_path / "file").write_text(learned.replace("203.0.113.8/32", block))
    assert run_command(monkeypatch, model, records, "try", str(file), service=service) == code


def test_router_is_not_taken_for_a_client(monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]) -> None:
    records = [make_record(NODES["2"], "shop/web")]
    assert run_command(monkeypatch, make_cluster(PROBED, nodes="12"), records, "learn", "shop") == 3
    policies, notes = capsys.readouterr()
    assert f"cidr: {BRIDGE}" not in policies and "kube-system" not in notes


def test_controllers_whose_pods_look_alike_are_named(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    prefix, labels = "a" * 58, {n: {"app": "web", "version": n} for n in "12"}
    pods = [
        make_pod(f"shop/{prefix}abcd{n}", f"10.32.0.{n}", labels=labels[n] | {"pod-template-hash": "5d"})
        for n in labels
    ]
    controllers = [[prefix + n, {"matchLabels": labels[n]}] for n in labels]
    assert run_command(monkeypatch, make_cluster(*pods), [], "learn", "shop", controllers=controllers) == 3
    assert f"{prefix}2 may have been taken for those of {prefix}1" in capsys.readouterr().err


@pytest.mark.release
def test_complete_result_allows_every_client_wherever_the_server_moves(
    monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str]
) -> None:
    """A client is a process on a node, or an outside address that dials that node. Each keeps to one replica."""
    bridges, complete = {n: f"10.32.{n}.0" for n in NODES}, 0
    for seed in range(200):
        rng = Random(seed)
        nodes, kind = rng.choice(["12", "123"]), rng.choice(["NodePort", "LoadBalancer", "ClusterIP"])
        hosts, probes = rng.sample(nodes, rng.randint(1, 2)), rng.choice([(), (Probe(80, 10, 1, is_http=True),)])
        pods = [make_pod(f"shop/web-{n}", f"10.32.0.{n}", f"n{n}", probes=probes) for n in hosts]
        model, records, needed = make_cluster(*pods, nodes=nodes), [], set()
        packets = {host: Counter({bridges[host]: 3 * len(probes) * rng.choice([1, 1, 2, 11])}) for host in hosts}
        for number in range(rng.randint(0, 3)):
            entry, host = rng.choice(nodes), rng.choice(hosts)
            own = f"203.0.113.{number}" if kind != "ClusterIP" and rng.random() < 0.7 else bridges[entry]
            packets[host][own if entry == host else bridges[entry]] += rng.choice([1, 200])
            needed |= {own, bridges[entry]}
        for host in hosts:
            node = Recording(model, f"n{host}")
            node.attribution.node_addresses = node.attribution.bridge_addresses = {pack(bridges[host])}
            for at, (source, count) in product(range(0, 300, 30), (+packets[host]).items()):
                node.see(source, f"10.32.0.{host}", packets=count, at=NOW + at)
            records += node.records
        if rng.random() < 0.3:
            model.put_pod(replace(pods[0], node=f"n{rng.choice(nodes)}"))
        code = run_command(monkeypatch, model, records, "learn", "shop", service=make_service(type=kind))
        allowed = set(re.findall("cidr: (.*)/32", capsys.readouterr().out))
        assert code == 3 or needed <= allowed, seed
        assert needed or not allowed, seed
        complete += bool(needed) and code == 0
    assert complete > 30


def test_open_egress_needs_no_rule_for_a_node_port(monkeypatch, tmp_path) -> None:
    model, records = make_cluster(PROBED, make_pod("app/front", "10.32.0.2")), [make_record("app/front", "shop/web")]
    spec = {"podSelector": {}, "policyTypes": ["Egress"], "egress": [{}]}
    (file := tmp_path / "file").write_text(json.dumps(make_policy("open", spec, namespace="app")))
    assert run_command(monkeypatch, model, records, "try", str(file), service=make_service()) == 0


def test_pod_beside_the_server_of_a_local_node_port_is_named(monkeypatch) -> None:
    model, records = make_cluster(PROBED, make_pod("app/front", "10.32.0.2")), [make_record("app/front", "shop/web")]
    service = make_service(externalTrafficPolicy="Local")
    assert run_command(monkeypatch, model, records, "learn", "app", service=service) == 3


@pytest.mark.parametrize(("year", "code"), [(2020, 0), (2100, 3)])
def test_records_from_before_a_slice_changed_are_named(monkeypatch, year, code) -> None:
    model = make_cluster(make_pod("shop/web", WEB), make_pod("shop/green", "10.32.0.2"))
    writes = [{"time": f"{year}-01-01T00:00:00Z", "fieldsV1": {"f:endpoints": {}}}]
    part = {"metadata": {"managedFields": writes}, "endpoints": [{"addresses": ["10.32.0.2"]}], "ports": [{"port": 80}]}
    records, service = [make_record(NODES["2"], "shop/web", at=time.time())], make_service(selector=None)
    assert run_command(monkeypatch, model, records, "learn", "shop", service=service, slices=[part]) == code
