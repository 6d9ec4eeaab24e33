"""Runs weave_py on a testbed as its DaemonSet does: `weave-kube` and `weave-npc` on each node, and pods by CNI.

The API server is the tests' stand-in. One NetworkPolicy isolates all pods, and admits one port from each other.
"""

import socket
import subprocess
import sys
from collections.abc import Mapping
from functools import partial
from pathlib import Path

from bench.namespaces import enter_namespace
from bench.peers.kube_proxy import add_kube_proxy
from bench.peers.testbed import ALLOWED_PORT, DENIED_PORT, Pod, Testbed, write_sysctl
from lab.net import Host, LabError, inside, load_factor
from lab.router import RANGE, Router, peer_name, socket_in, wait_until
from tests.clusters import Cluster
from tests.kube_nodes import node as format_node_name
from tests.kube_nodes import start_node
from tests.weave_py.router.cni.plugin import Outcome, Plugin
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from weave_py.router.cni.errors import TRY_AGAIN_LATER

ROUTER_MODULE = "weave_py.programs.kube"
# Long enough for an emulated machine.
_START_TIMEOUT_S = 300
_NAMESPACE = "bench"
_LABELS = {"app": "bench"}
_POLICY = {
    "podSelector": {},
    "policyTypes": ["Ingress"],
    "ingress": [
        {
            "from": [{"podSelector": {"matchLabels": _LABELS}}],
            "ports": [{"protocol": protocol, "port": ALLOWED_PORT} for protocol in ("TCP", "UDP")],
        }
    ],
}


def start_weave(
    testbed: Testbed, variables: Mapping[str, str], *, block_esp: bool = False, module: str = ROUTER_MODULE
) -> None:
    """Start both nodes with these variables of the router's container, and connect the pods. Raises LabError."""
    if block_esp:
        testbed.cable.block(1, 2, "esp")
    api = start_api_server(testbed)
    for node in testbed.nodes:
        write_sysctl(node.namespace, "bridge/bridge-nf-call-iptables", 1)
        testbed.routers.append(start_router(testbed, node, api, variables, module))
        _start_npc(testbed, node, api)
    for router in testbed.routers:
        await_ready(router)
    for pod in testbed.pods:
        _add_pod(testbed, pod, api)
    add_kube_proxy(testbed)
    testbed.changes.append(partial(_replace_pod, testbed, api))
    wait_until("the policy and the anti-spoofing filter are in force", lambda: is_protected(testbed), 60)


def start_api_server(testbed: Testbed) -> ApiServer:
    first = testbed.nodes[0]
    api = testbed.cleanup.enter_context(serving(sock=socket_in(first.namespace), bind=(first.address, 6443)))
    for node in testbed.nodes:
        status = {"addresses": [{"type": "InternalIP", "address": node.address}]}
        api.objects.put("nodes", {"metadata": {"name": format_node_name(node.number)}, "status": status})
    api.objects.put("namespaces", {"metadata": {"name": _NAMESPACE}})
    api.objects.put("networkpolicies", {"metadata": {"name": "bench", "namespace": _NAMESPACE}, "spec": _POLICY})
    return api


def _get_directory(testbed: Testbed, node: Host) -> Path:
    return testbed.directory / f"h{node.number}"


def start_router(
    testbed: Testbed, node: Host, api: ApiServer, variables: Mapping[str, str], module: str = ROUTER_MODULE
) -> Router:
    directory = _get_directory(testbed, node)
    environment = {
        "WEAVE_KUBE_API": api.url,
        "WEAVE_SOCKET": str(directory / "weaver.sock"),
        "WEAVE_NPC_SOCKET": str(directory / "npc.sock"),
        "WEAVE_NO_FASTDP": "",
        "EXPECT_NPC": "1",
        **variables,
        "EXTRA_ARGS": f"--name {peer_name(node.number)} {variables.get('EXTRA_ARGS', '')}",
    }
    router = start_node(
        Cluster(testbed.cable, testbed.directory, ipam=RANGE),
        node.number,
        wait=False,
        program=(sys.executable, "-m", module),
        **environment,
    )
    testbed.cleanup.callback(router.stop, kill=True)
    return router


