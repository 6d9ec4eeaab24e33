"""Moves a host behind a NAT gateway, which takes the host's place on the switch, and back."""

import contextlib
import json
from collections.abc import Iterator

from lab.net import Host, inside, run, run_ip
from lab.wan.gateway import Gateway, Nat

_LAN_PREFIX = "192.168.1"
LAN = f"{_LAN_PREFIX}.0/24"


@contextlib.contextmanager
def insert_gateway(switch: str, host: Host, nat: Nat) -> Iterator[Gateway]:
    """Within the `with` block, a gateway has the host's IP and MAC address, and the host has a private address."""
    namespace, port = f"{host.namespace}-gateway", f"p{host.number}"
    mac = json.loads(run("ip", "-n", host.namespace, "-json", "link", "show", "eth0"))[0]["address"]
    next_hop = json.loads(run("ip", "-n", host.namespace, "-json", "route", "show", "default"))[0]["gateway"]
    run("ip", "netns", "add", namespace)
    run(*inside(namespace, "sysctl", "-q", "net.ipv4.ip_forward=1"))
    gateway = Gateway(namespace, nat, host.address, _LAN_PREFIX)
    private = gateway.allocate_address()
    run_ip(
        switch,
        f"link set {port} netns {namespace}",
        f"link add {port} up master br0 type veth peer name wan address {mac} netns {namespace}",
    )
    run_ip(
        namespace,
        f"addr add {host.address}/24 dev wan",
        "link set wan up",
        f"addr add {_LAN_PREFIX}.1/24 dev {port}",
        f"link set {port} up",
    )
    _renumber_host(host, host.address, private, f"{_LAN_PREFIX}.1")
    yield gateway
    run_ip(switch, f"link del {port}")
    run_ip(namespace, f"link set {port} netns {switch}")
    run_ip(switch, f"link set {port} up master br0")
    _renumber_host(host, private, host.address, next_hop)
    run("ip", "netns", "del", namespace)


def _renumber_host(host: Host, old: str, new: str, next_hop: str) -> None:
    addresses = (f"addr del {old}/24 dev eth0", f"addr add {new}/24 dev eth0")
    run_ip(host.namespace, *addresses, f"route replace default via {next_hop}")
