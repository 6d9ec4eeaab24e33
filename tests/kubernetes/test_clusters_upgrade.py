"""Two clusters that the latest release has joined are upgraded, rolled back and upgraded again under traffic.

West is installed by Helm, and east from the manifest. Both are then managed as docs/clusters/operating.md says.
"""

import contextlib
import json
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial

import pytest

from lab.kubernetes import gateways
from lab.kubernetes.artifacts import IMAGE, PREVIOUS_COMMIT, PREVIOUS_IMAGE
from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.cluster_set import ClusterSet
from lab.kubernetes.pods import ECHO_PORT, Pod, define_pod, start_pods
from lab.kubernetes.product import CHART, await_network, list_adoption_options
from lab.releases import find_missing_source
from lab.router import wait_until
from tests.kubernetes.test_upgrade import apply_current_manifest, apply_previous_manifest

_NAME = "web.default.svc.clusterset.local"


@pytest.mark.timeout(1800)
@pytest.mark.parametrize("cluster_set", [False], ids=["IPv4"], indirect=True)
def test_joined_clusters_are_upgraded_and_taken_over_by_helm(cluster_set: ClusterSet) -> None:
    if missing := find_missing_source(PREVIOUS_COMMIT):
        pytest.skip(missing)
    west, east = cluster_set["west"], cluster_set["east"]
    server, client = _join_with_previous_release(west, east)
    await_answer = partial(wait_until, "the name answers", lambda: bool(client.fetch(_NAME)), TIMEOUT_S)
    await_answer()
    aliases = [gateways.read_status(cluster)["local"]["aliases"] for cluster in (west, east)]
    with _keep_connection(client, gateways.translate_address(west, server.addresses[0])):
        _upgrade_clusters(west, east)
        _roll_back_clusters(west, east)
        await_answer()
        _upgrade_clusters(west, east)
        _upgrade_release(west, "clusters.name=west", "clusters.service.type=NodePort")
    assert [gateways.read_status(cluster)["local"]["aliases"] for cluster in (west, east)] == aliases
    await_answer()

    east.kubectl("weave", "cluster", "leave")
    assert east.list_objects("serviceexports", namespace="default")
    corefile = east.get_object("configmap", "coredns")["data"]
    node = east.nodes[0].name
    selector = rf"clusters.nodeSelector.kubernetes\.io/hostname={node}"
    _upgrade_release(east, "clusters.name=east", "clusters.tokenSecret=invitation", selector)
    _await_output(east, "no Secret kube-system/invitation", "cluster", "status")
    token = west.kubectl("weave", "cluster", "invite", "--uses=1")
    east.kubectl("create", "secret", "generic", "invitation", "-n", SYSTEM, "--from-file=token=/dev/stdin", stdin=token)
    _restart_coredns(east)
    await_answer()

    east.kubectl("patch", "configmap/coredns", "-n", SYSTEM, "--patch", json.dumps({"data": corefile}))
    _restart_coredns(east)
    _await_output(east, "no-dns", "cluster", "status")
    _await_output(east, "does not resolve clusterset.local", "doctor")
    _await_output(east, f"both gateways run on the node {node}", "doctor", "--fix")
    await_answer()

    _restore_backup(east)
    await_answer()

    _replace_objects(east)
    await_answer()


def _upgrade_clusters(west: Cluster, east: Cluster) -> None:
    apply_current_manifest(east)
    _await_gateways(east)
    _upgrade_release(west, "image.tag=")


def _roll_back_clusters(west: Cluster, east: Cluster) -> None:
    apply_previous_manifest(east)
    _await_gateways(east, PREVIOUS_IMAGE)
    west.helm("rollback", "weave-net")
    await_network(west)
    _await_gateways(west, PREVIOUS_IMAGE)


def _replace_objects(cluster: Cluster) -> None:
    """The key outlasts `helm upgrade --force`, even while no gateway runs."""
    _stop_gateways(cluster)
    settings = cluster.get_object("secret", "weave-clusters")["data"]["settings"]
    cluster.helm("upgrade", "weave-net", CHART, "--reuse-values", "--force", *list_adoption_options(cluster))
    _await_output(cluster, "west     connected", "cluster", "status")
    assert cluster.get_object("secret", "weave-clusters")["data"]["settings"] == settings


