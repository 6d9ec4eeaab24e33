"""Behind their selectors, the guards give the verdicts of the last release, also while the two replace each other."""

import contextlib
import os
import socket
import subprocess
import sys
from ipaddress import IPv4Interface, IPv6Interface
from itertools import product

import pytest

from lab.net import inside, run, run_ip
from lab.releases import LATEST_RELEASE
from lab.router import socket_in, wait_until
from linux.nft import readback
from linux.nft.wire import NftSession
from mesh.base.config import ROUTER_PRIORITY
from tests.namespaces import namespace, within
from tests.releases import require_release
from weave_py.router.bridge.firewall import tunnel_guard
from weave_py.router.bridge.firewall.plan import FirewallPlan
from weave_py.router.bridge.firewall.rules import Firewall

COMMON = {"mesh_port": 6783, "control_port": 6784, "vxlan_port": 6784, "tracking": True}
EXPOSED = {"exposed": {IPv4Interface("10.32.0.1/24"): True}, "exposed6": {IPv6Interface("fd32::1/64"): True}}
PLANS = {
    "node": COMMON | EXPOSED | {"is_node": True, "expect_npc": True, "distrusts_net_raw": True},
    "encrypted": COMMON | EXPOSED | {"route_from": (), "distrusts_net_raw": True, "router_uid": 1000},
    "unexposed": COMMON | {"dns_only": IPv4Interface("10.32.0.1/24"), "dns_only6": IPv6Interface("fd32::1/64")},
}
# The host's end of each link, its bridge, and the numbers of the network and of the address.
LINKS = {
    "pod": ("vethwepl1", "weave", 32, 2),
    "neighbour": ("vethwepl2", "weave", 32, 3),
    "docker": ("veth3", "docker0", 17, 2),
    "peer": ("eth0", "", 99, 2),
}
PORTS = (53, 6783, 6784, 7001, 8000)
ADDRESSES = [
    address
    for network, number in ((32, 1), (99, 1), (32, 3), (17, 2), (99, 2))
    for address in (f"10.{network}.0.{number}", f"fd{network}::{number}")
]
_APPLY = """
from ipaddress import *
try:
    from weave_py.router.bridge.firewall.rules import Firewall, FirewallPlan
except ModuleNotFoundError:  # 0.4.0 has other folders.
    from weave_py.bridge.firewall.rules import Firewall, FirewallPlan
Firewall(FirewallPlan("weave", **{})).apply()
"""


@pytest.fixture
def places():
    with contextlib.ExitStack() as stack:
        names = {name: stack.enter_context(namespace()) for name in ("host", *LINKS)}
        host = names["host"]
        for place in names.values():
            run(*inside(place, "sysctl", "-w", "net.ipv6.conf.default.accept_dad=0", "net.ipv6.ip_nonlocal_bind=1"))
        run(*inside(host, "sysctl", "-w", "net.ipv4.ip_forward=1", "net.ipv6.conf.all.forwarding=1"))
        run_ip(host, "link add weave up type bridge", "link add docker0 up type bridge")
        for name, (port, bridge, net, number) in LINKS.items():
            run_ip(host, f"link add {port} up {bridge and 'master'} {bridge} type veth peer in netns {names[name]}")
            for prefix, bits in ((f"10.{net}.0.", 24), (f"fd{net}::", 64)):
                run_ip(host, f"address replace {prefix}1/{bits} dev {bridge or port}")
                addressing = (f"address add {prefix}{number}/{bits} dev in", f"route add default via {prefix}1")
                run_ip(names[name], "link set in up", *addressing)
        # All packets then pass one queue in order, and none waits for address resolution.
        stack.callback(os.sched_setaffinity, 0, allowed := os.sched_getaffinity(0))
        os.sched_setaffinity(0, {min(allowed)})
        for place, address in product(names.values(), ADDRESSES):
            run(*inside(place, "ping", "-c", "1", "-w", "60", address))
        yield names


def add_peer():
    elements = list(tunnel_guard.encode_vxlan_ports([6784, 7001]))
    for peer, local in (("10.99.0.2", "10.99.0.1"), ("fd99::2", "fd99::1")):
        elements += [tunnel_guard.encode_host(peer), tunnel_guard.encode_link(peer, local, 6784)]
        elements += [tunnel_guard.encode_endpoint(peer, port) for port in (6784, 7001)]
    with NftSession() as session:
        tunnel_guard.change_elements(session, "weave", elements)


