"""`kubectl weave uninstall` leaves each node as it was before the installation, although pods still run."""

from collections.abc import Callable

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.node import Node
from lab.kubernetes.pods import HTTP_PORT, create_namespace, define_pod, start_pods
from lab.kubernetes.product import install_manifest
from lab.router import wait_until

PLACEHOLDER = "/etc/cni/net.d/zz-weave-removed.conflist"
# Not compared: kube-proxy's rules, and the empty chains that portmap shares between all networks.
DESCRIBE_NODE = """
ls /sys/class/net; ip route; ip rule; ip xfrm state; ip xfrm policy; tc qdisc
nft list tables | grep inet
(iptables-save; ip6tables-save) | grep -i 'weave\\|CNI-DN'
find /etc/cni /opt/cni /var/lib/weave /run/weave /var/lib/cni/results/weave*
"""


def describe_node(cluster: Cluster, node: Node) -> set[str]:
    conditions = cluster.get_object("node", node.name)["status"]["conditions"]
    return {*node.run("sh", "-c", DESCRIBE_NODE, check=False).splitlines(), *(entry["type"] for entry in conditions)}


def test_nodes_are_restored_and_their_pods_can_be_deleted(start_cluster: Callable[..., Cluster]) -> None:
    cluster = start_cluster(nodes=2)
    before = [describe_node(cluster, node) for node in cluster.nodes]
    cluster.kubectl("create", "secret", "generic", "weave-passwd", "-n", SYSTEM, "--from-literal=weave-passwd=secret")
    install_manifest(cluster)
    create_namespace(cluster, "shop")
    ports, limit = [{"containerPort": HTTP_PORT, "hostPort": 8000}], {"kubernetes.io/egress-bandwidth": "10M"}
    start_pods(
        cluster, *(define_pod("shop", node.name, node, annotations=limit, ports=ports) for node in cluster.nodes)
    )
    installed = describe_node(cluster, cluster.nodes[0])
    assert {"weave", "table inet weave_npc", "/var/lib/weave", "NetworkUnavailable"} <= installed
    assert any("CNI-DN" in line for line in installed)
    image = cluster.get_object("daemonset", "weave-net")["spec"]["template"]["spec"]["containers"][0]["image"]

    cluster.kubectl("weave", "uninstall", "--yes")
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