def _stop_gateways(cluster: Cluster) -> None:
    cluster.kubectl("scale", "deployment/weave-gateway", "-n", SYSTEM, "--replicas=0")
    wait_until("the gateways have stopped", lambda: not cluster.list_objects("pods", gateways.SELECTOR), TIMEOUT_S)


def _restore_backup(cluster: Cluster) -> None:
    """Lose the Secret, let the chart's gateways make another identity, and follow docs/clusters/operating.md."""
    backup, aliases = cluster.get_object("secret", "weave-clusters"), gateways.read_status(cluster)["local"]["aliases"]

    def create_secret(data: object) -> None:
        metadata = {key: backup["metadata"][key] for key in ("name", "namespace", "labels")}
        cluster.kubectl("delete", "secret/weave-clusters", "-n", SYSTEM)
        cluster.kubectl("create", "-f", "-", stdin=json.dumps(backup | {"metadata": metadata, "data": data}))

    _stop_gateways(cluster)
    create_secret({})
    cluster.kubectl("scale", "deployment/weave-gateway", "-n", SYSTEM, "--replicas=2")
    _await_output(cluster, "refuses the token", "cluster", "status")
    create_secret(backup["data"])
    _await_output(cluster, "refused as a copy of east", "cluster", "status")
    cluster.kubectl("weave", "cluster", "adopt")
    assert "All earlier tokens have ended" in cluster.kubectl("weave", "cluster", "revoke")
    assert gateways.read_status(cluster)["local"]["aliases"] == aliases


def _join_with_previous_release(west: Cluster, east: Cluster) -> list[Pod]:
    """Return a pod of each cluster. That of west is exported."""
    deploy = f"{west.artifacts.previous}/deploy"
    west.helm("install", "weave-net", f"{deploy}/helm/weave-net", f"--set=image.tag={PREVIOUS_COMMIT}")
    apply_previous_manifest(east)
    await_network(west)
    token = ""
    for cluster, arguments in ((west, ("invite", "--name=west")), (east, ("join", "--name=east", "-"))):
        done = cluster.run(f"{deploy}/kubectl-weave", "cluster", *arguments, stdin=token)
        assert done.returncode == 0, done.stderr
        token = done.stdout
    gateways.export_service(west, "default", "web", "web")
    gateways.export_service(east, "default", "other", "web")
    return [
        start_pods(one, define_pod("default", "web", one.nodes[0], labels={"app": "web"}))[0] for one in (west, east)
    ]


def _upgrade_release(cluster: Cluster, *values: str) -> None:
    options = ["--install", "--reuse-values", "--take-ownership", *list_adoption_options(cluster)]
    cluster.helm("upgrade", "weave-net", CHART, *options, *(f"--set={value}" for value in values))
    await_network(cluster)
    _await_gateways(cluster)


def _await_gateways(cluster: Cluster, image: str = IMAGE) -> None:
    def list_images() -> set[str]:
        return {pod["spec"]["containers"][0]["image"] for pod in cluster.list_objects("pods", gateways.SELECTOR)}

    wait_until(f"the gateways run {image}", lambda: list_images() == {image}, TIMEOUT_S, interval=1)
    cluster.await_rollout("deployment/weave-gateway")
    gateways.await_active_gateway(cluster)


def _restart_coredns(cluster: Cluster) -> None:
    cluster.kubectl("rollout", "restart", "deployment/coredns", "-n", SYSTEM)
    cluster.await_rollout("deployment/coredns")


def _await_output(cluster: Cluster, text: str, *command: str) -> None:
    wait_until(text, lambda: text in cluster.run("kubectl", "weave", *command).stdout, TIMEOUT_S, interval=1)


@contextlib.contextmanager
def _keep_connection(client: Pod, address: str) -> Iterator[None]:
    """Check that a busy TCP connection outlives the block. `pytest -s` prints its longest pause."""
    stopped = threading.Event()

    def measure_echo() -> float:
        started = time.monotonic()
        connection.sendall(b"?")
        assert connection.recv(1) == b"?"
        return time.monotonic() - started

    with client.open_socket(socket.SOCK_STREAM, address) as connection, ThreadPoolExecutor(1) as pool:
        connection.settimeout(TIMEOUT_S)
        connection.connect((address, ECHO_PORT))
        longest = pool.submit(max, (measure_echo() for _ in iter(partial(stopped.wait, 0.05), True)))
        try:
            yield
        finally:
            stopped.set()
        print(f"longest pause: {longest.result():.1f} s")