class Probes:
    """Datagrams from each kind of sender to each address and port."""

    def __init__(self, places, stack):
        def open_socket(name, address="::", port=0):
            sock = stack.enter_context(socket_in(places[name], socket.SOCK_DGRAM, socket.AF_INET6))
            sock.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
            sock.setblocking(False)
            sock.bind((address, port))
            return sock

        self.receivers = {(name, port): open_socket(name, port=port) for name in places for port in PORTS}
        self.senders = {name: open_socket(name) for name in ("host", "pod", "docker", "peer")}
        self.senders |= {"sleeve's port": self.receivers["host", 6783], "router": open_socket("host")}
        self.senders["router"].setsockopt(socket.SOL_SOCKET, socket.SO_PRIORITY, ROUTER_PRIORITY)
        for name, source in product(("host", "peer"), ("::ffff:10.32.0.2", "fd32::2")):
            self.senders[f"{name} as {source}"] = open_socket(name, source)

    def list_delivered(self):
        for (name, sender), address, port in product(self.senders.items(), ADDRESSES, PORTS):
            with contextlib.suppress(OSError):
                target = address if ":" in address else f"::ffff:{address}"
                sender.sendto(f"{name} to {address} {port}".encode(), (target, port))
        self.senders["pod"].sendto(b"last", ("fd32::3", 8000))
        delivered = set()
        wait_until("the last datagram arrives", lambda: delivered.update(self._receive()) or "last" in delivered, 60)
        return delivered.union(self._receive())

    def _receive(self):
        for receiver in self.receivers.values():
            with contextlib.suppress(BlockingIOError):
                while True:
                    yield receiver.recv(99).decode()


@pytest.mark.release
@pytest.mark.parametrize("kind", PLANS)
def test_verdicts_stay_during_an_upgrade_and_a_rollback(places, kind):
    host, release = places["host"], require_release(LATEST_RELEASE)
    apply = inside(host, sys.executable, "-c", _APPLY.format(PLANS[kind]))
    subprocess.run(apply, cwd=release, check=True)
    within(host, add_peer)
    with contextlib.ExitStack() as stack:
        probes = Probes(places, stack)
        expected = probes.list_delivered()
        assert {"router to 10.99.0.2 6784", "peer to fd99::1 6784", "pod to 10.32.0.3 6784"} <= expected
        assert expected.isdisjoint({"host to 10.99.0.2 6784", "peer to fd99::1 7001", "pod to 10.32.0.1 6784"})
        # Unlike the release, a host refuses its mesh address and the mesh's sources to other machines.
        strangers = ("peer as ", "peer to 10.32.0.1 ", "peer to fd32::1 ") if kind == "encrypted" else ()
        left = (probe for probe in expected if " to 10.99.0.2 " not in probe and " to fd99::2 " not in probe)
        closed = {probe for probe in left if probe.startswith(strangers)}
        assert bool(closed) == bool(strangers)
        for source in (None, release, None):
            with subprocess.Popen(apply, cwd=source) as writer:
                while writer.poll() is None:
                    assert probes.list_delivered() | closed == expected
            assert (writer.returncode, probes.list_delivered()) == (0, expected if source else expected - closed)
    # What the rollback leaves must not keep the release from deleting the chains that other settings do without.
    subprocess.run((*apply[:-1], _APPLY.format(COMMON)), cwd=release, check=True)


def test_selected_ports_follow_the_peers_and_are_restored():
    def list_ports():
        return {int.from_bytes(element.key) for element in readback.list_elements("weave", tunnel_guard.ALL_PORTS)}

    def change_peers():
        (firewall := Firewall(FirewallPlan("weave", **COMMON))).apply()
        first, second = (tunnel_guard.encode_endpoint("10.99.0.2", port) for port in (7001, 7002))
        with NftSession() as session:
            tunnel_guard.change_elements(session, "weave", [first, second])
            assert list_ports() == {6783, 6784, 7001, 7002}
            tunnel_guard.change_elements(session, "weave", [], [first])
        firewall.apply()
        assert list_ports() == {6783, 6784, 7002}
        run("nft", "flush set inet weave tunnel_ports")
        assert firewall.restore_missing() == ("set inet weave tunnel_ports",)
        assert list_ports() == {6783, 6784, 7002}

    with namespace() as host:
        within(host, change_peers)