def _start_npc(testbed: Testbed, node: Host, api: ApiServer) -> None:
    directory = _get_directory(testbed, node)
    flags = ["--node-name", format_node_name(node.number), "--api-server", api.url]
    flags += ["--socket", str(directory / "npc.sock")]
    with (directory / "npc.log").open("ab") as log:
        command = inside(node.namespace, sys.executable, "-m", "weave_py.programs.npc", *flags)
        process = subprocess.Popen(command, stdin=subprocess.DEVNULL, stdout=log, stderr=log)
    testbed.cleanup.callback(process.wait)
    testbed.cleanup.callback(process.kill)


def await_ready(router: Router) -> None:
    def is_ready() -> bool:
        if router.has_exited():
            raise LabError(f"router {router.host.number} ended; its log ends: {router.log[-600:]}")
        if not router.is_responding():
            return False
        return router.request("GET", "/ready").status == 200 and bool(router.list_established_peers())

    wait_until(f"router {router.host.number} is ready", is_ready, _START_TIMEOUT_S)


def _add_pod(testbed: Testbed, pod: Pod, api: ApiServer) -> None:
    """Do what a kubelet does: call the CNI plugin for a scheduled pod, and publish the pod's address."""
    metadata = {"name": pod.name, "namespace": _NAMESPACE, "uid": pod.name, "labels": _LABELS}
    document = {"metadata": metadata, "spec": {"nodeName": format_node_name(pod.node.number)}}
    api.objects.put("pods", {**document, "status": {"phase": "Pending"}})

    def call_add() -> bool:
        outcome = _call_plugin(testbed, pod, "ADD")
        if not outcome.status:
            pod.address = outcome.document["ips"][0]["address"].partition("/")[0]
        elif outcome.document["code"] != TRY_AGAIN_LATER:
            raise LabError(f"CNI ADD of the {pod.name} failed: {outcome.text.strip()}")
        return not outcome.status

    wait_until(f"CNI ADD of the {pod.name} succeeds", call_add, _START_TIMEOUT_S)
    status = {"phase": "Running", "podIP": pod.address, "podIPs": [{"ip": pod.address}]}
    api.objects.put("pods", {**document, "status": status})


def _replace_pod(testbed: Testbed, api: ApiServer, serial: int) -> None:
    """Start a pod that the policy admits, on each node in turn, and delete the previous one."""
    old, new = (Pod(f"job{n}", testbed.cable.container(4 + n % 2), testbed.nodes[n % 2]) for n in (serial - 1, serial))
    _add_pod(testbed, new, api)
    if serial:
        if (outcome := _call_plugin(testbed, old, "DEL")).status:
            raise LabError(f"CNI DEL of {old.name} failed: {outcome.text.strip()}")
        api.objects.remove("pods", old.name, _NAMESPACE)


def _call_plugin(testbed: Testbed, pod: Pod, command: str) -> Outcome:
    directory = _get_directory(testbed, pod.node)
    plugin = Plugin(directory, directory / "weaver.sock", directory / "cni")
    arguments = f"K8S_POD_NAMESPACE={_NAMESPACE};K8S_POD_NAME={pod.name};K8S_POD_UID={pod.name}"
    with enter_namespace(pod.node.namespace):
        return plugin.call(command, pod.name.encode().hex().ljust(64, "0"), pod.namespace, arguments=arguments)


def is_protected(testbed: Testbed) -> bool:
    """Whether the server gets the client's datagram, but none for a denied port or with the neighbour's address."""
    client, server = testbed.client, testbed.server
    with (
        socket_in(client.namespace, socket.SOCK_DGRAM) as sender,
        socket_in(client.namespace, socket.SOCK_DGRAM) as forger,
        socket_in(server.namespace, socket.SOCK_DGRAM) as allowed,
        socket_in(server.namespace, socket.SOCK_DGRAM) as denied,
    ):
        allowed.bind((server.address, ALLOWED_PORT))
        denied.bind((server.address, DENIED_PORT))
        forger.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
        forger.bind((testbed.neighbour.address, 0))
        sender.sendto(b"denied", denied.getsockname())
        forger.sendto(b"forged", allowed.getsockname())
        # The last datagram shows that the others have had time to arrive.
        sender.sendto(b"allowed", allowed.getsockname())
        return _receive_datagram(allowed, 5 * load_factor()) == b"allowed" and not _receive_datagram(denied, 0.01)


def _receive_datagram(sock: socket.socket, timeout_s: float) -> bytes:
    sock.settimeout(timeout_s)
    try:
        return sock.recv(64)
    except TimeoutError:
        return b""
