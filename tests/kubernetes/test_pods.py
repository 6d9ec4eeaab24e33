"""Pods' annotations and names, as a real kubelet and containerd pass them (docs/kubernetes-pods.md)."""

import json
from collections.abc import Callable
from ipaddress import ip_address, ip_network

import pytest

from lab.kubernetes.cluster import TIMEOUT_S, Cluster
from lab.kubernetes.pods import Pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import install_chart, run_weave
from lab.router import wait_until

FLOATING = "10.46.0.9"


@pytest.fixture(scope="module")
def permitting(start_cluster: Callable[..., Cluster]) -> Cluster:
    """A cluster whose namespace `vpn` may use a floating address."""
    cluster = start_cluster(nodes=2, dual_stack=True)
    install_chart(cluster, f"antiSpoofing.annotationSources.vpn={{{FLOATING}}}", "ipam.range6=fd32::/64")
    for name in ("shop", "vpn"):
        create_namespace(cluster, name)
    return cluster


def measure_rate(sender: Pod, receiver: Pod) -> float:
    """The bits a second that arrive."""
    receiver.run("iperf3", "--server", "--one-off", "--daemon")
    wait_until("iperf3 listens", lambda: ":5201" in receiver.run("ss", "-ltn"), TIMEOUT_S)
    report = json.loads(sender.run("iperf3", "--client", receiver.addresses[0], "--time", "2", "--json"))
    return float(report["end"]["sum_received"]["bits_per_second"])


def test_annotated_pod_is_limited_is_found_by_name_and_moves_with_its_addresses(permitting: Cluster) -> None:
    one, two = permitting.nodes
    fixed = {"weave.works/ip": "fd32::a22:505", "weave.works/mac": "02:00:00:00:05:05"}
    limits = {"kubernetes.io/ingress-bandwidth": "2M", "kubernetes.io/egress-bandwidth": "1M"}
    db, client = start_pods(
        permitting,
        define_pod("shop", "db-0", two, annotations=fixed | limits),
        define_pod("shop", "client", one, annotations={"weave.works/subnet": "10.44.1.0/24"}),
    )
    assert db.addresses == ("10.34.5.5", "fd32::a22:505") and "02:00:00:00:05:05" in db.run("ip", "link")
    assert ip_address(client.addresses[0]) in ip_network("10.44.1.0/24")
    # The bucket adds one second of traffic.
    assert 0 < measure_rate(client, db) < 4e6 and 0 < measure_rate(db, client) < 2e6

    def list_names() -> list[str]:
        nodes = json.loads(run_weave(permitting, one, "status", "mesh", "--json"))["Nodes"]
        return [name for node in nodes for name in node["PodNames"].values()]

    wait_until("the mesh view has the pods", lambda: {"shop/db-0", "shop/client"} <= set(list_names()), TIMEOUT_S)
    assert run_weave(permitting, one, "ping", "shop/db-0").startswith(f"shop/db-0 is 10.34.5.5 on {two.name}\n")
    permitting.kubectl("delete", "pod", "db-0", "--namespace", "shop")
    (moved,) = start_pods(permitting, define_pod("shop", "db-0", one, annotations=fixed))
    assert moved.addresses == db.addresses
    wait_until("the moved pod answers", lambda: all(map(client.fetch, moved.addresses)), TIMEOUT_S)


def test_exemption_holds_where_permitted_and_wrong_annotations_become_events(permitting: Cluster) -> None:
    one, two = permitting.nodes
    wrong = {
        "exempt": ({"weave.works/allowed-sources": FLOATING}, 'is not permitted in namespace "shop": remove it'),
        "misspelt": ({"weave.works/ips": "10.34.5.6"}, "is unknown: write weave.works/ip,"),
        "node": ({"weave.works/ip": one.addresses[0]}, "is outside 10.32.0.0/12"),
    }
    permitting.apply(*(define_pod("shop", name, one, annotations=row[0]) for name, row in wrong.items()))
    gateway, limited = start_pods(
        permitting,
        define_pod("vpn", "gateway", one, annotations={"weave.works/allowed-sources": FLOATING}),
        define_pod("vpn", "limited", two, annotations={"kubernetes.io/egress-bandwidth": "10M"}),
    )
    for pod, address, peer, passes in ((gateway, FLOATING, limited, True), (limited, "10.46.0.10", gateway, False)):
        pod.run("ip", "address", "add", f"{address}/12", "dev", "eth0")
        output = pod.run("ping", "-c1", "-W", "20" if passes else "1", "-I", address, peer.addresses[0], check=False)
        assert (" 1 received" in output) == passes
    assert "of pod vpn/limited dropped" in run_weave(permitting, two, "npc", "drops")

    def has_all_events() -> bool:
        events = permitting.list_objects("events", "--field-selector=reason=FailedCreatePodSandBox", namespace="shop")
        messages = [(event["involvedObject"]["name"], event["message"].replace("\\", "")) for event in events]
        return all(any(pod == name and row[1] in text for pod, text in messages) for name, row in wrong.items())

    wait_until("each refused pod has its Event", has_all_events, TIMEOUT_S)
