"""The plugin in an installation by manifest: names, a bundle, and `uninstall`, which restores nodes whose pods run."""

import json
import tarfile
from collections.abc import Callable
from pathlib import Path
from typing import Any

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.node import Node
from lab.kubernetes.pods import HTTP_PORT, create_namespace, define_pod, start_pods
from lab.kubernetes.product import DAEMONSET, install_manifest
from lab.router import wait_until

PASSWORD, LITERAL_PASSWORD = "hunter2-in-the-secret", "hunter2-in-a-variable"
PLACEHOLDER = "/etc/cni/net.d/zz-weave-removed.conflist"
# Not compared: kube-proxy's rules for other Services, and the empty chains that portmap shares between all networks.
DESCRIBE_NODE = """
ls /sys/class/net; ip route; ip rule; ip xfrm state; ip xfrm policy; tc qdisc
nft list tables | grep inet
(iptables-save; ip6tables-save) | grep -i 'weave\\|CNI-DN'
find /etc/cni /opt/cni /var/lib/weave /run/weave /var/lib/cni/results/weave*
"""


def describe_node(cluster: Cluster, node: Node) -> set[str]:
    document = cluster.get_object("node", node.name)
    conditions = (entry["type"] for entry in document["status"]["conditions"])
    annotations = (name for name in document["metadata"].get("annotations", {}) if "weave" in name)
    return {*node.run("sh", "-c", DESCRIBE_NODE, check=False).splitlines(), *conditions, *annotations}


def await_removal_of_dns_service(cluster: Cluster) -> None:
    """Wait for kube-proxy, which removes the rules of a deleted Service at its next synchronization."""

    def is_removed() -> bool:
        return not any(f"{SYSTEM}/weave-dns" in node.run("iptables-save") for node in cluster.nodes)

    wait_until("kube-proxy has no rules for the Service weave-dns", is_removed, TIMEOUT_S)


def assert_bundle_is_complete_and_has_no_password(cluster: Cluster, path: Path) -> None:
    cluster.kubectl("weave", "report", "--bundle", f"--timeout={TIMEOUT_S:.0f}s", "-o", str(path))
    with tarfile.open(path) as archive:
        files = {member.name.partition("/")[2]: archive.extractfile(member) for member in archive}
        members = {name: file.read().decode() for name, file in files.items() if file}
    assert "<redacted>" in members["cluster/installation.json"]
    for node in cluster.nodes:
        assert json.loads(members[f"nodes/{node.name}/router/report.json"])["Router"]["Encryption"]
        assert "table inet weave_npc" in members[f"nodes/{node.name}/router/host/nftables.txt"]
        assert "Command line options" in members[f"nodes/{node.name}/containers.log"]
    assert [name for name, text in members.items() if PASSWORD in text or LITERAL_PASSWORD in text] == []


def assert_manifest_undoes_a_failed_removal(cluster: Cluster) -> None:
    def list_commands(daemonset: dict[str, Any]) -> list[object]:
        pod = daemonset["spec"]["template"]["spec"]
        containers = (*pod["initContainers"], *pod["containers"])
        return [[one.get(field) for field in ("name", "image", "command", "args")] for one in containers]

    installed = cluster.get_object("daemonset", "weave-net")
    assert (
        cluster.run("kubectl", "weave", "uninstall", "--yes", "--image=localhost/absent:1", "--timeout=1s").returncode
        == 1
    )
    manifest = installed["metadata"]["annotations"]["kubectl.kubernetes.io/last-applied-configuration"]
    applied = json.loads(cluster.kubectl("apply", "-f", "-", "--dry-run=server", "--output=json", stdin=manifest))
    assert list_commands(applied) == list_commands(installed)


def test_nodes_are_restored_and_their_pods_can_be_deleted(
    start_cluster: Callable[..., Cluster], tmp_path: Path
) -> None:
    cluster = start_cluster(nodes=2)
    before = [describe_node(cluster, node) for node in cluster.nodes]
    cluster.kubectl(
        "create", "secret", "generic", "weave-passwd", "-n", SYSTEM, f"--from-literal=weave-passwd={PASSWORD}"
    )
    corefile = cluster.get_object("configmap", "coredns")["data"]
    # With names on from the start, `dns enable` needs no rolling update.
    install_manifest(cluster, "WEAVE_KUBE_DNS_NAMES=1", f"OLD_PASSWORD={LITERAL_PASSWORD}")
    cluster.kubectl("weave", "dns", "enable")
    create_namespace(cluster, "shop")
    ports, limit = [{"containerPort": HTTP_PORT, "hostPort": 8000}], {"kubernetes.io/egress-bandwidth": "10M"}
    client, server = start_pods(
        cluster, *(define_pod("shop", node.name, node, annotations=limit, ports=ports) for node in cluster.nodes)
    )
    installed = describe_node(cluster, cluster.nodes[0])
    assert {"weave", "table inet weave_npc", "/var/lib/weave", "NetworkUnavailable"} <= installed
    assert "table inet weave_host_ports" in installed
    image = cluster.get_object("daemonset", "weave-net")["spec"]["template"]["spec"]["containers"][0]["image"]
    assert_bundle_is_complete_and_has_no_password(cluster, tmp_path / "bundle.tar.gz")
    wait_until("the name resolves", lambda: bool(client.fetch(f"{server.name}.shop.weave.local")), TIMEOUT_S, 0.5)
    cluster.kubectl("patch", "-n", SYSTEM, DAEMONSET, "-p", '{"spec": {"updateStrategy": {"type": "OnDelete"}}}')
    cluster.kubectl("weave", "dns", "disable")
    assert cluster.get_object("configmap", "coredns")["data"] == corefile
    assert not cluster.list_objects("services", "--selector=name=weave-net")
    cluster.kubectl("weave", "dns", "enable")

    assert_manifest_undoes_a_failed_removal(cluster)
    cluster.kubectl("weave", "uninstall", "--yes", f"--image={image}")
    assert cluster.get_object("configmap", "coredns")["data"] == corefile
    await_removal_of_dns_service(cluster)
    assert [describe_node(cluster, node) for node in cluster.nodes] == [lines | {PLACEHOLDER} for lines in before]

    cluster.apply(define_pod("shop", "late", cluster.nodes[1]))

    def is_refused() -> bool:
        return any(
            "weave was removed" in event["message"] for event in cluster.list_objects("events", namespace="shop")
        )

    wait_until("a new pod is told why it does not start", is_refused, TIMEOUT_S, 0.5)
    cluster.kubectl("scale", "deployment/coredns", "-n", SYSTEM, "--replicas=0")
    cluster.kubectl("delete", "pods", "--all", "--all-namespaces")
    wait_until("CoreDNS has no pod", lambda: not cluster.list_objects("pods"), TIMEOUT_S, 0.5)
    cluster.kubectl("weave", "uninstall", "--yes", f"--image={image}")
    assert [describe_node(cluster, node) for node in cluster.nodes] == before
