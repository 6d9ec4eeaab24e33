"""Two dual-stack nodes with routers, weave-npc and kube-proxy's chains. The second also runs weave-http."""

import contextlib
import hashlib
import http.client
import itertools
import os
import socket
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from pathlib import Path
from typing import Any

from bench.namespaces import enter_namespace
from bench.peers import weave_nodes
from bench.peers.kube_proxy import add_kube_proxy
from bench.peers.testbed import Pod, Testbed, write_sysctl
from lab.net import Host, LabError, inside, load_factor
from lab.router import wait_until
from tests.kube_nodes import node as format_node_name
from tests.weave_py.router.cni.plugin import Plugin
from tests.weave_py.shared.kube_api.resources import Resource
from weave_py.shared.runtime import npc_client

HTTP_POLICIES = Resource("weave.works", "v1alpha1", "httppolicies", "HTTPPolicy")
FRONT = {"podSelector": {"matchLabels": {"app": "front"}}}
_CONTAINER = {
    "ports": [{"name": "http", "containerPort": 80}],
    "readinessProbe": {"httpGet": {"port": "http", "path": "/healthz?full=1"}},
}
_AS_IN_THE_POD = ("setpriv", "--bounding-set=-all,+sys_admin,+net_admin,+net_raw,+setuid,+setgid,+kill")
_VARIABLES = {"IPALLOC_RANGE6": "fd00:32::/64", "WEAVE_FLOW_CACHE": "on"}
_NUMBERS = itertools.count(4)


