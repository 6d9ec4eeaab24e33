"""Pods' annotations and names, as a real kubelet and containerd pass them (docs/kubernetes/pods.md)."""

import json
from ipaddress import ip_address, ip_network

import pytest

from lab.kubernetes.cluster import TIMEOUT_S, Cluster
from lab.kubernetes.pods import Pod, define_pod, start_pods
from lab.kubernetes.product import run_weave
from lab.router import wait_until
from tests.kubernetes.conftest import FLOATING


def measure_rate(sender: Pod, receiver: Pod) -> float:
    """The bits a second that arrive."""
    receiver.run("iperf3", "--server", "--one-off", "--daemon")
    wait_until("iperf3 listens", lambda: ":5201" in receiver.run("ss", "-ltn"), TIMEOUT_S)
    report = json.loads(sender.run("iperf3", "--client", receiver.addresses[0], "--time", "2", "--json"))
    return float(report["end"]["sum_received"]["bits_per_second"])


def test_annotated_pod_is_limited_is_found_by_name_and_moves_with_its_addresses(
    cluster: Cluster, namespace: str
) -> None:
    one, two, _ = cluster.nodes
    fixed = {"weave.works/ip": "10.34.5.5", "weave.works/mac": "02:00:00:00:05:05"}
    limits = {"kubernetes.io/ingress-bandwidth": "2M", "kubernetes.io/egress-bandwidth": "1M"}
    db, client = start_pods(
        cluster,
        define_pod(namespace, "db-0", two, annotations=fixed | limits),
        define_pod(namespace, "client", one, annotations={"weave.works/subnet": "10.44.1.0/24"}),
    )
    assert db.addresses[0] == "10.34.5.5" and db.addresses[1].endswith(":a22:505")
    assert "02:00:00:00:05:05" in db.run("ip", "link")
    assert ip_address(client.addresses[0]) in ip_network("10.44.1.0/24")
    # The bucket adds one second of traffic.
    assert 0 < measure_rate(client, db) < 4e6 and 0 < measure_rate(db, client) < 2e6

    def list_names() -> list[str]:
        nodes = json.loads(run_weave(cluster, one, "status", "mesh", "--json"))["Nodes"]
        return [name for node in nodes for name in node["PodNames"].values()]

    wait_until(
        "the mesh view has the pods",
        lambda: {f"{namespace}/db-0", f"{namespace}/client"} <= set(list_names()),
        TIMEOUT_S,
    )
    assert run_weave(cluster, one, "ping", f"{namespace}/db-0").startswith(
        f"{namespace}/db-0 is 10.34.5.5 on {two.name}\n"
    )
    cluster.kubectl("delete", "pod", "db-0", "--namespace", namespace)
    (moved,) = start_pods(cluster, define_pod(namespace, "db-0", one, annotations=fixed))
    assert moved.addresses == db.addresses
    wait_until("the moved pod answers", lambda: all(map(client.fetch, moved.addresses)), TIMEOUT_S)


@pytest.mark.parametrize("namespace", ["vpn"], indirect=True)
def test_exemption_holds_where_permitted_and_wrong_annotations_become_events(cluster: Cluster, namespace: str) -> None:
    one, two, _ = cluster.nodes
    refused = {
        "exempt": ({"weave.works/allowed-sources": "10.46.0.10"}, 'is not permitted in namespace "vpn": remove it'),
        "node": ({"weave.works/ip": one.addresses[0]}, "is outside 10.32.0.0/12"),
    }
    cluster.apply(*(define_pod(namespace, name, one, annotations=row[0]) for name, row in refused.items()))
    limited_and_misspelt = {"kubernetes.io/egress-bandwidth": "10M", "weave.works/ips": "10.34.5.6"}
    gateway, limited = start_pods(
        cluster,
        define_pod(namespace, "gateway", one, annotations={"weave.works/allowed-sources": FLOATING}),
        define_pod(namespace, "limited", two, annotations=limited_and_misspelt),
    )
    for pod, address, peer, passes in ((gateway, FLOATING, limited, True), (limited, "10.46.0.10", gateway, False)):
        pod.run("ip", "address", "add", f"{address}/12", "dev", "eth0")
        output = pod.run("ping", "-c1", "-W", "20" if passes else "1", "-I", address, peer.addresses[0], check=False)
        assert (" 1 received" in output) == passes
    assert "of pod vpn/limited dropped" in run_weave(cluster, two, "npc", "drops")
    expected = {name: row[1] for name, row in refused.items()} | {"limited": "has no effect: write weave.works/ip,"}

    def has_all_events() -> bool:
        events = cluster.list_objects("events", "--field-selector=type=Warning", namespace=namespace)
        messages = [(event["involvedObject"]["name"], event["message"].replace("\\", "")) for event in events]
        return all(any(pod == name and part in text for pod, text in messages) for name, part in expected.items())

    wait_until("each pod with a wrong annotation has its Event", has_all_events, TIMEOUT_S)
