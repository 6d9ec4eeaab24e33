"""Two nodes of a cluster that has joined another one, with plain routers in place of the gateways.

    node 1: client, gateway "b"        node 2: server, gateway "a"        far: a pod of "east", behind both gateways

The test writes the ConfigMap. Each node has the rules of kube-proxy that matter: a Service, and the drop of packets
that conntrack finds invalid. Only node 1 has the flow cache, and with it conntrack's liberal mode.
"""

import contextlib
import socket
from collections.abc import Iterator, Sequence
from dataclasses import dataclass, field
from ipaddress import ip_address, ip_network
from pathlib import Path
from types import SimpleNamespace
from typing import Any

from lab.environment import uses_offload
from lab.net import inside, load_factor, run, run_ip
from lab.router import RANGE, Router, socket_in, wait_until
from tests.clusters import cluster, mesh_links
from tests.kube_nodes import PORT as API_PORT
from tests.kube_nodes import Kube, await_ready, kubernetes, node, read_rbac_rules
from tests.weave_py.policy.daemons import Daemon, daemons
from tests.weave_py.router.cni.plugin import Plugin
from weave_py.kubernetes.clusters.state import (
    STATUS_KEY,
    ClusterSetStatus,
    ClusterStatus,
    Exports,
    State,
    encode_status,
)

ALIASES, FAR, SERVICE = ("248.16.0.0/12", "fd48::/108"), ("248.16.0.9", "fd48::9"), ("10.96.0.10", "fd96::10")
PORT, TIMEOUT_S = 7000, 30
SYSTEM = "kube-system"
WEST = ClusterStatus("west", State.MEMBER, (ip_network("248.0.0.0/12"),))
EAST = ClusterStatus("east", State.CONNECTED, tuple(map(ip_network, ALIASES)), Exports(2, 5))
_READ_STATUS = {"apiGroups": [""], "resources": ["configmaps"], "resourceNames": ["weave-clusters"], "verbs": ["*"]}
_NODE_SYSCTLS = ("net.ipv4.ip_forward=1", "net.ipv4.conf.all.rp_filter=1", "net.ipv4.conf.all.send_redirects=1")
_KUBE_PROXY = f"""
table inet kube-proxy {{
    chain services {{
        ip daddr {SERVICE[0]} dnat ip to {FAR[0]}
        ip6 daddr {SERVICE[1]} dnat ip6 to {FAR[1]}
    }}
    chain prerouting {{ type nat hook prerouting priority dstnat; jump services; }}
    chain output {{ type nat hook output priority -100; jump services; }}
    chain forward {{ type filter hook forward priority filter; ct state invalid drop; }}
}}
"""


@dataclass(frozen=True, slots=True)
class Pod:
    name: str
    namespace: str
    addresses: tuple[str, ...]


@dataclass(slots=True)
class JoinedNodes:
    kube: Kube
    directory: Path
    far: str
    gateways: dict[str, Pod] = field(default_factory=dict)
    _pod_count: int = 0

    def get_router(self, number: int) -> Router:
        return self.kube.testbed.routers[number]

    def get_host(self, number: int) -> str:
        return self.kube.testbed.underlay.host(number).namespace

    def start_router(self, number: int, *, wait: bool = True) -> Router:
        return self.kube.start(
            number,
            wait=wait,
            WEAVE_SOCKET=str(self.directory / f"{number}.sock"),
            WEAVE_NO_FASTDP="",
            WEAVE_FLOW_CACHE="on" if number == 1 and uses_offload() else "off",
            IPALLOC_RANGE6="fd32::/64",
            WEAVE_ROUTE_FROM="fd00::/8",
        )

    def start_pod(self, number: int, name: str, *, is_gateway: bool = False) -> Pod:
        self._pod_count += 1
        namespace, owner = self.kube.testbed.underlay.container(self._pod_count), SYSTEM if is_gateway else "shop"
        run(*inside(namespace, "sysctl", "-qw", "net.ipv4.ip_forward=0"))
        plugin = Plugin(self.directory, self.directory / f"{number}.sock", self.directory / "spool")
        result = plugin.add(
            f"{self._pod_count:x}" * 64, namespace, arguments=f"K8S_POD_NAMESPACE={owner};K8S_POD_NAME={name}"
        )
        pod = Pod(name, namespace, tuple(entry["address"].partition("/")[0] for entry in result["ips"]))
        metadata = {"name": name, "namespace": owner, "labels": {"name": "weave-gateway" if is_gateway else name}}
        spec = {"nodeName": node(number), "serviceAccountName": "weave-gateway" if is_gateway else "default"}
        status = {"podIPs": [{"ip": ip} for ip in pod.addresses], "conditions": [{"type": "Ready", "status": "True"}]}
        self.kube.api.objects.put("pods", {"metadata": metadata, "spec": spec, "status": status})
        return pod

    @contextlib.contextmanager
    def run_policy_controllers(self) -> Iterator[list[Daemon]]:
        site: Any = SimpleNamespace(hosts={node(number): self.get_host(number) for number in (1, 2)})
        url = f"http://10.99.0.254:{API_PORT}"
        with daemons(site, url, "--token-file", str(self.kube.token), nodes=list(site.hosts)) as started:
            yield started

    def allow_config_map(self, *, allowed: bool = True) -> None:
        self.kube.api.allow("secret", "weave-net", [*read_rbac_rules(), *([_READ_STATUS] if allowed else [])])

    def join(self) -> None:
        """Start both gateways, and make "a" the active one."""
        self.allow_config_map()
        for number, key in ((2, "a"), (1, "b")):
            pod = self.gateways[key] = self.start_pod(number, f"weave-gateway-{key}", is_gateway=True)
            run_ip(self.far, f"link add to-{key} up type veth peer name mesh netns {pod.namespace}")
            run_ip(self.far, f"addr add 169.254.{number}.1/30 dev to-{key}", f"addr add fe80::1/64 dev to-{key} nodad")
            run_ip(
                pod.namespace,
                "link set mesh up",
                f"addr add 169.254.{number}.2/30 dev mesh",
                "addr add fe80::2/64 dev mesh nodad",
                f"route add {ALIASES[0]} via 169.254.{number}.1",
                f"route add {ALIASES[1]} via fe80::1 dev mesh",
            )
        self.activate("a")

    def write_status(self, text: str) -> None:
        metadata = {"name": "weave-clusters", "namespace": SYSTEM}
        self.kube.api.objects.put("configmaps", {"metadata": metadata, "data": {STATUS_KEY: text}})

    def publish(self, gateway: Pod, others: Sequence[ClusterStatus] = (EAST,)) -> None:
        addresses = tuple(map(ip_address, gateway.addresses))
        self.write_status(encode_status(ClusterSetStatus(WEST, tuple(others), gateway.name, addresses)))

    def activate(self, key: str) -> None:
        """Let only this gateway forward, and wait until the nodes use it."""
        for other in self.gateways:
            run(*inside(self.gateways[other].namespace, "nft", "-f", "-"), stdin=_format_forwarding(other == key))
        via = f"169.254.{2 if key == 'a' else 1}.2"
        run_ip(
            self.far, f"route replace default via {via} src {FAR[0]}", f"route replace ::/0 via fe80::2 dev to-{key}"
        )
        self.publish(self.gateways[key])
        for number in (1, 2):
            self.await_next_hops(number, self.gateways[key].addresses)

    def list_routes(self, number: int) -> list[str]:
        """The node's routes to other clusters, as `unreachable ALIAS` and `ALIAS via GATEWAY`."""
        outputs = (
            run("ip", "-n", self.get_host(number), family, "route", "show", "proto", "87") for family in ("-4", "-6")
        )
        return sorted(line.split(" dev ")[0].split(" metric ")[0] for text in outputs for line in text.splitlines())

    def await_next_hops(self, number: int, addresses: Sequence[str]) -> None:
        expected = [f"{alias} via {address}" for alias, address in zip(ALIASES, addresses, strict=False)]
        expected = sorted(expected + [f"unreachable {alias}" for alias in ALIASES])
        wait_until(f"node {number} has the routes {expected}", lambda: self.list_routes(number) == expected, TIMEOUT_S)