class Shop:
    """`client` (app=front) and `other` are on the first node, `server` (app=api) and `local` (front) on the second."""

    def __init__(self, cleanup: contextlib.ExitStack) -> None:
        # The programs run in it. Only root may enter it, which must not stop the proxies.
        self.directory = Path(cleanup.enter_context(tempfile.TemporaryDirectory(prefix="weave-http-")))
        self.bed = bed = Testbed(f"hp{os.getpid()}-{next(_NUMBERS)}", self.directory, cleanup)
        self.api = weave_nodes.start_api_server(bed)
        self.api.objects.install(HTTP_POLICIES)
        self.api.objects.put("namespaces", {"metadata": {"name": "shop"}})
        self.client, self.server, self.other = bed.pods
        self.node = self.server.node
        self.addresses: dict[str, list[str]] = {}
        for node in bed.nodes:
            write_sysctl(node.namespace, "bridge/bridge-nf-call-iptables", 1)
            bed.routers.append(weave_nodes.start_router(bed, node, self.api, _VARIABLES))
            self.npc = self.start_npc(node)
        self.agent = self.start_agent()
        for router in bed.routers:
            weave_nodes.await_ready(router)
        self.local = self.make_pod("local", self.node)
        for pod, app in ((self.client, "front"), (self.server, "api"), (self.other, "other"), (self.local, "front")):
            self.attach_pod(pod, app)
            self.publish_pod(pod, app)
        add_kube_proxy(bed)

    def spawn(self, place: Pod | Host, log: str, *command: str) -> subprocess.Popen[bytes]:
        environment = {**os.environ, "WEAVE_NPC_SOCKET": self._locate_socket(self.node)}
        words = inside(place.namespace, *command)
        with (self.directory / f"{log}.log").open("ab") as file:
            process = subprocess.Popen(words, cwd=self.directory, stdout=file, stderr=file, env=environment)
        self.bed.cleanup.callback(process.wait)
        self.bed.cleanup.callback(process.kill)
        return process

    def restart_router(self) -> None:
        self.bed.routers.pop().stop()
        self.bed.routers.append(weave_nodes.start_router(self.bed, self.node, self.api, _VARIABLES))
        weave_nodes.await_ready(self.bed.routers[-1])

    def start_npc(
        self, node: Host, flag: str = "--http-policy", program: tuple[str, str] = ("-m", "weave_py.programs.npc")
    ) -> subprocess.Popen[bytes]:
        flags = [f"--node-name={format_node_name(node.number)}", f"--api-server={self.api.url}"]
        flags += [f"--socket={self._locate_socket(node)}", flag]
        return self.spawn(node, f"npc{node.number}", sys.executable, *program, *flags)

    def start_agent(
        self, *flags: str, program: tuple[str, str] = ("-m", "weave_py.programs.kube")
    ) -> subprocess.Popen[bytes]:
        ready = self.directory / f"ready-{next(_NUMBERS)}"
        command = (*_AS_IN_THE_POD, sys.executable, *program, "http", f"--ready-file={ready}")
        agent = self.spawn(self.node, "agent", *command, *flags)
        with contextlib.suppress(LabError):
            wait_until("weave-http is ready", lambda: ready.exists() or agent.poll() is not None, 120)
        assert ready.exists(), "\n".join(self.read_logs())
        return agent

    def replace_agent(self) -> None:
        previous, self.agent = self.agent, self.start_agent()
        previous.terminate()
        assert previous.wait(120) == 0

    def read_logs(self) -> list[str]:
        return [(self.directory / f"{name}.log").read_text() for name in ("agent", "npc2")]

    def list_proxies(self) -> list[int]:
        return list(map(int, Path(f"/proc/{self.agent.pid}/task/{self.agent.pid}/children").read_text().split()))

    def make_pod(self, name: str, node: Host) -> Pod:
        return Pod(name, self.bed.cable.container(next(_NUMBERS)), node)

    def publish_pod(self, pod: Pod, app: str) -> None:
        metadata = {"name": pod.name, "namespace": "shop", "uid": pod.name, "labels": {"app": app}}
        spec = {"nodeName": format_node_name(pod.node.number), "containers": [_CONTAINER]}
        status = {"podIPs": [{"ip": address} for address in self.addresses.get(pod.name, ())]}
        self.api.objects.put("pods", {"metadata": metadata, "spec": spec, "status": status})

    def attach_pod(self, pod: Pod, app: str) -> None:
        """Create the Pod and its interface. Its status has no address yet."""
        self.publish_pod(pod, app)

        def call_add() -> bool:
            result = self.call_plugin("ADD", pod).document
            self.addresses[pod.name] = [one["address"].partition("/")[0] for one in result.get("ips", ())]
            return bool(self.addresses[pod.name])

        wait_until(f"CNI ADD of {pod.name} succeeds", call_add, 120)
        pod.address = self.addresses[pod.name][0]

    def call_plugin(self, verb: str, pod: Pod) -> Any:
        directory = self.directory / f"h{pod.node.number}"
        plugin = Plugin(directory, directory / "weaver.sock", directory / "cni")
        arguments = f"K8S_POD_NAMESPACE=shop;K8S_POD_NAME={pod.name};K8S_POD_UID={pod.name}"
        with enter_namespace(pod.node.namespace):
            return plugin.call(
                verb, hashlib.sha256(pod.namespace.encode()).hexdigest(), pod.namespace, arguments=arguments
            )

    def put_policy(self, spec: dict[str, Any], *, audit: bool = False) -> None:
        metadata = {"name": "api", "namespace": "shop", "annotations": {"weave.works/audit": str(audit).lower()}}
        spec = {"podSelector": {"matchLabels": {"app": "api"}}, **spec}
        self.api.objects.put(HTTP_POLICIES.plural, {"metadata": metadata, "spec": spec})

    def ask(self, topic: str, **fields: object) -> Any:
        """Ask the weave-npc of the server's node."""
        return next(npc_client.stream_responses(self._locate_socket(self.node), {"ask": topic, **fields}, 60))["answer"]

    def run_weave(self, *arguments: str) -> subprocess.CompletedProcess[str]:
        command = inside(self.node.namespace, sys.executable, "-m", "weave_py.cli", *arguments)
        environment = {**os.environ, "WEAVE_NPC_SOCKET": self._locate_socket(self.node)}
        return subprocess.run(command, env=environment, capture_output=True, text=True, check=False)

    def connect(self, place: Pod | Host, port: int = 80, address: str = "", timeout: float = 0) -> socket.socket:
        with enter_namespace(place.namespace):
            sock = socket.create_connection((address or self.server.address, port), timeout or 30 * load_factor())
        sock.setsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY, 1)
        return sock

    def fetch(self, place: Pod | Host, line: str, *headers: str, body: bytes = b"", **target: Any) -> tuple[Any, str]:
        """Send a request on a new connection. Without a response, the status is the class of the error."""
        try:
            with self.connect(place, **target) as sock:
                return send_request(sock, line, *headers, body=body)
        except OSError as error:
            return type(error), ""

    def await_status(self, status: object, line: str, place: Pod | None = None, **target: Any) -> None:
        def has_status() -> bool:
            return bool(self.fetch(place or self.client, line, timeout=3, **target)[0] == status)

        wait_until(f"{line} gives {status}", has_status, 60)

    def _locate_socket(self, node: Host) -> str:
        return str(self.directory / f"h{node.number}" / "npc.sock")


def send_request(sock: socket.socket, line: str, *headers: str, body: bytes = b"") -> tuple[int, str]:
    fields = ["Host: api", *headers, *([f"Content-Length: {len(body)}"] if body else [])]
    sock.sendall("\r\n".join([f"{line} HTTP/1.1", *fields, "", ""]).encode() + body)
    with contextlib.closing(http.client.HTTPResponse(sock)) as response:
        response.begin()
        return response.status, response.read().decode("latin-1")


@contextlib.contextmanager
def open_shop() -> Iterator[Shop]:
    with contextlib.ExitStack() as cleanup:
        yield Shop(cleanup)
