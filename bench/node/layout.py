"""The size of the simulated cluster, and the names and addresses of its nodes and pods. No I/O."""

from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import NamedTuple

from lab.router import RANGE, peer_name
from mesh.base.names import parse_peer_name
from weave_py.shared.ipam.ranges import Range, Subnet
from weave_py.shared.ipam.ring import Ring

# The number and the network namespace of the real node. The benchmark's own namespace has all other nodes.
REAL_NODE, NODE_NAMESPACE = 1, "node"
HOSTS, POD_RANGE, POD_RANGE6 = IPv4Network("10.100.0.0/16"), IPv4Network(RANGE), IPv6Network("fd32::/64")
GATEWAY, API_PORT = "10.99.0.254", 6443
PODS_PER_NODE = 30
# The routers trust the whole underlay, so the password encrypts their gossip but no frames.
PASSWORD, UNDERLAY = "the password of a benchmark's mesh", IPv4Network("10.96.0.0/13")


class Load(NamedTuple):
    """A cluster. `churn` is the number of pods replaced in a second.

    The `entries` in conntrack include the open `connections`, which come from `partners` nodes.
    """

    nodes: int
    local_pods: int
    policies: int
    services: int
    entries: int
    connections: int
    partners: int
    churn: float


LOADS = {
    "empty": Load(1, 0, 1, 0, 0, 0, 0, 0.0),
    "usual": Load(50, 11, 10, 500, 10_000, 1_000, 1, 1.0),
    "large": Load(500, 110, 100, 5_000, 100_000, 50_000, 10, 10.0),
}


class Pod(NamedTuple):
    """A pod in the namespace of a `team`. It has an IPv4 address, and with dual stack the derived IPv6 address."""

    serial: int
    node: int
    team: int
    addresses: tuple[IPv4Address | IPv6Address, ...] = ()

    @property
    def name(self) -> str:
        return f"web-7d4b9c8f6d-{self.serial:05x}"

    @property
    def namespace(self) -> str:
        return f"team-{self.team}"

    @property
    def uid(self) -> str:
        return f"{self.serial:08x}-3df8-4b0d-a506-dc8257270796"

    @property
    def container_id(self) -> str:
        return f"{self.serial:08x}" * 8


def name_node(number: int) -> str:
    return f"node-{number}"


def locate_node(number: int) -> str:
    """Return the underlay address of a node."""
    return "10.99.0.1" if number == REAL_NODE else str(HOSTS[number])


def make_short_id(real_short_id: int, number: int) -> int:
    """Return the short ID of a simulated node, which must differ from the one that the real router has chosen."""
    return (real_short_id + number) % 4096


def make_mac(address: bytes) -> bytes:
    """Return the MAC address of the simulated pod with this packed address, of either family."""
    return b"\2\0" + address[-4:]


def divide_pod_range(nodes: int) -> dict[int, Range]:
    """Return each node's part of the first ring."""
    numbers = {parse_peer_name(peer_name(number)): number for number in range(1, nodes + 1)}
    return {numbers[entry.peer]: span for entry, span in Ring(Subnet.parse(RANGE)).seeded(numbers).iter_ranges()}
