"""The Secret turns encryption on and rotates the password in a running cluster, and the nodes report it as Events."""

from collections.abc import Callable
from contextlib import AbstractContextManager

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.pods import Pod, define_pod, start_pods
from lab.kubernetes.product import install_chart, run_weave
from lab.router import wait_until
from tests.pings import list_lost_pings


def watch_pings(source: Pod, target: Pod) -> AbstractContextManager[list[int]]:
    return list_lost_pings(("nsenter", f"--target={source.pid}", "--net"), target.addresses[0])


def await_events(cluster: Cluster, reason: str) -> None:
    def list_nodes() -> set[str]:
        events = cluster.list_objects("events", f"--field-selector=reason={reason}", namespace="default")
        return {event["involvedObject"]["name"] for event in events}

    names = {node.name for node in cluster.nodes}
    wait_until(f"all nodes have the Event {reason}", lambda: list_nodes() == names, TIMEOUT_S, interval=1)


def list_routers(cluster: Cluster) -> list[str]:
    pods = cluster.list_objects("pods", "--selector=name=weave-net")
    return [container["containerID"] for pod in pods for container in pod["status"]["containerStatuses"]]


def write_password(cluster: Cluster, password: str) -> None:
    metadata = {"name": "weave-passwd", "namespace": SYSTEM}
    secret = {"apiVersion": "v1", "kind": "Secret", "metadata": metadata, "stringData": {"weave-passwd": password}}
    cluster.apply(secret)


def test_secret_turns_encryption_on_and_rotates_it_without_a_restart(start_cluster: Callable[..., Cluster]) -> None:
    cluster = start_cluster(nodes=2)
    install_chart(cluster, "ipam.range=cluster", "encryption.enabled=false")
    first, second = start_pods(cluster, *(define_pod("default", node.name, node) for node in cluster.nodes))
    routers = list_routers(cluster)

    assert " unencrypted " in run_weave(cluster, first.node, "status", "connections")
    write_password(cluster, "first password")
    await_events(cluster, "EncryptionEnabled")
    assert " encrypted " in run_weave(cluster, first.node, "status", "connections")
    # The container's rights suffice for the programs. Whether it has a cgroup v2 depends on the machine.
    problem = run_weave(cluster, first.node, "report", "-f", "{{.RawSocketGuard.Problem}}").strip()
    assert problem in ("", "the router has no cgroup (v2) of its own")

    with watch_pings(first, second) as lost:
        write_password(cluster, "another password")
        await_events(cluster, "PasswordRotated")
    assert lost == []
    assert run_weave(cluster, second.node, "password", "show").strip() == "another password"
    assert list_routers(cluster) == routers
    assert "PasswordRotated" in cluster.kubectl("describe", "node", first.node.name)
