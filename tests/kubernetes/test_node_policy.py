"""A policy that denies everything to all nodes closes their ports, and locks nobody out."""

import os
import signal
import subprocess
from collections.abc import Callable, Sequence
from functools import partial

import pytest

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster, is_ready
from lab.kubernetes.pods import HTTP_PORT, Pod, await_pod, create_namespace, define_pod, format_url, start_pods
from lab.kubernetes.product import await_network, find_router_pod, install_chart, run_weave
from lab.kubernetes.settings import API_SERVICE_ADDRESS
from lab.router import wait_until
from tests.kubernetes.test_recovery import await_answers, reboot_node
from weave_py.policy.model.hosts import HOSTS

_NAMESPACE = "shop"
_NODE_PORT, _HOST_PORT, _SSH, _KUBELET = 30080, 8081, 22, 10250
_SECOND_ADDRESSES = "192.168.99.200", "fd99::200"
_TIMED_OUT = 28
# The words that run a command at a client, an address, and a port.
Attempt = tuple[Sequence[str], str, int]


def list_answered(attempts: Sequence[Attempt]) -> list[Attempt]:
    """Return the attempts that are accepted or refused instead of dropped."""
    curl = "curl", "--silent", "--globoff", "--connect-timeout", "3", "--max-time", "30"
    commands = ([*enter, *curl, format_url(address, port)] for enter, address, port in attempts)
    running = [subprocess.Popen(command, stdout=subprocess.DEVNULL) for command in commands]
    return [attempt for attempt, process in zip(attempts, running, strict=True) if process.wait() != _TIMED_OUT]


def await_answered(what: str, attempts: Sequence[Attempt], expected: Sequence[Attempt]) -> None:
    wait_until(what, lambda: list_answered(attempts) == list(expected), TIMEOUT_S)


def guard_nodes(cluster: Cluster, *rules: object) -> None:
    kind = {"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy"}
    cluster.apply(
        kind | {"metadata": {"namespace": HOSTS, "name": "all"}, "spec": {"podSelector": {}, "ingress": rules}}
    )


def start_workloads(cluster: Cluster) -> list[Pod]:
    """Start a client on each node, and on the last one a server with a host port and a node port."""
    first, last = cluster.nodes
    ports = [{"containerPort": HTTP_PORT, "hostPort": _HOST_PORT}]
    agent = define_pod(_NAMESPACE, "agent", last, labels={"app": "agent"})
    agent["spec"]["hostNetwork"] = True
    for name, node_port in (("server", _NODE_PORT), ("agent", _NODE_PORT + 1)):
        spec = {"type": "NodePort", "ipFamilyPolicy": "RequireDualStack", "selector": {"app": name}}
        spec |= {"ports": [{"port": HTTP_PORT, "nodePort": node_port}]}  # type: ignore[dict-item]
        metadata = {"namespace": _NAMESPACE, "name": name}
        cluster.apply({"apiVersion": "v1", "kind": "Service", "metadata": metadata, "spec": spec})
    return start_pods(
        cluster,
        define_pod(_NAMESPACE, "far", first, labels={"app": "far"}),
        define_pod(_NAMESPACE, "near", last, labels={"app": "near"}),
        define_pod(_NAMESPACE, "server", last, labels={"app": "server"}, ports=ports),
        agent,
    )


def check_cluster_works(cluster: Cluster, client: Pod) -> None:
    await_network(cluster)
    assert all(map(is_ready, cluster.list_objects("nodes")))
    await_answers(client, await_pod(cluster, _NAMESPACE, "server"))
    wait_until("a Service answers by name", lambda: client.fetch("server").startswith("server"), TIMEOUT_S)
    needed: list[Attempt] = [(cluster.enter, address, _SSH) for node in cluster.nodes for address in node.addresses]
    needed.append((client.enter, API_SERVICE_ADDRESS, 443))
    await_answered("SSH and the API server answer", needed, needed)
    for node in cluster.nodes:
        logs = "logs", "-n", SYSTEM, find_router_pod(cluster, node)["metadata"]["name"], "-c", "weave"
        # After a reboot, the API server first tries its old connection.
        wait_until("the kubelet gives the log", partial(cluster.kubectl, *logs, check=False), TIMEOUT_S)


