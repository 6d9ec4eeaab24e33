"""The namespaces of one row: two nodes on a cable, and three pods that a network has yet to connect."""

import contextlib
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from bench.namespaces import enter_namespace
from lab.net import Host, Underlay, run
from lab.router import Router

# Network policy admits the first port, and not the second.
ALLOWED_PORT, DENIED_PORT = 5201, 5202


class Cable(Underlay):
    """Two hosts on one veth pair. A switch would add its own cost to every row, and bring all ratios closer to 1."""

    def __init__(self, prefix: str) -> None:
        super().__init__(prefix)
        self.hosts = {number: Host(number, f"{prefix}-h{number}", f"10.99.0.{number}", "") for number in (1, 2)}
        for host in self.hosts.values():
            run("ip", "netns", "add", host.namespace)
        run_ip(self.host(1).namespace, f"link add eth0 type veth peer name eth0 netns {self.host(2).namespace}")
        for host in self.hosts.values():
            addressing = (f"addr add {host.address}/24 dev eth0", "route add default via 10.99.0.254")
            run_ip(host.namespace, "link set lo up", "link set eth0 up", *addressing)
            write_sysctl(host.namespace, "ipv4/ip_forward", 1)


@dataclass(slots=True)
class Pod:
    """A pod. Its network sets `address`."""

    name: str
    namespace: str
    node: Host
    address: str = ""


class Testbed:
    """`client` and `neighbour` run on the first node, and `server` on the second.

    `service` is the address that the client dials to reach the server through a Service; empty if there is none.
    `cleanup` ends the processes that a network has started. Each of `changes` replaces a pod or an endpoint.
    """

    def __init__(self, prefix: str, directory: Path, cleanup: contextlib.ExitStack) -> None:
        self.cable = Cable(prefix)
        cleanup.callback(self.cable.remove)
        self.directory, self.cleanup = directory, cleanup
        self.nodes = first, second = self.cable.host(1), self.cable.host(2)
        self.client = Pod("client", self.cable.container(1), first)
        self.server = Pod("server", self.cable.container(2), second)
        self.neighbour = Pod("neighbour", self.cable.container(3), first)
        self.pods = (self.client, self.server, self.neighbour)
        self.service = ""
        self.routers: list[Router] = []
        self.changes: list[Callable[[int], None]] = []

    def get_other_node(self, node: Host) -> Host:
        return self.cable.host(3 - node.number)

    def disable_segmentation_offload(self) -> None:
        """Make the cable carry packets of its MTU, which the sender segments (GSO) and the receiver merges (GRO)."""
        tunnels = ("tx-udp_tnl-segmentation", "off", "tx-udp_tnl-csum-segmentation", "off")
        for node in self.nodes:
            run_in(node.namespace, "ethtool", "-K", "eth0", "tso", "off", *tunnels, "gro", "on")


def run_in(namespace: str, *command: str, stdin: str | None = None) -> str:
    """Run a command in a namespace, and return its output. Raises LabError."""
    with enter_namespace(namespace):
        return run(*command, stdin=stdin)


def run_ip(namespace: str, *commands: str) -> None:
    """Run commands of `ip` in a namespace. Raises LabError."""
    run_in(namespace, "ip", "-batch", "-", stdin="\n".join(commands) + "\n")


def add_iptables_rules(namespace: str, rules: str) -> None:
    """Add rules in the format of iptables-save to those that exist. Raises LabError."""
    run_in(namespace, "iptables-restore", "--noflush", stdin=rules)


def write_sysctl(namespace: str, path: str, value: int) -> None:
    """Write a setting below /proc/sys/net."""
    with enter_namespace(namespace):
        Path("/proc/sys/net", path).write_text(str(value))
