"""A joined mesh for the tests of routes: a public hub, two gateways of an office's LAN, and a laptop behind NAT.

The office's LAN is on a second interface of its gateways, so that they can lose it and stay in the mesh.
"""

import contextlib
import json
import shlex
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from lab.net import run_ip
from lab.wan.gateway import Nat
from lab.wan.testbed import Wan, create_wan
from tests.console_sessions import Shell, await_success, enter_namespace, open_shell, run_ok
from weave_py.router import cni

LAN, PRINTER, INTERNET = "192.168.50.0/24", "192.168.50.9", "203.0.113.1"
GATEWAYS = {"office1": "192.168.50.1", "office2": "192.168.50.2"}
# Unlike a link that is set down, this tells no neighbour.
POWER_OFF, POWER_ON = "tc qdisc add dev eth0 root pfifo limit 0", "tc qdisc delete dev eth0 root"
# It answers each name with one address, and each connection to port 80 with the client's.
_SERVER = """
import socket, sys, threading, dnslib
host, answer = sys.argv[1:]
def serve_addresses(listener):
    while True:
        connection, client = listener.accept()
        connection.sendall(client[0].encode())
        connection.close()
threading.Thread(target=serve_addresses, args=[socket.create_server((host, 80))]).start()
names = socket.socket(type=socket.SOCK_DGRAM)
names.bind((host, 53))
while True:
    message, client = names.recvfrom(512)
    reply = dnslib.DNSRecord.parse(message).reply()
    if reply.q.qtype == 1:
        reply.add_answer(dnslib.RR(reply.q.qname, rdata=dnslib.A(answer)))
    names.sendto(reply.pack(), client)
"""
_FETCH = "import socket, sys; print(socket.create_connection((sys.argv[1], 80), 2).recv(99).decode(), end='')"
_QUERY = """import dnslib, sys
print(dnslib.DNSRecord.parse(dnslib.DNSRecord.question(sys.argv[1]).send(sys.argv[2], timeout=2)).a.rdata, end='')"""


def python(program: str, *arguments: str) -> str:
    return shlex.join((sys.executable, "-c", program, *arguments))


def serve(shell: Shell, address: str, answer: str) -> None:
    run_ok(shell, f"{python(_SERVER, address, answer)} > /dev/null &")


def is_seen_as(server: str, *addresses: str, within: str = "") -> str:
    """Return a command that succeeds if a server sees one of these as the client's address."""
    return f"{_enter(within)}{python(_FETCH, server)} | grep -xF {' '.join(f'-e {each}' for each in addresses)}"


def resolves(name: str, server: str, address: str, within: str = "") -> str:
    return f"{_enter(within)}{python(_QUERY, name, server)} | grep -xF {address}"


def _enter(namespace: str) -> str:
    return f"ip netns exec {namespace} " if namespace else ""


def read_states(shell: Shell) -> dict[tuple[str, str], str]:
    rows = json.loads(run_ok(shell, "weave route --json"))["Routes"]
    return {(row["Target"], row["Via"]): row["State"] for row in rows}


def has_state(target: str, gateway: str, state: str) -> str:
    return f"weave route | grep -E '^{target} +{gateway} +{state}'"


def add_containers(shell: Shell) -> list[str]:
    """Add a container as on Docker's default bridge, and one that is routed as a pod is. Return their namespaces."""
    script = """
    sysctl -w net.ipv4.ip_forward=1; ip link add docker0 up type bridge; ip address add 172.17.0.1/16 dev docker0
    nft 'add table ip docker; add chain ip docker nat { type nat hook postrouting priority 100; }'
    nft 'add rule ip docker nat ip saddr 172.17.0.0/16 oifname != docker0 masquerade'
    ip netns add docker; ip link add veth0 up master docker0 type veth peer eth0 netns docker
    ip -n docker address add 172.17.0.2/16 dev eth0; ip -n docker link set eth0 up
    ip -n docker route add default via 172.17.0.1
    ip netns add pod; weave attach pod; ip -n pod route add default via $(weave expose)
    """
    run_ok(shell, f"(set -e; {script.strip()})")
    return ["docker", "pod"]


def add_isolated_container(shell: Shell) -> str:
    """Add a container in a subnet that is not exposed, as podman does. Return its namespace."""
    config = {"cniVersion": "1.0.0", "name": "isolated", "type": "weave-net", "ipam": {"subnet": "10.40.0.0/24"}}
    variables = "CNI_COMMAND=ADD CNI_CONTAINERID=isolated CNI_NETNS=/run/netns/isolated CNI_IFNAME=eth0 CNI_PATH=/run"
    run_ok(shell, f"ip netns add isolated && cp {Path(cni.__file__).with_name('cni_shim')} /etc/weave-net")
    run_ok(shell, f"echo '{json.dumps(config)}' | {variables} /etc/weave-net")
    return "isolated"


class Sites(NamedTuple):
    wan: Wan
    shells: dict[str, Shell]

    def get_public_address(self, name: str) -> str:
        return next(host.public for host in self.wan.hosts if host.name == name)

    def route(self, gateway: str, targets: str) -> None:
        """Offer targets, and run the command that this prints on the hub."""
        run_ok(self.shells["hub"], run_ok(self.shells[gateway], f"weave route offer {targets}").strip())


def _connect_lan(wan: Wan) -> None:
    hosts = {host.name: host.namespace for host in wan.hosts}
    run_ip(hosts["printer"], "link add lan up type bridge", f"address add {PRINTER}/24 dev lan")
    for name, address in GATEWAYS.items():
        run_ip(hosts["printer"], f"link add {name} up master lan type veth peer lan netns {hosts[name]}")
        run_ip(hosts[name], f"address add {address}/24 dev lan", "link set lan up")


@contextlib.contextmanager
def start_sites(*, flags: str = "--systemd-resolved=false", mesh_flags: str = "") -> Iterator[Sites]:
    """The shells are those of the hosts, of `printer`, of `internet`, and of the laptop's NAT gateway, `home`."""
    with create_wan() as wan, contextlib.ExitStack() as stack:
        for name in "hub", *GATEWAYS, "printer":
            wan.add_host(name)
        laptop = wan.add_host("laptop", Nat.PORT_PRESERVING, lan_prefix="192.168.1")
        run_ip(wan.core, f"address add {INTERNET}/32 dev lo")
        _connect_lan(wan)
        namespaces = {host.name: host.namespace for host in wan.hosts}
        namespaces |= {"internet": wan.core, "home": laptop.gateway.namespace}
        shells = {name: stack.enter_context(open_shell(name, enter_namespace(ns))) for name, ns in namespaces.items()}
        serve(shells["printer"], PRINTER, PRINTER)
        serve(shells["internet"], INTERNET, INTERNET)
        for name in "hub", *GATEWAYS, "laptop":
            run_ok(shells[name], "sysctl -w net.ipv4.ip_forward=0 net.ipv4.conf.all.rp_filter=1")
            server = "192.168.1.1" if name == "laptop" else INTERNET
            run_ok(shells[name], f"rm -f /etc/resolv.conf; echo nameserver {server} > /etc/resolv.conf")
        serve(shells["home"], "192.168.1.1", wan.hosts[0].public)
        run_ok(shells["hub"], f"weave init {flags} {mesh_flags}")
        for name in GATEWAYS:
            run_ok(shells[name], f"{run_ok(shells['hub'], f'weave invite {name}').strip()} {flags}")
        await_success(shells["laptop"], "getent hosts hub.example")
        run_ok(shells["laptop"], f"{run_ok(shells['hub'], 'weave invite laptop --via hub.example').strip()} {flags}")
        yield Sites(wan, shells)
