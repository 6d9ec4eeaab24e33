"""From the kernel's addresses to workloads, verdicts and rules."""

from ipaddress import ip_network
from typing import Any

import pytest

from tests.weave_py.policy.flows.samples import NOW, TCP, Recording, make_model, make_pod, make_policy, pack
from weave_py.policy.flows import counters
from weave_py.policy.flows.attribution import RENEWAL_S
from weave_py.policy.flows.counters import CounterReader, Sighting
from weave_py.policy.flows.gathering import ClusterFlows
from weave_py.policy.flows.timing import TIMING
from weave_py.policy.flows.workloads import identify_workload
from weave_py.policy.model.objects import parse_pod

WEB, DB, REMOTE, OUTSIDE = "10.32.0.1", "10.32.0.2", "10.40.0.1", "203.0.113.9"
ISOLATE_ALL = make_policy("closed", {"podSelector": {}})


def allow_name(name: str) -> dict[str, Any]:
    spec = {"podSelector": {}, "policyTypes": ["Egress"]}
    return make_policy("out", spec, annotations={"weave.works/egress-names": name})


@pytest.fixture
def node() -> Recording:
    pods = make_pod("shop/web", WEB), make_pod("shop/db", DB), make_pod("shop/cart", REMOTE, "n2")
    return Recording(make_model(*pods), names={OUTSIDE: ("api.example.com",)})


@pytest.mark.parametrize(
    ("pod", "labels", "name", "kept"),
    [
        ("web-api-6d4b7-x2x9z", {"app": "shop", "pod-template-hash": "6d4b7", "version": "v2"}, "web-api", ["app"]),
        ("db-0", {"controller-revision-hash": "1", "statefulset.kubernetes.io/pod-name": "db-0"}, "db", []),
        ("agent-k2j4h", {"controller-revision-hash": "1", "pod-template-generation": "3"}, "agent", []),
        ("dump-29012345-abcde", {"job-name": "dump-29012345", "batch.kubernetes.io/controller-uid": "1"}, "dump", []),
        ("x7", {"a": "b", "run": "ci", "helm.sh/chart": "c", "app.kubernetes.io/version": "1"}, "ci", ["a", "run"]),
        ("bare", {}, "bare", []),
    ],
)  # fmt: skip
def test_workload_has_its_controllers_name_and_only_lasting_labels(
    pod: str, labels: dict[str, str], name: str, kept: list[str]
) -> None:
    workload = identify_workload(make_pod(f"shop/{pod}", WEB, labels=labels))
    assert (workload.name, [key for key, _ in workload.labels]) == (name, kept)


def test_only_flows_of_local_pods_are_recorded_and_outside_peers_get_their_names(node: Recording) -> None:
    node.attribution.node_addresses = {pack("10.32.0.254")}
    for pair in ((WEB, OUTSIDE), (OUTSIDE, REMOTE), ("10.32.0.254", WEB), (WEB, "10.32.0.254"), (REMOTE, DB)):
        node.see(*pair)
    assert node.list_pairs() == [
        ("shop/web", "api.example.com (203.0.113.9)"),
        ("node:n1 (10.32.0.254)", "shop/web"),
        ("shop/web", "node:n1 (10.32.0.254)"),
        ("shop/cart", "shop/db"),
    ]


def test_own_node_is_recorded_by_its_bridge_address_except_for_probes() -> None:
    container = {
        "ports": [{"name": "http", "containerPort": 80}],
        "readinessProbe": {"httpGet": {"port": "http"}},
        "livenessProbe": {"grpc": {"port": 81}},
        "startupProbe": {"tcpSocket": {"port": 82}},
        "lifecycle": {"preStop": {"httpGet": {"port": 83}}, "postStart": {"exec": {}}},
    }
    spec = {"nodeName": "n1", "containers": [container]}
    pod = parse_pod({"metadata": {"namespace": "shop", "name": "web"}, "spec": spec, "status": {"podIP": WEB}})
    node, bridge, uplink = Recording(make_model(pod)), "10.32.0.254", "192.0.2.1"
    node.attribution.bridge_addresses = set(map(pack, (bridge, "10.2.0.1", "fe80::1")))
    node.attribution.node_addresses = {*node.attribution.bridge_addresses, pack(uplink)}
    for port in range(80, 85):
        node.see(bridge, WEB, port)
    node.see(uplink, WEB, 80)
    assert [(one.key.source.address, one.key.port) for one in node.records] == [(pack(bridge), 84), (pack(bridge), 80)]


def test_time_of_the_packet_selects_the_owner_of_a_reused_address(node: Recording) -> None:
    node.model.delete_pod(("shop", "web"))
    assert node.commit(NOW + 10)
    node.model.put_pod(make_pod("shop/job", WEB))
    assert not node.commit(NOW + 20)
    for port, at in enumerate((NOW + 9, NOW + 12, NOW + 21), 1):
        node.see(WEB, DB, port, at=at)
    node.see(WEB, DB, 4, packets=0, at=NOW + 30)
    assert [source for source, _ in node.list_pairs()] == ["shop/web", WEB, "shop/job"]


def test_pod_that_an_interrupted_watch_reports_late_gets_its_flows(node: Recording) -> None:
    node.model.set_pod_networks((ip_network("10.32.0.0/12"),))
    sighting = Sighting(pack("10.40.0.2"), pack(DB), TCP, 80, False, 1, NOW)
    assert node.attribution.must_wait(sighting, NOW + 20, lag=25)
    assert not node.attribution.must_wait(sighting._replace(source=pack(OUTSIDE)), NOW + 20, lag=25)
    assert not node.attribution.must_wait(sighting, NOW + 600, lag=605)
    node.model.put_pod(make_pod("shop/job", "10.40.0.2", "n2"))
    node.attribution.owners.update(node.model.take_dirty().pods, NOW + 25, lag=30)
    assert not node.attribution.must_wait(sighting, NOW + 26, lag=31)
    node.attribution.add_sighting(sighting)
    assert node.list_pairs() == [("shop/job", "shop/db")]


