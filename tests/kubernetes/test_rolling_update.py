"""With the chart's defaults, an update of the routers fails no request, evicts no pod, and stops if it is broken."""

import contextlib
import itertools
import threading
import time
from collections.abc import Callable, Iterator
from concurrent.futures import ThreadPoolExecutor
from dataclasses import dataclass

import pytest

from lab.kubernetes.cluster import SYSTEM, TIMEOUT_S, Cluster, is_ready
from lab.kubernetes.connectivity import start_web_pods
from lab.kubernetes.pods import ECHO_PORT, Pod, define_pod, start_pods
from lab.kubernetes.product import DAEMONSET, await_network, install_chart, run_weave
from lab.kubernetes.settings import DNS_ADDRESS
from lab.net import load_factor
from lab.request_load import Endpoint, RequestLoad
from lab.router import wait_until
from tests.kubernetes.updates import BROKEN, count_restarts, fill_node, limit_pods, list_router_pods, list_workloads

pytestmark = pytest.mark.timeout(1200)

# Prints the seconds from a pod's first attempt until it reaches an address.
_AWAIT_ADMISSION = f"""
import socket, sys, time
started = time.monotonic()
while True:
    with socket.socket() as sock:
        sock.settimeout(0.1)
        if not sock.connect_ex((sys.argv[1], {ECHO_PORT})):
            break
    time.sleep(0.02)
print(time.monotonic() - started)
"""


@dataclass(frozen=True, slots=True)
class Site:
    """Two nodes, of which the second is full. Each has a web pod, and a server that a policy opens only to clients."""

    cluster: Cluster
    pods: list[Pod]
    servers: list[Pod]

    def send_requests(self) -> RequestLoad:
        enter = {pod: ("nsenter", f"--target={pod.pid}", "--net") for pod in self.pods}
        return RequestLoad([Endpoint(enter[pod], f"{pod.name}.default.weave.local", DNS_ADDRESS) for pod in self.pods])

    def measure_admission(self, number: int) -> float:
        """Start a client on one node, and return the seconds for which the other node's server refuses it."""
        name, node, server = f"client-{number}", self.cluster.nodes[number % 2], self.servers[1 - number % 2]
        command = ["python3", "-I", "-S", "-c", _AWAIT_ADMISSION, server.addresses[0]]
        pod = define_pod("default", name, node, labels={"role": "client"}, command=command, resources={})
        pod["spec"]["restartPolicy"] = "Never"
        self.cluster.apply(pod)
        self.cluster.kubectl("wait", f"pod/{name}", "--for=jsonpath={.status.phase}=Succeeded", "--timeout=120s")
        return float(self.cluster.kubectl("logs", name))

    @contextlib.contextmanager
    def start_clients(self) -> Iterator[list[float]]:
        """Start one client after another. After the block, the list has their results."""
        delays, stopped = list[float](), threading.Event()
        numbers = itertools.takewhile(lambda _: not stopped.is_set(), itertools.count())
        with ThreadPoolExecutor() as pool:
            clients = pool.submit(delays.extend, map(self.measure_admission, numbers))
            try:
                yield delays
            finally:
                stopped.set()
            clients.result()


@pytest.fixture(scope="module")
def site(start_cluster: Callable[..., Cluster]) -> Site:
    cluster = start_cluster(nodes=2, dual_stack=False)
    install_chart(cluster, "dns.enabled=true")
    assert run_weave(cluster, cluster.nodes[0], "report", "-f", "{{.Router.Encryption}}").strip() == "true"
    clients = [{"from": [{"podSelector": {"matchLabels": {"role": "client"}}}]}]
    policy = {"podSelector": {"matchLabels": {"role": "server"}}, "ingress": clients}
    metadata = {"namespace": "default", "name": "servers"}
    cluster.apply({"apiVersion": "networking.k8s.io/v1", "kind": "NetworkPolicy", "metadata": metadata, "spec": policy})
    servers = (define_pod("default", f"server-{node.name}", node, labels={"role": "server"}) for node in cluster.nodes)
    site = Site(cluster, start_web_pods(cluster, "default"), start_pods(cluster, *servers))
    fill_node(cluster, cluster.nodes[1])
    cluster.await_rollout(DAEMONSET)
    return site


