"""The shared cluster recovers from the loss of a node or of the API server."""

import json
import os
import signal
from typing import Any

from lab.kubernetes.cluster import TIMEOUT_S, Cluster
from lab.kubernetes.node import Node
from lab.kubernetes.pods import Pod, await_pod, define_pod, start_pods
from lab.kubernetes.product import await_network, find_router_pod
from lab.net import LabError
from lab.router import wait_until
from tests.kubernetes.traffic import expect_undisturbed_traffic, start_isolated_pod


def fetch_report(node: Node) -> Any:
    """Return the report of a node's router, or None if it does not answer."""
    text = node.run("curl", "-s", "-m", "10", "-H", "Accept: application/json", "127.0.0.1:6784/report", check=False)
    return json.loads(text) if text else None


def list_range_owners(node: Node) -> set[str]:
    """Return the peers that own a part of the IPv4 range, as a node's router sees it."""
    return {entry["Peer"] for entry in fetch_report(node)["IPAM"]["Entries"]}


def await_answers(client: Pod, server: Pod) -> None:
    """Wait until a pod reaches another one in every family."""

    def is_answered() -> bool:
        return all(client.fetch(address).startswith(server.name) for address in server.addresses)

    wait_until(f"{client.name} reaches {server.name}", is_answered, TIMEOUT_S)


def reboot_node(cluster: Cluster, node: Node, namespace: str) -> None:
    """Cut a node's power, and wait until its pods of a namespace run again."""
    node.power_off()
    node.power_on()

    def have_restarted() -> bool:
        pods = cluster.list_objects("pods", f"--field-selector=spec.nodeName={node.name}", namespace=namespace)
        statuses = [status for pod in pods for status in pod["status"]["containerStatuses"]]
        return all(status["restartCount"] and status["ready"] for status in statuses)

    wait_until("the node's pods run again", have_restarted, TIMEOUT_S, interval=1)


def test_rebooted_node_keeps_its_identity_and_policy(cluster: Cluster, namespace: str) -> None:
    first, _, last = cluster.nodes
    client, server = start_pods(cluster, define_pod(namespace, "client", first), define_pod(namespace, "server", last))
    isolated = start_isolated_pod(cluster, client)
    peer = fetch_report(last)["Router"]["Name"]
    reboot_node(cluster, last, namespace)
    await_answers(client, await_pod(cluster, namespace, server.name))
    assert not client.fetch(await_pod(cluster, namespace, isolated.name).addresses[0])
    assert fetch_report(last)["Router"]["Name"] == peer
    await_network(cluster)


def test_replaced_node_joins_and_its_predecessors_range_is_reclaimed(cluster: Cluster, namespace: str) -> None:
    first, _, last = cluster.nodes
    predecessor = fetch_report(last)["Router"]["Name"]
    assert predecessor in list_range_owners(first)
    router = find_router_pod(cluster, last)["metadata"]["name"]
    last.power_off()
    cluster.kubectl("delete", "node", last.name)
    # Kubernetes' garbage collector would take a minute.
    cluster.kubectl("delete", "pod", router, "--namespace=kube-system", "--force", "--ignore-not-found")
    last.replace_disk()
    last.power_on()
    await_network(cluster)
    assert fetch_report(last)["Router"]["Name"] != predecessor
    await_answers(*start_pods(cluster, define_pod(namespace, "client", first), define_pod(namespace, "server", last)))
    wait_until("the range is reclaimed", lambda: predecessor not in list_range_owners(first), TIMEOUT_S, interval=1)


def test_traffic_and_policy_survive_a_restart_without_the_api_server(cluster: Cluster, namespace: str) -> None:
    first, _, last = cluster.nodes
    client, server = start_pods(cluster, define_pod(namespace, "client", first), define_pod(namespace, "server", last))
    isolated = start_isolated_pod(cluster, client)
    statuses = find_router_pod(cluster, last)["status"]["containerStatuses"]
    containers = [status["containerID"] for status in statuses]

    def is_connected_again() -> bool:
        router = (fetch_report(last) or {}).get("Router")
        return bool(router) and [link["State"] for link in router["Connections"]].count("established") == 2

    def has_ended(container: str) -> bool:
        try:
            os.kill(last.find_container_pid(container), signal.SIGKILL)
        except LabError, ProcessLookupError:
            return True
        return False

    with expect_undisturbed_traffic(client, [server], isolated):
        cluster.stop_api_server()
        wait_until("the router and weave-npc have ended", lambda: all(map(has_ended, containers)), TIMEOUT_S)
        wait_until("the new router has its links", is_connected_again, TIMEOUT_S, interval=1)
        cluster.start_api_server()
    cluster.kubectl("delete", "networkpolicy", "isolated", "--namespace", namespace)
    await_answers(client, isolated)
    await_network(cluster)
