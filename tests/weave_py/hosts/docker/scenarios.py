"""Steps and probes that the tests with a real Docker engine share."""

import json
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path

from lab.router import wait_until
from tests.weave_py.hosts.docker.docker_host import DockerHost

EXAMPLE = Path(__file__).parents[4] / "examples/compose"
MESH = ("-d", "weavemesh", "--ipam-driver", "weavemesh")


def pings(host, container, address):
    return "1 packets received" in host.docker("exec", container, "ping", "-c", "1", "-w", "3", address, check=False)


def resolve_name(host, name):
    return host.weave("dns-lookup", name, check=False)


def start(host: DockerHost, hosts: int = 1, *peers: str) -> None:
    """Start a router and then an engine, and wait for the network `weave`."""
    host.launch(f"--ipalloc-init=consensus={hosts}", *peers)
    host.start_engine()
    wait_until("the network weave", lambda: "weavemesh" in host.docker("network", "ls"), 60)


def derive_ipv6(address: str) -> IPv6Address:
    """Derive the IPv6 address for the prefix fd12::/64."""
    return IPv6Address(int(IPv6Address("fd12::")) + int(IPv4Address(address)))


def list_leftovers(host) -> list[str]:
    """Interfaces and addresses of containers that are gone."""
    links = [line for line in host.run("ip", "-o", "link").splitlines() if "vethwl" in line or "vethwg" in line]
    held = [line for line in host.weave("ps").splitlines() if not line.startswith("weave:expose")]
    return links + held


def snapshot_resources(host) -> tuple[set[str], int, str]:
    """Interfaces, the number of allocated addresses, and names."""
    links = {line.split()[1] for line in host.run("ip", "-o", "link").splitlines()}
    return links, json.loads(host.weave("report"))["IPAM"]["ActiveIPs"], host.weave("status", "dns")
