"""The real node: the DaemonSet's containers, and what a kubelet, its runtime and Prometheus ask of them."""

import asyncio
import json
import os
import re
import subprocess
import time
from collections.abc import Callable
from contextlib import closing
from http import HTTPStatus
from http.client import HTTPConnection
from ipaddress import ip_interface
from pathlib import Path

import yaml

from bench.namespaces import enter_namespace
from bench.node import api
from bench.node.layout import (
    API_PORT,
    GATEWAY,
    HOSTS,
    NODE_NAMESPACE,
    PASSWORD,
    POD_RANGE,
    POD_RANGE6,
    REAL_NODE,
    UNDERLAY,
    Pod,
    locate_node,
    name_node,
)
from bench.node.programs import Program
from bench.node.remote_kernels import LocalMacs
from lab.net import NETNS, LabError, inside, run, run_ip
from lab.router import peer_name
from linux.ethtool import disable_checksum_offload
from weave_py.kubernetes.node.peers import NETWORK_UNAVAILABLE, condition_of
from weave_py.shared.kube_api.resource import Object
from weave_py.shared.runtime import npc_client

_STATE = Path("/run/state")
_CNI_CONFIGURATION = json.dumps({"cniVersion": "1.0.0", "name": "weave", "type": "weave-net", "hairpinMode": True})
_HTTP_PORT, _METRICS_PORT, _NPC_PORT = 6784, 6782, 6781
_PROBE_TIMEOUT_S, _TIMEOUT_S = 5.0, 300.0
_LOST_LINK = re.compile("link withdrawn|on hold: |connection shutting down")


def create_underlay() -> None:
    """Create the node's namespace, and connect it to ours."""
    run("ip", "netns", "add", NODE_NAMESPACE)
    lines = ["link set lo up", f"link add uplink up type veth peer name eth0 netns {NODE_NAMESPACE}"]
    lines += [f"addr add {GATEWAY}/24 dev uplink", f"route add local {HOSTS} dev lo"]
    run("ip", "-batch", "-", stdin="\n".join(lines))
    address = f"addr add {locate_node(REAL_NODE)}/24 dev eth0"
    run_ip(NODE_NAMESPACE, "link set lo up", "link set eth0 up", address, f"route add default via {GATEWAY}")
    with enter_namespace(NODE_NAMESPACE):
        # The other nodes' VXLAN ends in a UDP socket, which would not complete the inner checksums.
        disable_checksum_offload("eth0")
        for sysctl in ("ipv4/ip_forward", "ipv6/conf/all/forwarding"):
            Path("/proc/sys/net", sysctl).write_text("1")