@pytest.mark.parametrize("proxy_mode", ["nftables", "iptables"])
def test_deny_all_closes_nodes_and_locks_nobody_out(start_cluster: Callable[..., Cluster], proxy_mode: str) -> None:
    cluster = start_cluster(nodes=2, dual_stack=True, proxy_mode=proxy_mode)
    install_chart(cluster, "ipam.range6=auto", "networkPolicy.hosts=true")
    for name in (_NAMESPACE, HOSTS):
        create_namespace(cluster, name)
    far, near, *_ = start_workloads(cluster)
    first, last = cluster.nodes
    for address, length in zip(_SECOND_ADDRESSES, (24, 64), strict=True):
        last.run("ip", "address", "add", f"{address}/{length}", "dev", "eth0", "nodad", "preferred_lft", "0")
    wait_until(
        "the node publishes them",
        lambda: all(one in str(cluster.get_object("node", last.name)["metadata"]) for one in _SECOND_ADDRESSES),
        TIMEOUT_S,
    )
    npc = partial(run_weave, cluster, last, "npc", check=False)
    clients = {"192.168.99.1": cluster.enter, "node:node1": first.enter, "shop/far": far.enter, "shop/near": near.enter}
    ports = _NODE_PORT, _HOST_PORT, HTTP_PORT
    closed: list[Attempt] = [(one, to, port) for one in clients.values() for to in last.addresses for port in ports]
    closed += [(cluster.enter, to, port) for to in _SECOND_ADDRESSES for port in ports]
    closed += [(pod.enter, last.addresses[0], port) for pod in (far, near) for port in (_SSH, _KUBELET)]
    closed += [(far.enter, to, _SSH) for to in _SECOND_ADDRESSES]
    agent = cluster.get_object("service", "agent", _NAMESPACE)["spec"]["clusterIPs"]
    closed += [(pod.enter, address, HTTP_PORT) for pod in (far, near) for address in agent]
    await_answered("all ports are open without a policy", closed, closed)
    learned = npc("learn", HOSTS)

    guard_nodes(cluster)
    await_answered("all ports are closed", closed, [])
    for client, port in zip(clients, (*ports, _KUBELET), strict=True):
        assert npc("explain", client, "node:node2", str(port)).startswith("deny")
    assert npc("explain", "192.168.99.1", _SECOND_ADDRESSES[0], str(HTTP_PORT)).startswith("deny")
    assert "keeps this port open" in npc("explain", "192.168.99.1", "node:node2", str(_KUBELET))
    check_cluster_works(cluster, far)

    guard_nodes(cluster, {"from": [{"namespaceSelector": {}, "podSelector": {"matchLabels": {"app": "far"}}}]})
    listed = [one for one in closed if one[0] == far.enter]
    await_answered("a rule admits a masqueraded pod, and not its node", closed, listed)
    guard_nodes(cluster)
    await_answered("all ports are closed again", closed, [])
    cluster.kubectl("apply", "-f", "-", stdin=learned.replace('audit: "true"', 'audit: "false"'))
    await_answered("the learned policies allow what was observed", closed, closed)
    cluster.kubectl("delete", "networkpolicies", "-n", HOSTS, "-l", "weave.works/learned")

    if proxy_mode == "nftables":
        reboot_node(cluster, last, _NAMESPACE)
        for container in find_router_pod(cluster, first)["status"]["containerStatuses"]:
            os.kill(first.find_container_pid(container["containerID"]), signal.SIGKILL)
        for service in ("kubelet", "kube-proxy"):
            first.stop_service(service)
            first.start_service(service)
        closed = [one for one in closed if one[0] != near.enter and one[1] not in _SECOND_ADDRESSES]
    check_cluster_works(cluster, far)
    await_answered("the ports are still closed", closed, [])
    cluster.kubectl("delete", "networkpolicy", "-n", HOSTS, "all")
    await_answered("all ports are open again", closed, closed)