def test_update_fails_no_request_and_evicts_no_pod(site: Site) -> None:
    cluster = site.cluster
    routers, workloads = list_router_pods(cluster).keys(), list_workloads(cluster)
    with site.send_requests() as load, site.start_clients() as admissions:
        cluster.kubectl("rollout", "restart", "-n", SYSTEM, DAEMONSET)
        await_network(cluster)
    print(f"{load.sent} requests, longest delay {load.longest_delay:.2f} s, admissions {admissions}")
    assert routers.isdisjoint(list_router_pods(cluster)) and count_restarts(cluster) == 0
    assert workloads <= list_workloads(cluster)
    assert not site.pods[0].fetch(site.servers[1].addresses[0]), "the policy is in force"
    assert load.failures == {}
    # A client's frames wait for a router like all others.
    assert len(admissions) > 2 and max(admissions) < load_factor() + load.longest_delay


def test_update_whose_router_exits_stops_at_one_node_which_keeps_its_network(site: Site) -> None:
    cluster = site.cluster
    cluster.await_rollout(DAEMONSET)
    routers = list_router_pods(cluster).keys()
    with site.send_requests() as load:
        cluster.kubectl("set", "env", "-n", SYSTEM, DAEMONSET, "-c", "weave", BROKEN)
        wait_until("the new router has failed three times", lambda: count_restarts(cluster) >= 2, TIMEOUT_S, interval=1)
        # Longer than minReadySeconds, after which a ready pod would let the update go on.
        time.sleep(10)
    print(f"{load.sent} requests, longest delay {load.longest_delay:.2f} s, failures {load.failures}")
    pods = list_router_pods(cluster)
    assert len(pods) == 3 and {name for name, pod in pods.items() if is_ready(pod)} == routers
    # The queries that a router has read end with it, but frames wait for the old one.
    assert all("look-up" in failure for failure in load.failures) and load.longest_delay < 3 * load_factor()
    assert load.failures.total() < load.sent / 20
    cluster.kubectl("rollout", "undo", "-n", SYSTEM, DAEMONSET)
    await_network(cluster)
    assert list_router_pods(cluster).keys() == routers


def test_update_whose_router_stays_unready_stops_at_one_node_which_keeps_its_old_pod(site: Site) -> None:
    cluster = site.cluster
    cluster.await_rollout(DAEMONSET)
    routers = list_router_pods(cluster).keys()
    # This router runs, but reaches no peer.
    cluster.kubectl("set", "env", "-n", SYSTEM, DAEMONSET, "-c", "weave", "EXTRA_ARGS=--host=127.0.0.1")
    # Two attempts take longer than three readiness probes of the old pod.
    wait_until("the new router has given up twice", lambda: count_restarts(cluster) >= 2, TIMEOUT_S, interval=1)
    pods = list_router_pods(cluster)
    assert len(pods) == 3 and {name for name, pod in pods.items() if is_ready(pod)} == routers
    cluster.kubectl("rollout", "undo", "-n", SYSTEM, DAEMONSET)
    await_network(cluster)
    assert list_router_pods(cluster).keys() == routers
    wait_until("the pods reach each other", lambda: site.pods[0].fetch(site.pods[1].addresses[0]), TIMEOUT_S)


def test_update_passes_a_node_at_its_limit_of_pods_and_evicts_none(site: Site) -> None:
    cluster, full = site.cluster, site.cluster.nodes[1]
    limit_pods(cluster, full)
    wait_until("the label", lambda: cluster.list_objects("nodes", "--selector=weave.works/full"), TIMEOUT_S, interval=1)
    await_network(cluster)
    routers, workloads = list_router_pods(cluster).keys(), list_workloads(cluster)
    cluster.kubectl("rollout", "restart", "-n", SYSTEM, DAEMONSET)
    await_network(cluster)
    assert routers.isdisjoint(list_router_pods(cluster)) and count_restarts(cluster) == 0
    assert list_workloads(cluster) == workloads
    assert not cluster.list_objects("events", "--all-namespaces", "--field-selector=reason=Preempted")
    wait_until("the pods reach each other", lambda: site.pods[0].fetch(site.pods[1].addresses[0]), TIMEOUT_S)
