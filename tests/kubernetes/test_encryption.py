"""The Secret turns encryption on and rotates the password in a running cluster, and the nodes report it as Events."""

import contextlib
import re
import subprocess
import tempfile
from collections.abc import Callable, Iterator
from pathlib import Path

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster
from lab.kubernetes.pods import Pod, define_pod, start_pods
from lab.kubernetes.product import install_chart, run_weave
from lab.router import wait_until


@contextlib.contextmanager
def list_lost_pings(source: Pod, target: Pod) -> Iterator[list[int]]:
    """Ping 50 times a second during the block. Afterwards the list has the sequence numbers without a reply."""
    lost: list[int] = []
    with tempfile.NamedTemporaryFile() as output:

        def list_replies() -> list[int]:
            return [int(number) for number in re.findall(r"icmp_seq=(\d+) ttl", Path(output.name).read_text())]

        command = ("nsenter", f"--target={source.pid}", "--net", "ping", "-n", "-i", "0.02", target.addresses[0])
        with subprocess.Popen(command, stdout=output) as ping:
            try:
                wait_until("the first reply", lambda: bool(list_replies()), TIMEOUT_S)
                yield lost
                count = len(list_replies())
                wait_until("further replies", lambda: len(list_replies()) > count + 50, TIMEOUT_S)
            finally:
                ping.terminate()
        replies = list_replies()
        lost += sorted(set(range(replies[0], replies[-1])).difference(replies))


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
    install_chart(cluster, "ipam.range=cluster")
    first, second = start_pods(cluster, *(define_pod("default", node.name, node) for node in cluster.nodes))
    routers = list_routers(cluster)

    install_chart(cluster, "ipam.range=cluster", "encryption.enabled=true")
    await_events(cluster, "EncryptionEnabled")
    assert " encrypted " in run_weave(cluster, first.node, "status", "connections")
    # The container's rights suffice for the programs. Whether it has a cgroup v2 depends on the machine.
    problem = run_weave(cluster, first.node, "report", "-f", "{{.RawSocketGuard.Problem}}").strip()
    assert problem in ("", "the router has no cgroup (v2) of its own")

    with list_lost_pings(first, second) as lost:
        write_password(cluster, "another password")
        await_events(cluster, "PasswordRotated")
    assert lost == []
    assert run_weave(cluster, second.node, "password", "show").strip() == "another password"
    assert list_routers(cluster) == routers
    assert "PasswordRotated" in cluster.kubectl("describe", "node", first.node.name)