def test_unknown_address_waits_only_while_a_remote_pod_is_starting(node: Recording) -> None:
    sighting = Sighting(pack("10.40.0.2"), pack(DB), TCP, 80, False, 1, NOW)
    assert not node.attribution.must_wait(sighting, NOW)
    node.model.put_pod(make_pod("shop/job", "", "n2"))
    node.commit(NOW - 1)
    assert node.attribution.must_wait(sighting, NOW + 1)
    assert not node.attribution.must_wait(sighting, NOW + TIMING.status_delay + 1)
    node.model.put_pod(make_pod("shop/job", "10.40.0.2", "n2"))
    node.commit(NOW + 2)
    node.attribution.add_sighting(sighting)
    assert node.list_pairs() == [("shop/job", "shop/db")]


def test_kernels_verdict_stands_when_the_policies_have_changed_since(node: Recording) -> None:
    node.apply(ISOLATE_ALL)
    node.see(WEB, DB)
    node.see(WEB, DB, denied=True)
    assert [(record.key.denied, record.rule) for record in node.records] == [
        (False, ""),
        (True, "ingress: isolated by shop/closed"),
    ]


def test_source_node_predicts_the_verdict_of_the_destinations_node(node: Recording) -> None:
    node.see(WEB, REMOTE)
    node.apply(ISOLATE_ALL)
    node.see(WEB, REMOTE)
    assert [(record.key.denied, record.key.provisional) for record in node.records] == [(False, True), (True, True)]


def test_source_node_records_a_masqueraded_flow_that_it_denies_for_the_destination(node: Recording) -> None:
    node.attribution.node_addresses = {pack("10.32.0.254")}
    node.apply(ISOLATE_ALL)
    node.see("10.32.0.254", REMOTE)
    node.see("10.32.0.254", REMOTE, denied=True)
    (record,) = node.records
    assert node.list_pairs() == [("node:n1 (10.32.0.254)", "shop/cart")]
    assert (record.key.denied, record.key.provisional, record.rule) == (True, False, "ingress: isolated by shop/closed")


def test_pod_that_is_allowed_by_its_dns_name_keeps_name_and_rule_in_the_merged_flow(node: Recording) -> None:
    name = "cart-0.cart.shop.svc.cluster.local"
    node.apply(allow_name(name))
    source, destination = Recording(node.model, names={REMOTE: (name,)}), Recording(node.model, "n2")
    flows = ClusterFlows()
    for end in (source, destination):
        end.see(WEB, REMOTE)
        flows.add_record(end.records[0])
    # Without the name, the destination's node takes an audited rule by name for a denial.
    destination.records[0].audit_rule = "egress: isolated by shop/audited"
    (record,) = flows.list_records()
    assert (record.dns_names, record.rule, record.audit_rule) == ((name,), "egress: shop/out#egress-names", "")
    assert (record.count, record.key.provisional) == (1, False)


def test_flow_that_was_denied_before_its_address_was_learned_says_so(node: Recording) -> None:
    node.apply(allow_name("api.example.com"))
    node.see(WEB, OUTSIDE, denied=True)
    assert node.records[0].rule == "egress: isolated by shop/out (address not learned yet)"


@pytest.mark.parametrize("destinations", [(WEB, "10.32.0.3"), ("10.32.0.3", WEB)])
def test_flow_between_replicas_has_their_rule_even_if_one_has_reached_itself(destinations: tuple[str, str]) -> None:
    node = Recording(make_model(make_pod("shop/web-1", WEB), make_pod("shop/web-2", "10.32.0.3")))
    for seconds, destination in enumerate(destinations):
        node.see(WEB, destination, at=NOW + seconds)
    assert [record.rule for record in node.records] == ["no policy"]


def test_open_connection_renews_its_record_without_being_counted_again(node: Recording) -> None:
    for seconds, last in ((0, 0), (120, 0), (RENEWAL_S + 1, RENEWAL_S + 1)):
        node.see(WEB, DB, packets=0, at=NOW + seconds)
        assert [(record.count, record.last - NOW) for record in node.records] == [(1, last)]


def test_counter_growth_survives_skipped_repeated_and_expired_elements(monkeypatch: pytest.MonkeyPatch) -> None:
    key = pack(WEB) + pack(DB) + bytes((TCP, 0, 0, 0, 0, 80, 0, 0))
    reader, growth = CounterReader({}), []
    monkeypatch.setattr(counters, "list_rules", lambda *_: ())
    # The time of each reading, and the element's packets and remaining lifetime each time that the dump has it.
    for seconds, dumped in (
        (0, [(2, 300), (2, 300)]),
        (30, []),
        (60, [(3, 290)]),
        (330, [(3, 20)]),
        (360, [(3, 299)]),
        (390, [(1, 299)]),
    ):
        elements = {"allowed4": [(key, *element) for element in dumped]}
        monkeypatch.setattr(counters, "list_counted_elements", lambda _, __, name, known=elements: known.get(name, ()))
        monkeypatch.setattr(counters, "time", type("Clock", (), {"time": lambda now=NOW + seconds: now}))
        reader.read()
        growth += [(sighting.packets, sighting.at - NOW) for sighting in reader.take_sightings()[0]]
    assert growth == [(2, 0), (1, 50), (3, 359), (1, 389)]
