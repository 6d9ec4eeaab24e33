"""Throughout a pod's life, allowed traffic fares as in a cluster with `networkPolicy` off."""

import contextlib
import json
import os
import signal
import socket
from collections.abc import Callable, Iterator
from typing import Any

from lab.kubernetes.cluster import TIMEOUT_S, Cluster, is_ready
from lab.kubernetes.pods import ECHO_PORT, HTTP_PORT, Pod, await_pod, create_namespace, define_pod, start_pods
from lab.kubernetes.product import install_chart, run_weave
from lab.router import wait_until

_NAMESPACE, _WORKER = "shop", "worker-0"
_SESSION_PORT = 5432
_PATIENCE_S = 30
# The worker's arguments are the addresses of Services. It calls each once at its start, holds a session with each, and
# is a server too. After SIGTERM it runs for another second, and for as long as /tmp/hold exists.
_PROGRAM = f"""
trap 'touch /tmp/terminating; sleep 1; while [ -e /tmp/hold ]; do sleep 0.2; done; exit 0' TERM
for service; do
    curl -sm {_PATIENCE_S} "http://$service:{HTTP_PORT}/" >> /tmp/first
    busybox nc "$service" {_SESSION_PORT} -e cat &
done
python3 -I -S /responder.py &
wait
"""
_ALL_PODS: list[Any] = [{"namespaceSelector": {}}]
_POLICIES: dict[str, dict[str, Any]] = {
    "everything": {"ingress": [{}], "egress": [{}]},
    "all-pods": {"ingress": [{"from": _ALL_PODS}], "egress": [{"to": _ALL_PODS}]},
}

# Each records what was tried, and whether it has worked.
Observations = Iterator[tuple[str, bool]]


def test_programs_notice_neither_weave_npc_nor_policies_that_allow_them(start_cluster: Callable[..., Cluster]) -> None:
    cluster = start_cluster(nodes=2)
    install_chart(cluster, "encryption.enabled=false", "networkPolicy.enabled=false")
    create_namespace(cluster, _NAMESPACE)
    with contextlib.ExitStack() as stack:
        application = Application(cluster, stack)
        control = dict(application.observe_lives())
        assert control == dict.fromkeys(control, True)
        install_chart(cluster, "encryption.enabled=false", "networkPolicy.enabled=true")
        assert dict(application.observe_lives()) == control, "without a policy"
        for name, rules in _POLICIES.items():
            _replace_policy(cluster, name, rules)
            assert dict(application.observe_lives()) == control, f"under the policy {name}"


