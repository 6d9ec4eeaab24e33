"""Clients on a server's own node: told from the kubelet, learned, or named."""

import json
import socket
from datetime import UTC, datetime
from pathlib import Path
from typing import Any

import pytest

from tests.namespaces import namespace, run, within
from tests.weave_py.npc.flows.samples import (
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
from weave_py.npc.flows.counters import ConnectionAges, Sighting, list_tracked_flows
from weave_py.npc.flows.records import EndpointKind, FlowEndpoint
from weave_py.npc.kinds import POD
from weave_py.npc.model.cluster import Model
from weave_py.npc.model.objects import Node, Pod, Probe

WEB, BRIDGE = "10.32.0.1", "10.32.1.0"
NODES = {n: FlowEndpoint(EndpointKind.NODE, name=f"n{n}", address=pack(f"10.32.{n}.0")) for n in "123"}
PROBED = make_pod("shop/web", WEB, probes=(Probe(80, 10, 1),))


def make_cluster(*pods: Pod, nodes: str = "123") -> Model:
    model = make_model(*pods, *(make_pod(f"kube-system/weave-{n}", "", f"n{n}", host_network=True) for n in nodes))
    for end in map(NODES.__getitem__, nodes):
        model.put_node(Node(end.name, {}, frozenset(), frozenset({end.address})))
    return model


@pytest.fixture
def node() -> Recording:
    container = {
        "ports": [{"name": "http", "containerPort": 80}],
        "startupProbe": {"tcpSocket": {"port": 80}, "periodSeconds": 1, "failureThreshold": 60},
        "readinessProbe": {"httpGet": {"port": "http"}, "periodSeconds": 7, "timeoutSeconds": 5},
        "livenessProbe": {"grpc": {"port": 80}},
    }
    created = datetime.fromtimestamp(NOW, UTC).strftime("%Y-%m-%dT%H:%M:%SZ")
    metadata = {"namespace": "shop", "name": "web", "labels": {"app": "web"}, "creationTimestamp": created}
    spec = {"nodeName": "n1", "containers": [container]}
    node = Recording(make_cluster(POD.trim({"metadata": metadata, "spec": spec, "status": {"podIP": WEB}})))
    node.attribution.node_addresses = node.attribution.bridge_addresses = {pack(BRIDGE)}
    return node


@pytest.mark.parametrize("interval", [2, 30, 290])
@pytest.mark.parametrize("client", [[], [1000] * 8, range(0, 7200, 600)], ids=["none", "burst", "rare"])
def test_connections_beyond_the_probes_are_learned(
    node: Recording, monkeypatch: pytest.MonkeyPatch, capsys: pytest.CaptureFixture[str], client: Any, interval: int
) -> None:
    readings: dict[int, list[int]] = {}
    for at in sorted((*range(55), *range(55, 7200, 7), *range(58, 7200, 10), *client)):
        readings.setdefault(at // interval, []).append(at)
    for times in readings.values():
        node.see(BRIDGE, WEB, packets=len(times), at=NOW + times[-1])
    assert run_command(monkeypatch, node.model, node.records, "learn", "shop") == 0
    policies, notes = capsys.readouterr()
    assert (f"cidr: {BRIDGE}/32" in policies) == bool(client)
    assert (f"may need an ingress rule for n1 ({BRIDGE}/32) on 80/TCP" in notes) != bool(client)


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
        ("12", make_pod("ops/ingress", "", host_network=True), "12", 0),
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
    ("sources", "port", "service", "is_learned"),
    [
        ("23", 80, None, True),
        ("2", 80, None, False),
        ("23", 81, None, False),
        ("2x", 81, {"type": "NodePort"}, True),
        ("x", 81, {"type": "LoadBalancer", "selector": {"app": "web"}}, True),
        ("x", 81, {"externalIPs": ["192.0.2.1"], "selector": {"app": "web"}}, True),
        ("x", 81, {"type": "NodePort", "externalTrafficPolicy": "Local"}, False),
        ("x", 81, {"type": "NodePort", "selector": {"app": "db"}}, False),
        ("x", 81, {"type": "ClusterIP"}, False),
    ],
)
def test_own_node_is_learned_if_other_flows_imply_it(
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    tmp_path: Path,
    sources: str,
    port: int,
    service: Any,
    is_learned: bool,
) -> None:
    """Each digit is a node, and x an outside client."""
    model, records = make_cluster(PROBED), [make_record(NODES.get(n, "203.0.113.9"), "shop/web", port) for n in sources]
    assert run_command(monkeypatch, model, records, "learn", "shop", service=service) == 0
    learned = capsys.readouterr().out
    assert (f"cidr: {BRIDGE}/32" in learned) == is_learned
    for text, code in ((learned, 0), (learned.replace(BRIDGE, "192.0.2.7"), 3 * is_learned)):
        (file := tmp_path / "file").write_text(text)
        assert run_command(monkeypatch, model, records, "try", str(file), service=service) == code


def test_learn_is_incomplete_without_the_services_or_the_bridge_address(monkeypatch: pytest.MonkeyPatch) -> None:
    model, records = make_cluster(PROBED), [make_record("203.0.113.9", "shop/web")]
    assert run_command(monkeypatch, model, records, "learn", "shop", service=TimeoutError()) == 3
    model.delete_node("n1")
    assert run_command(monkeypatch, model, records, "learn", "shop", service={"type": "NodePort"}) == 3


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


@pytest.mark.parametrize(("kind", "code"), [("NodePort", 3), ("ClusterIP", 0)])
def test_outside_clients_that_were_only_seen_masqueraded_are_named(
    monkeypatch: pytest.MonkeyPatch, kind: str, code: int
) -> None:
    records = [make_record(NODES["2"], "shop/web")]
    assert run_command(monkeypatch, make_cluster(PROBED), records, "learn", "shop", service={"type": kind}) == code