def _format_forwarding(is_active: bool) -> str:
    policy = "accept" if is_active else "drop"
    return f"table inet standby {{ chain forward {{ type filter hook forward priority 0; policy {policy}; }}; }}"


@contextlib.contextmanager
def start_nodes() -> Iterator[JoinedNodes]:
    """Yield the nodes before the cluster has a gateway."""
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, testbed.directory) as kube:
        nodes = JoinedNodes(kube, testbed.directory, testbed.underlay.container(99))
        run_ip(nodes.far, *(f"addr add {address} dev lo" for address in FAR))
        kubeadm = {"ClusterConfiguration": "networking:\n  serviceSubnet: 10.96.0.0/16\n"}
        kube.api.objects.put(
            "configmaps", {"metadata": {"name": "kubeadm-config", "namespace": SYSTEM}, "data": kubeadm}
        )
        for number in (1, 2):
            kube.add(number)
            run_ip(nodes.get_host(number), "route add ::/0 via fe80::1 dev eth0")
            run(*inside(nodes.get_host(number), "sysctl", "-qw", *_NODE_SYSCTLS))
            run(*inside(nodes.get_host(number), "nft", "-f", "-"), stdin=_KUBE_PROXY)
        for router in [nodes.start_router(number, wait=False) for number in (1, 2)]:
            wait_until("the router answers", router.is_responding, 60)
        testbed.await_links(mesh_links(2))
        for router in testbed.routers.values():
            await_ready(router)
        yield nodes


@contextlib.contextmanager
def connect(
    source: str, target: str, address: str, timeout: float = TIMEOUT_S, bind: str = ""
) -> Iterator[tuple[socket.socket, socket.socket]]:
    """Yield both ends of a TCP connection between two namespaces. Raises OSError."""
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket_in(target, family=family) as listener, socket_in(source, family=family) as client:
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        listener.bind(("", PORT))
        listener.listen()
        client.bind((bind, 0))
        for sock in (listener, client):
            sock.settimeout(timeout * load_factor() if timeout == TIMEOUT_S else timeout)
        client.connect((address, PORT))
        with listener.accept()[0] as server:
            server.settimeout(client.gettimeout())
            yield client, server


def observe_source(source: str, target: str, address: str) -> str:
    """Return the client's address as the server sees it."""
    with connect(source, target, address) as (client, server):
        exchange(client, server)
        address = str(server.getpeername()[0])
        for sender, receiver in ((client, server), (server, client)):
            sender.shutdown(socket.SHUT_WR)
            assert receiver.recv(1) == b""
        return address


def is_reachable(source: str, target: str, address: str, bind: str = "") -> bool:
    try:
        with connect(source, target, address, 0.5, bind):
            return True
    except OSError:
        return False


def exchange(client: socket.socket, server: socket.socket, rounds: int = 1) -> None:
    """Send 8 KiB each way, `rounds` times."""
    for sender, receiver in ((client, server), (server, client)) * rounds:
        sender.sendall(bytes(8192))
        with receiver.makefile("rb", buffering=1) as stream:
            assert len(stream.read(8192)) == 8192
