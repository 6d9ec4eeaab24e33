"""Kubernetes nodes for tests: lab hosts that run `weave-kube` as its pod does."""

import contextlib
import copy
import json
import os
import socket
import subprocess
import sys
from collections.abc import Iterator, Sequence
from dataclasses import dataclass
from pathlib import Path
from typing import Any

import yaml

from lab.environment import read_offload_settings
from lab.net import inside, run
from lab.router import Router, peer_name, socket_in, wait_until
from tests.clusters import Cluster
from tests.weave_py.shared.kube_api.api_server import ApiServer, serving
from weave_py.kubernetes.node.peers import NETWORK_UNAVAILABLE, condition_of

MANIFEST = Path(__file__).parents[1] / "deploy/weave-daemonset.yaml"
PORT = 6443
_PROGRAM = (sys.executable, "-m", "weave_py.programs.kube")
_PEERS = "kube-peers.weave.works/peers"


def node(number: int) -> str:
    """Return the node name of host `number`."""
    return f"node-{number}"


def start_node(
    testbed: Cluster, number: int, *, wait: bool = True, program: Sequence[str] = _PROGRAM, **environment: str
) -> Router:
    """Start `weave-kube` on host `number`, configured by environment variables."""
    router = Router(testbed.underlay.host(number), testbed.directory / f"h{number}", ipam=testbed.ipam)
    router.directory.mkdir(parents=True, exist_ok=True)
    variables = {
        "HOSTNAME": node(number),
        "INIT_CONTAINER": "true",
        "HOST_ROOT": "",
        "DB_PREFIX": str(router.directory / "weave"),
        "WEAVE_SOCKET": "",
        "WEAVE_NO_FASTDP": "1",
        "EXPECT_NPC": "0",
        "EXTRA_ARGS": f"--name {peer_name(number)}",
        # A test that sets neither a password nor its Secret has an open mesh.
        "WEAVE_PASSWORD_OPTIONAL": "" if any(name.startswith("WEAVE_PASSWORD") for name in environment) else "1",
        **read_offload_settings(),
        **environment,
    }
    inherited = {name: os.environ[name] for name in ("PATH", "PYTHONPATH", "HOME", "LANG") if name in os.environ}
    with (router.directory / "weaver.log").open("ab") as log:
        router.process = subprocess.Popen(
            [*inside(router.host.namespace), *program],
            stdin=subprocess.DEVNULL,
            stdout=log,
            stderr=log,
            env={**inherited, **variables},
            start_new_session=True,
        )
    testbed.routers[number] = router
    if wait:
        wait_until(f"node {number} answers", lambda: router.is_responding() or router.has_exited(), 60)
        assert not router.has_exited(), router.log[-1000:]
    return router


def await_ready(router: Router, timeout: float = 60.0) -> None:
    """Wait until the readiness probe succeeds."""
    wait_until("the node is ready", lambda: router.request("GET", "/ready").status == 200, timeout)


def quorum(router: Router) -> int:
    """Return the quorum for the first ring. Consensus starts shortly after the node begins to answer over HTTP."""
    wait_until("the node waits for a ring", lambda: router.report()["IPAM"]["Paxos"] is not None, 30)
    return int(router.report()["IPAM"]["Paxos"]["Quorum"])


def read_rbac_rules() -> list[dict[str, Any]]:
    """Return the RBAC rules of the service account in the manifest."""
    rules: list[dict[str, Any]] = []
    for document in yaml.safe_load_all(MANIFEST.read_text()):
        if document["kind"] in ("ClusterRole", "Role"):
            namespace = document["metadata"].get("namespace")
            rules += [{**rule, **({"namespace": namespace} if namespace else {})} for rule in document["rules"]]
    return rules


@dataclass(slots=True)
class Kube:
    """A cluster of nodes and its API server."""

    testbed: Cluster
    api: ApiServer
    token: Path

    def add(self, number: int) -> None:
        """Register host `number` as a node, as its kubelet would."""
        addresses = [{"type": "InternalIP", "address": self.testbed.address(number)}]
        status = {"addresses": addresses, "conditions": [{"type": "Ready", "status": "True"}]}
        self.api.objects.put("nodes", {"metadata": {"name": node(number)}, "status": status})

    def set_kubelet_alive(self, number: int, alive: bool) -> None:
        """Set the condition Ready, as the kubelet or the node controller would."""
        document = copy.deepcopy(self.api.objects.get("nodes", node(number)))
        condition_of(document, "Ready")["status"] = "True" if alive else "Unknown"
        self.api.objects.put("nodes", document)

    def start(self, number: int, *, wait: bool = True, program: Sequence[str] = _PROGRAM, **environment: str) -> Router:
        """Start the node's pod."""
        variables = {"WEAVE_KUBE_API": f"http://10.99.0.254:{PORT}", "WEAVE_KUBE_TOKEN_FILE": str(self.token)}
        return start_node(self.testbed, number, wait=wait, program=program, **variables, **environment)

    def listed(self) -> set[str]:
        """Return the peer names in the ConfigMap's peer list."""
        with contextlib.suppress(Exception):
            text = self.api.objects.get("configmaps", "weave-net", "kube-system")["metadata"]["annotations"][_PEERS]
            return {entry["PeerName"] for entry in json.loads(text)["Peers"]}
        return set()

    def condition_message(self, number: int) -> str:
        return (condition_of(self.api.objects.get("nodes", node(number)), NETWORK_UNAVAILABLE) or {}).get("message", "")

    def list_warnings(self, number: int) -> list[tuple[str, str]]:
        """Return the reason and message of each Warning Event on a node."""
        events = (event for event in self.api.objects.all("events") if event["involvedObject"]["name"] == node(number))
        return [(event["reason"], event["message"]) for event in events if event["type"] == "Warning"]

    def condition(self, number: int) -> str:
        """Return the node's NetworkUnavailable condition as `status reason`."""
        conditions = self.api.objects.get("nodes", node(number))["status"]["conditions"]
        matching = [condition for condition in conditions if condition["type"] == "NetworkUnavailable"]
        return f"{matching[0]['status']} {matching[0]['reason']}" if matching else ""


@contextlib.contextmanager
def kubernetes(testbed: Cluster, directory: Path) -> Iterator[Kube]:
    """Run a fake API server on the underlay's switch."""
    token = directory / "token"
    token.write_text("secret")
    testbed.underlay.host(1)
    run("ip", "-n", testbed.underlay.switch, "addr", "add", "10.99.0.254/24", "dev", "br0")
    sock = socket_in(testbed.underlay.switch)
    sock.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
    sock.bind(("0.0.0.0", PORT))
    with serving(sock=sock) as api:
        api.allow("secret", "system:serviceaccount:kube-system:weave-net", read_rbac_rules())
        yield Kube(testbed, api, token)