class RealNode:
    """Starts the programs of a `build`, whose logs go to `directory`. `unready` has the reason of each failed probe."""

    def __init__(
        self, build: Path, directory: Path, objects: api.ClusterObjects, nodes: int, *, dual_stack: bool, profiles: bool
    ) -> None:
        self._objects = objects
        self.macs = LocalMacs()
        self.unready: list[str] = []
        for path in (_STATE / "npc", Path("/run/weave")):
            path.mkdir(parents=True)
        (_STATE / "weave-net").symlink_to(next(build.glob("weave_py/**/cni_shim")))
        url = f"http://{GATEWAY}:{API_PORT}"
        common = {"PATH": os.environ["PATH"], "PYTHONPATH": str(build), "HOSTNAME": name_node(REAL_NODE)}
        common |= {"IPALLOC_RANGE": str(POD_RANGE), "IPALLOC_RANGE6": str(POD_RANGE6) if dual_stack else ""}
        router = {"WEAVE_KUBE_API": url, "HOST_ROOT": str(_STATE), "DB_PREFIX": str(_STATE / "router")}
        router["IPALLOC_INIT"] = "seed=" + ",".join(map(peer_name, range(1, nodes + 1)))
        router["WEAVE_PASSWORD"] = PASSWORD
        router["EXTRA_ARGS"] = f"--name {peer_name(REAL_NODE)} --trusted-subnets {UNDERLAY}"
        npc = {"EXTRA_ARGS": f"--api-server {url}", "WEAVE_FLOW_HISTORY": str(_STATE / "npc/flows.jsonl.gz")}
        defaults = _read_variables(build)
        self.router = Program("kube", directory, defaults["weave"] | common | router, profiles=profiles)
        self.npc = Program("npc", directory, defaults["weave-npc"] | common | npc, profiles=profiles)

    async def read_short_id(self) -> int:
        """Wait until the router answers, and return its short ID."""
        report = await self._await_response(_HTTP_PORT, "/report")
        return int(json.loads(report)["Router"]["Peers"][0]["ShortID"])

    async def await_policy(self) -> None:
        await self._await_response(_NPC_PORT, "/readyz")

    async def await_readiness(self) -> None:
        await self._await_response(_HTTP_PORT, "/ready")

    async def await_peers(self, count: int) -> None:
        await self._await_response(_HTTP_PORT, "/status", lambda text: f"Peers: {count} " in text)

    async def _await_response(self, port: int, path: str, is_awaited: Callable[[str], bool] = lambda text: True) -> str:
        deadline = time.monotonic() + _TIMEOUT_S
        while True:
            try:
                if is_awaited(text := await _get_page(port, path)):
                    return text
                raise LabError(f"{path}: {text[:2000]}")
            except LabError:
                if not (self.router.list_pids() and self.npc.list_pids() and time.monotonic() < deadline):
                    raise
            await asyncio.sleep(0.5)

    async def query_flows(self) -> None:
        response = await npc_client.send_request(npc_client.SOCKET, {"ask": "flows", "seconds": 1}, _TIMEOUT_S)
        if "error" in response:
            raise LabError(f"weave-npc: {response['error']}")

    async def probe(self) -> None:
        for port, path in ((_HTTP_PORT, "/ready"), (_NPC_PORT, "/readyz")):
            try:
                await _get_page(port, path, _PROBE_TIMEOUT_S)
            except LabError as error:
                self.unready.append(str(error))
        condition = condition_of(self._objects.get("nodes", name_node(REAL_NODE)), NETWORK_UNAVAILABLE)
        if condition and condition["status"] == "True":
            self.unready.append(condition["message"])

    async def scrape(self) -> None:
        for port in (_METRICS_PORT, _NPC_PORT):
            await _get_page(port, "/metrics")

    async def count_fast_links(self) -> int:
        return len(re.findall("established .*fastdp [0-9a-f:]{17}", await _get_page(_HTTP_PORT, "/status/connections")))

    def list_link_failures(self) -> list[str]:
        return list(filter(_LOST_LINK.search, self.router.log.read_text().splitlines()))

    async def start_pod(self, pod: Pod, sandbox_s: float = 0.0) -> tuple[Pod, float]:
        """Return the pod with its addresses, and the seconds that CNI ADD took. Raises LabError."""
        self._objects.write_pod(pod, api.SCHEDULED)
        await asyncio.gather(asyncio.to_thread(run, "ip", "netns", "add", pod.name), asyncio.sleep(sandbox_s))
        result, seconds = await asyncio.to_thread(_call_plugin, "ADD", pod)
        pod = pod._replace(addresses=tuple(ip_interface(row["address"]).ip for row in result["ips"]))
        mac = next(row["mac"] for row in result["interfaces"] if row.get("sandbox"))
        self.macs.set(pod.addresses[0].packed, bytes.fromhex(mac.replace(":", "")))
        self._objects.write_pod(pod, api.STARTED)
        return pod, seconds

    async def stop_pod(self, pod: Pod) -> None:
        self._objects.write_pod(pod, api.TERMINATING)
        await asyncio.to_thread(_call_plugin, "DEL", pod)
        await asyncio.to_thread(run, "ip", "netns", "del", pod.name)
        self._objects.write_pod(pod, api.ENDED)
        self._objects.remove("pods", pod.name, pod.namespace)

    def count_resources(self) -> dict[str, float]:
        """Return what must not grow while the cluster keeps its size. Blocks."""

        def read(*command: str) -> str:
            return run(*inside(NODE_NAMESPACE, *command))

        tables = [line for line in read("nft", "list tables").splitlines() if "weave" in line]
        return {
            "router, MiB": self.router.read_memory("VmRSS"),
            "weave-npc, MiB": self.npc.read_memory("VmRSS"),
            "eBPF maps, MiB": self.router.read_map_memory(),
            "descriptors": self.router.count_descriptors() + self.npc.count_descriptors(),
            "devices": read("ip", "-o", "link").count("\n"),
            "neighbours": read("ip", "neighbour").count("\n"),
            "FDB entries": read("bridge", "fdb").count("\n"),
            "conntrack entries": int(read("cat", "/proc/sys/net/netfilter/nf_conntrack_count")),
            "lines of nftables": sum(read("nft", f"list {table}").count("\n") for table in tables),
            "state files, KiB": int(run("du", "-sck", str(_STATE), "/run/weave", check=False).split()[-2]),
        }


def _read_variables(build: Path) -> dict[str, dict[str, str]]:
    """Return the variables with a fixed value that the manifest gives to each container."""
    documents = yaml.safe_load_all((build / "deploy/weave-daemonset.yaml").read_text())
    pod = next(document for document in documents if document["kind"] == "DaemonSet")["spec"]["template"]["spec"]
    return {
        one["name"]: {row["name"]: row["value"] for row in one["env"] if "value" in row} for one in pod["containers"]
    }


def _call_plugin(command: str, pod: Pod) -> tuple[Object, float]:
    variables = {
        "CNI_COMMAND": command,
        "CNI_CONTAINERID": pod.container_id,
        "CNI_NETNS": str(NETNS / pod.name),
        "CNI_IFNAME": "eth0",
        "CNI_PATH": str(_STATE),
        "CNI_ARGS": f"IgnoreUnknown=1;K8S_POD_NAMESPACE={pod.namespace};K8S_POD_NAME={pod.name};K8S_POD_UID={pod.uid}",
        "WEAVE_CNI_SPOOL": str(_STATE / "cni"),
    }
    with enter_namespace(NODE_NAMESPACE):
        started = time.monotonic()
        plugin = subprocess.run(
            [_STATE / "weave-net"], input=_CNI_CONFIGURATION, env=variables, capture_output=True, text=True, check=False
        )
    if plugin.returncode:
        raise LabError(f"CNI {command}: {plugin.stdout or plugin.stderr}")
    return json.loads(plugin.stdout or "{}"), time.monotonic() - started


async def _get_page(port: int, path: str, timeout: float = _TIMEOUT_S) -> str:
    """Return the body of a successful response from the node's loopback address. Raises LabError."""

    def send_request() -> str:
        accept = {"Accept": "application/json"} if path == "/report" else {}
        with enter_namespace(NODE_NAMESPACE), closing(HTTPConnection("127.0.0.1", port, timeout)) as connection:
            connection.request("GET", path, headers=accept)
            response = connection.getresponse()
            if response.status != HTTPStatus.OK:
                raise LabError(f"{path}: {response.read().decode().strip()}")
            return response.read().decode()

    try:
        return await asyncio.to_thread(send_request)
    except OSError as error:
        raise LabError(f"{path}: {error}") from error