class Application:
    """A StatefulSet with one worker on the first node, and a peer with its Service on each node."""

    def __init__(self, cluster: Cluster, stack: contextlib.ExitStack) -> None:
        self._cluster, self._stack = cluster, stack
        peers = (define_pod(_NAMESPACE, node.name, node, labels={"app": node.name}) for node in cluster.nodes)
        self._peers = start_pods(cluster, *peers)
        self._services = [self._create_service(peer) for peer in self._peers]
        self._listeners = [self._open_socket(peer) for peer in self._peers]
        for listener in self._listeners:
            listener.bind(("", _SESSION_PORT))
            listener.listen()
        command = ["sh", "-c", _PROGRAM, "worker", *self._services]
        probe = {"httpGet": {"port": HTTP_PORT}, "periodSeconds": 1, "timeoutSeconds": _PATIENCE_S}
        pod = define_pod(_NAMESPACE, _WORKER, cluster.nodes[0], command=command, readinessProbe=probe)
        labels = {"app": "worker"}
        template = {"metadata": {"labels": labels}, "spec": pod["spec"] | {"terminationGracePeriodSeconds": 900}}
        cluster.apply(_define("apps/v1", "StatefulSet", "worker", selector={"matchLabels": labels}, template=template))
        self._uid = ""
        self._await_next_worker()

    def observe_lives(self) -> Observations:
        """End a worker in each way, and start its successor."""
        ends = {
            "rollout": self._roll_out,
            "eviction": self._evict,
            "forced deletion": self._delete_at_once,
            "forced deletion and restart": self._delete_and_restart,
        }
        for name, end in ends.items():
            for what, has_worked in self._observe_replacement(end):
                yield f"{name}: {what}", has_worked

    def _observe_replacement(self, end: Callable[[], Observations]) -> Observations:
        yield from end()
        for name, connection in self._connections.items():
            yield f"the connection {name} is closed", _exchange(connection, b"")
        self._await_next_worker()
        answers = self._worker.run("cat", "/tmp/first")
        for peer in self._peers:
            yield f"{peer.name} answers the first request", f"{peer.name} {self._worker.addresses[0]}" in answers

    def _roll_out(self) -> Observations:
        with self._hold_termination("rollout", "restart", "statefulset/worker"):
            yield from self._try_requests()
            yield from self._try_connections()

    def _evict(self) -> Observations:
        eviction = json.dumps({"apiVersion": "policy/v1", "kind": "Eviction", "metadata": {"name": _WORKER}})
        path = f"/api/v1/namespaces/{_NAMESPACE}/pods/{_WORKER}/eviction"
        with self._hold_termination("create", f"--raw={path}", "--filename=-", stdin=eviction):
            yield from self._try_requests()
            yield from self._try_connections()

    def _delete_at_once(self) -> Observations:
        yield from self._try_connections()
        self._force_deletion()

    def _delete_and_restart(self) -> Observations:
        """The kubelet keeps a grace period that has begun, so this sandbox runs beside its successor."""
        with self._hold_termination("delete", "pod", _WORKER, "--wait=false"):
            self._force_deletion()
            wait_until("the successor is ready", lambda: bool(self._find_successor()), TIMEOUT_S, interval=0.5)
            yield from self._try_requests()
            _restart_controllers(self._cluster)
            yield from self._try_connections()

    def _force_deletion(self) -> None:
        self._cluster.kubectl("delete", "pod", _WORKER, "--force", "--wait=false", f"--namespace={_NAMESPACE}")

    @contextlib.contextmanager
    def _hold_termination(self, *command: str, stdin: str = "") -> Iterator[None]:
        """Run kubectl, and keep the worker between SIGTERM and its exit during the block."""
        self._worker.run("touch", "/tmp/hold")
        self._cluster.kubectl(*command, f"--namespace={_NAMESPACE}", stdin=stdin)
        wait_until("the worker has got SIGTERM", lambda: "terminating" in self._worker.run("ls", "/tmp"), TIMEOUT_S)
        yield
        self._worker.run("rm", "/tmp/hold", check=False)

    def _try_requests(self) -> Observations:
        for peer, service in zip(self._peers, self._services, strict=True):
            for client, address in ((self._worker, service), (peer, self._worker.addresses[0])):
                answer = client.run("curl", "-sm", str(_PATIENCE_S), f"http://{address}:{HTTP_PORT}/", check=False)
                yield f"a request {'from' if client is peer else 'to'} {peer.name}", client.addresses[0] in answer

    def _try_connections(self) -> Observations:
        for name, connection in self._connections.items():
            yield f"the connection {name} carries data", _exchange(connection, b"?")

    def _find_successor(self) -> str:
        """Return the UID of a new, ready worker; empty if there is none."""
        pods = self._cluster.list_objects("pods", "--selector=app=worker", namespace=_NAMESPACE)
        return next((uid for pod in pods if is_ready(pod) and (uid := pod["metadata"]["uid"]) != self._uid), "")

    def _await_next_worker(self) -> None:
        wait_until("a new worker is ready", lambda: bool(self._find_successor()), TIMEOUT_S, interval=0.5)
        self._uid, self._worker = self._find_successor(), await_pod(self._cluster, _NAMESPACE, _WORKER)
        self._connections: dict[str, socket.socket] = {}
        for peer, listener in zip(self._peers, self._listeners, strict=True):
            session, client = self._stack.enter_context(listener.accept()[0]), self._open_socket(peer)
            session.settimeout(_PATIENCE_S)
            client.connect((self._worker.addresses[0], ECHO_PORT))
            self._connections |= {f"to {peer.name}": session, f"from {peer.name}": client}

    def _open_socket(self, pod: Pod) -> socket.socket:
        opened = self._stack.enter_context(pod.open_socket(socket.SOCK_STREAM, pod.addresses[0]))
        opened.settimeout(_PATIENCE_S)
        return opened

    def _create_service(self, peer: Pod) -> str:
        ports = [{"name": f"tcp-{port}", "port": port} for port in (HTTP_PORT, _SESSION_PORT)]
        self._cluster.apply(_define("v1", "Service", peer.name, selector={"app": peer.name}, ports=ports))
        address: str = self._cluster.get_object("service", peer.name, _NAMESPACE)["spec"]["clusterIP"]
        wait_until("the Service answers", lambda: bool(self._peers[0].fetch(address)), TIMEOUT_S)
        return address


def _define(version: str, kind: str, name: str, **spec: Any) -> dict[str, Any]:
    return {"apiVersion": version, "kind": kind, "metadata": {"namespace": _NAMESPACE, "name": name}, "spec": spec}


def _exchange(connection: socket.socket, text: bytes) -> bool:
    """Whether a text comes back. The empty one does when the other end closes the connection."""
    try:
        connection.sendall(text)
        return connection.recv(1) == text
    except OSError:
        return False


def _replace_policy(cluster: Cluster, name: str, rules: dict[str, Any]) -> None:
    def is_known() -> bool:
        return all(name in run_weave(cluster, node, "npc", "list", "policies") for node in cluster.nodes)

    cluster.kubectl("delete", "networkpolicies", "--all", f"--namespace={_NAMESPACE}")
    cluster.apply(_define("networking.k8s.io/v1", "NetworkPolicy", name, podSelector={}, **rules))
    wait_until("all nodes know the policy", is_known, TIMEOUT_S, interval=1)


def _restart_controllers(cluster: Cluster) -> None:
    """Kill weave-npc on all nodes, and wait until the kubelets have replaced it."""

    def list_ready_containers() -> dict[str, str]:
        return {
            pod["spec"]["nodeName"]: container["containerID"]
            for pod in cluster.list_objects("pods", "--selector=name=weave-net")
            for container in pod["status"]["containerStatuses"]
            if container["name"] == "weave-npc" and container["ready"]
        }

    def are_replaced() -> bool:
        return len(list_ready_containers().items() - before.items()) == len(cluster.nodes)

    before = list_ready_containers()
    for node in cluster.nodes:
        for pid in node.list_container_pids(before[node.name]):
            with contextlib.suppress(ProcessLookupError):
                os.kill(pid, signal.SIGKILL)
    wait_until("weave-npc runs again", are_replaced, TIMEOUT_S, interval=1)
