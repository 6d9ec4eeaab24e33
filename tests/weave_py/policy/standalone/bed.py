"""Two nodes with the real CNI plugins, of which one runs weave-npc --standalone."""

import contextlib
import json
import select
import socket
from functools import partial
from pathlib import Path
from typing import Any

from lab.kubernetes.other_networks import define_plugin, list_pod_cidrs
from lab.net import inside, run
from lab.router import socket_in, wait_until
from tests.namespaces import within
from tests.weave_py.policy.daemons import Daemon
from tests.weave_py.policy.site import Probe, Site, resolve_address
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.resources import CLUSTER_POLICIES

PLUGINS = Path("/usr/lib/cni")
GATEWAY, FREE, NEW, THIRD, REMOTE = "10.244.1.1", "10.244.1.2", "10.244.1.3", "10.244.1.4", "10.244.2.2"
ALL_WAYS = (NEW, FREE), (FREE, NEW), (NEW, REMOTE), (REMOTE, NEW), (NEW, GATEWAY)
WAIT_S = 30


def in_ipv6(address: str) -> str:
    return "fd00:244:{2}::{3}".format(*address.split("."))


class Bed:
    """The namespace `jail` has a default deny. Pods are named by their IPv4 addresses."""

    def __init__(self, place: Site, api: ApiServer, plugin: str, directory: Path) -> None:
        self.place, self.api, self.objects, self.plugin = place, api, api.objects, plugin
        self._url, self._directory, self._count = api.url, directory, 0
        self.daemon = Daemon(place, "n1", api.url, directory)
        self.results = directory / "results"
        self.results.mkdir(0o700)
        self.objects.install(CLUSTER_POLICIES)
        for number in (1, 2):
            status = {"addresses": [{"type": "InternalIP", "address": place.underlay.host(number).address}]}
            spec = {"podCIDRs": list(list_pod_cidrs(number))}
            self.objects.put("nodes", {"metadata": {"name": f"n{number}"}, "spec": spec, "status": status})
            other = place.underlay.host(3 - number)
            for cidr, via in zip(list_pod_cidrs(3 - number), (other.address, other.address6), strict=True):
                self.run(f"ip route add {cidr} via {via}", f"n{number}")
        self.run("sysctl -w net.bridge.bridge-nf-call-iptables=0 net.bridge.bridge-nf-call-ip6tables=0")
        for name in ("shop", "jail"):
            self.objects.put(
                "namespaces", {"metadata": {"name": name, "labels": {"kubernetes.io/metadata.name": name}}}
            )
        deny = {"podSelector": {}, "policyTypes": ["Ingress", "Egress"]}
        self.objects.put("networkpolicies", {"metadata": {"name": "deny", "namespace": "jail"}, "spec": deny})

    def run(self, command: str, node: str = "n1") -> str:
        return run(*inside(self.place.hosts[node], *command.split()))

    def start(self, *flags: str, wait: bool = True) -> None:
        self.daemon.stop()
        self.daemon = Daemon(
            self.place, "n1", self._url, self._directory, ("--standalone", f"--cni-results={self.results}", *flags)
        )
        self.daemon.start(wait=wait)

    def add_sandbox(self, address: str, pod: str = "shop/new", **options: Any) -> None:
        self._count += 1
        number = int(address.split(".")[2])
        name = self.place.pods[address] = self.place.pods[in_ipv6(address)] = (
            f"{self.place.underlay.prefix}-c{self._count}"
        )
        run("ip", "netns", "add", name)
        run(*inside(name, "sysctl", "-w", "net.ipv6.conf.default.accept_dad=0"))
        config = {
            "cniVersion": "1.0.0",
            "name": "cbr0",
            **define_plugin(self.plugin, list_pod_cidrs(number)),
            **options,
        }
        config["ipam"]["dataDir"] = str(self._directory / name)
        config["runtimeConfig"] = {"ips": [address, in_ipv6(address)]}
        variables = f"CNI_CONTAINERID={name} CNI_NETNS=/run/netns/{name} CNI_IFNAME=eth0 CNI_COMMAND=ADD"
        command = ("env", *variables.split(), f"CNI_PATH={PLUGINS}", str(PLUGINS / config["type"]))
        result = json.loads(run(*inside(self.place.hosts[f"n{number}"], *command), stdin=json.dumps(config)))
        if number == 1:
            space, uid = pod.split("/")
            arguments = [["K8S_POD_NAMESPACE", space], ["K8S_POD_NAME", uid], ["K8S_POD_UID", uid]]
            cached = {"kind": "cniCacheV1", "ifName": "eth0", "cniArgs": arguments, "result": result}
            (self.results / f"cbr0-{name}-eth0").write_text(json.dumps(cached))

    def remove_sandbox(self, address: str) -> None:
        run("ip", "-n", self.place.pods[address], "link", "delete", "eth0")

    def put_pod(self, pod: str, address: str = "", **status: object) -> None:
        space, name = pod.split("/")
        status |= {"podIPs": [{"ip": address}, {"ip": in_ipv6(address)}]} if address else {}
        spec = {"nodeName": "n2" if address == REMOTE else "n1"}
        self.objects.put(
            "pods", {"metadata": {"namespace": space, "name": name, "uid": name}, "spec": spec, "status": status}
        )

    def add_pod(self, pod: str, address: str, **options: Any) -> None:
        self.add_sandbox(address, pod, **options)
        self.put_pod(pod, address)

    def await_pod(self, pod: str) -> None:
        def is_listed() -> bool:
            return any(one["pod"] == pod and one["addresses"] for one in self.daemon.ask({"ask": "pods"})["answer"])

        wait_until(f"{pod} has an address", is_listed, WAIT_S)
        differences = self.daemon.ask({"ask": "check"})["answer"]
        assert differences == [], f"{differences}\n{self.daemon.log}"

    def await_problem(self, key: str, kind: str = "degraded") -> str:
        def is_reported() -> bool:
            with contextlib.suppress(OSError):
                return key in self.daemon.status()[kind]
            return False

        wait_until(f"the status has {key}", is_reported, WAIT_S)
        return str(self.daemon.status()[kind][key])

    def expect_open(self, *pairs: tuple[str, str]) -> None:
        probes = [Probe(self._locate_address(pair[0]), *pair, "TCP", 80) for pair in add_ipv6(pairs)]
        assert all(self.place.reached(probes, [True] * len(probes))), self.daemon.log

    def expect_closed(self, *pairs: tuple[str, str]) -> None:
        assert self.list_arrivals(*add_ipv6(pairs)) == [], self.daemon.log

    def list_arrivals(self, *pairs: tuple[str, str], sender: str = "") -> list[tuple[str, str]]:
        """Send one datagram for each source and destination, optionally from another pod. It needs no way back."""
        with contextlib.ExitStack() as stack:
            receivers = {}
            for source, target in pairs:
                family, origin = (
                    socket.AF_INET6 if ":" in target else socket.AF_INET,
                    self._locate_address(sender or source),
                )
                output, receiver = (
                    stack.enter_context(socket_in(name, socket.SOCK_DGRAM, family))
                    for name in (origin, self._locate_address(target))
                )
                receiver.bind(("", 0))
                output.setsockopt(socket.IPPROTO_IP, socket.IP_TRANSPARENT, 1)
                output.setsockopt(socket.SOL_SOCKET, socket.SO_BROADCAST, 1)
                output.bind((source, 0))
                output.sendto(b"x", within(origin, partial(resolve_address, target, receiver.getsockname()[1])))
                receivers[receiver] = source, target
            return [receivers[one] for one in select.select(list(receivers), [], [], 0.3)[0]]

    def _locate_address(self, address: str) -> str:
        return self.place.pods.get(address, self.place.hosts["n1"])


def add_ipv6(pairs: tuple[tuple[str, str], ...]) -> list[tuple[str, str]]:
    return [*pairs, *((in_ipv6(source), in_ipv6(target)) for source, target in pairs)]
