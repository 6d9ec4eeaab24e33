"""What tests of rolling updates share: a node without room, a broken router, and the pods before and after."""

from typing import Any

from lab.kubernetes.cluster import Cluster
from lab.kubernetes.node import Node
from lab.kubernetes.pods import define_pod, start_pods

# With this variable a router exits late in its start, when its predecessor has stopped: no node has the address.
BROKEN = "WEAVE_METRICS_ADDR=192.0.2.1:6782"


def fill_node(cluster: Cluster, node: Node) -> None:
    """Start a pod that requests all CPU time that the node has left."""

    def to_millicores(amount: str) -> int:
        return int(amount.removesuffix("m")) if amount.endswith("m") else 1000 * int(amount)

    pods = cluster.list_objects("pods", "--all-namespaces", f"--field-selector=spec.nodeName={node.name}")
    running = (one for pod in pods if pod["status"]["phase"] == "Running" for one in pod["spec"]["containers"])
    used = sum(to_millicores(one["resources"].get("requests", {}).get("cpu", "0")) for one in running)
    left = to_millicores(cluster.get_object("node", node.name)["status"]["allocatable"]["cpu"]) - used
    start_pods(cluster, define_pod("default", "filler", node, resources={"requests": {"cpu": f"{left}m"}}))


def limit_pods(cluster: Cluster, node: Node) -> None:
    """Let a node run no more pods than it has."""
    selector = f"--field-selector=spec.nodeName={node.name},status.phase=Running"
    limit = str(len(cluster.list_objects("pods", "--all-namespaces", selector)))
    node.run("sh", "-c", f"echo 'maxPods: {limit}' >> /etc/kubernetes/kubelet.yaml")
    node.stop_service("kubelet")
    node.start_service("kubelet")
    cluster.kubectl(
        "wait", f"node/{node.name}", f"--for=jsonpath={{.status.allocatable.pods}}={limit}", "--timeout=90s"
    )


def list_workloads(cluster: Cluster) -> set[str]:
    """Return the names of the pods in the default namespace that run, and are not being deleted."""
    pods = cluster.list_objects("pods", "--field-selector=status.phase=Running", namespace="default")
    return {pod["metadata"]["name"] for pod in pods if "deletionTimestamp" not in pod["metadata"]}


def list_router_pods(cluster: Cluster) -> dict[str, Any]:
    return {pod["metadata"]["name"]: pod for pod in cluster.list_objects("pods", "--selector=name=weave-net")}


def count_restarts(cluster: Cluster) -> int:
    statuses = (pod["status"].get("containerStatuses", ()) for pod in list_router_pods(cluster).values())
    return sum(status["restartCount"] for of_pod in statuses for status in of_pod)
