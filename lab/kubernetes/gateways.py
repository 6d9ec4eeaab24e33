"""Observes the gateways of joined clusters (docs/clusters/tutorial.md), and the Services that they import."""

import json
from ipaddress import ip_address, ip_network
from typing import Any

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster, is_ready
from lab.kubernetes.node import Node
from lab.kubernetes.pods import ECHO_PORT, HTTP_PORT, Pod, await_pod
from lab.router import wait_until

SELECTOR = "--selector=name=weave-gateway"
_REPLICAS = 2
_POLL_INTERVAL_S = 0.5


def read_status(cluster: Cluster) -> Any:
    """Return the document that the active gateway has published."""
    return json.loads(cluster.get_object("configmap", "weave-clusters")["data"]["status"])


def translate_address(cluster: Cluster, address: str) -> str:
    """Return the address by which other clusters know an address of this cluster's pod range."""
    own = ip_address(address)
    aliases = map(ip_network, read_status(cluster)["local"]["aliases"])
    alias = next(alias for alias in aliases if alias.version == own.version)
    return str(alias[int(own) & int(alias.hostmask)])


def await_active_gateway(cluster: Cluster) -> Pod:
    """Wait until both replicas are ready and all other clusters are connected, and return the active replica."""
    status: dict[str, Any] = {}

    def has_settled() -> bool:
        status.update(read_status(cluster))
        pods = [pod for pod in cluster.list_objects("pods", SELECTOR) if "deletionTimestamp" not in pod["metadata"]]
        ready = [pod["metadata"]["name"] for pod in pods if is_ready(pod) and _is_running(cluster, pod)]
        connected = all(other["state"] == "connected" for other in status["others"])
        return len(ready) == _REPLICAS and status["gateway"]["pod"] in ready and connected

    wait_until("both gateway replicas are ready", has_settled, TIMEOUT_S, _POLL_INTERVAL_S)
    return await_pod(cluster, SYSTEM, status["gateway"]["pod"])


def _is_running(cluster: Cluster, pod: Any) -> bool:
    """Whether a pod's containers exist: its status is out of date for some seconds after its node has restarted."""
    node = next(node for node in cluster.nodes if node.name == pod["spec"]["nodeName"])
    return bool(node.list_container_pids(pod["status"]["containerStatuses"][0]["containerID"]))


def move_gateway(cluster: Cluster, node: Node) -> None:
    """Make the replica on a node the active one, by deleting the other."""

    def is_moved() -> bool:
        active = await_active_gateway(cluster)
        if active.node is not node:
            cluster.kubectl("delete", "pod", "--namespace", SYSTEM, active.name)
        return active.node is node

    wait_until(f"the active gateway is on {node.name}", is_moved, TIMEOUT_S)


def export_service(cluster: Cluster, namespace: str, name: str, app: str, **spec: Any) -> None:
    """Create and export a Service for the test pods with the label `app`. `spec` has further fields of the Service."""
    metadata = {"namespace": namespace, "name": name}
    ports = [{"name": "http", "port": HTTP_PORT}, {"name": "echo", "port": ECHO_PORT, "protocol": "UDP"}]
    spec = {"selector": {"app": app}, "ports": ports, "ipFamilyPolicy": "PreferDualStack", **spec}
    cluster.apply(
        {"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec},
        {"apiVersion": "multicluster.x-k8s.io/v1beta1", "kind": "ServiceExport", "metadata": metadata},
    )


def select_imported_slices(service: str, source: str) -> str:
    """Return kubectl's option that selects the EndpointSlices of a Service that come from the cluster `source`."""
    prefix = "multicluster.kubernetes.io"
    return f"--selector={prefix}/service-name={service},{prefix}/source-cluster={source}"


def list_imported_endpoints(cluster: Cluster, namespace: str, service: str, source: str) -> set[str]:
    """Return the addresses of the ready endpoints that a cluster has imported from the cluster `source`."""
    slices = cluster.list_objects("endpointslices", select_imported_slices(service, source), namespace=namespace)
    endpoints = [endpoint for each in slices for endpoint in each.get("endpoints") or ()]
    return {endpoint["addresses"][0] for endpoint in endpoints if endpoint["conditions"].get("ready", True)}
