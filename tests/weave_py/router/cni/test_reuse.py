"""A pod inherits nothing from the previous owner of its address: not the address too soon, and no conntrack entry."""

import contextlib
import itertools
import select
import socket
from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import partial
from ipaddress import ip_address
from pathlib import Path

import pytest

from lab.net import run
from lab.releases import LATEST_RELEASE
from lab.router import socket_in, wait_until
from linux.netlink.conntrack import Conntrack
from linux.netns import run_in_namespace
from tests.clusters import Cluster, cluster, mesh_links
from tests.namespaces import namespace
from tests.releases import require_release
from tests.weave_py.router.cni.plugin import CONFLIST, Plugin

pytestmark = pytest.mark.release

TIMEOUT_S = 60
SERVICE, PORT = "10.96.0.7", 5300


@dataclass(slots=True)
class Hosts:
    made: Cluster
    stack: contextlib.ExitStack
    plugins: dict[int, Plugin] = field(default_factory=dict)
    netns: dict[str, str] = field(default_factory=dict)
    numbers: Iterator[int] = field(default_factory=itertools.count)

    def start_router(self, host: int, *peers: int, build: Path | None = None) -> None:
        home = self.made.directory / f"h{host}"
        self.made.start(host, peers, f"--socket={home}/weaver.sock", "--ipalloc-range6=fd00:7::/64", build=build)
        self.plugins[host] = Plugin(home, home / "weaver.sock", home / "cni")

    def add(self, host: int, pod: str, address: str = "") -> list[str]:
        """Start a pod, and return its addresses."""
        self.netns[pod] = self.stack.enter_context(namespace())
        result = self.plugins[host].add(pod, self.netns[pod], arguments=f"IP={address}" if address else "")
        return [ip["address"].partition("/")[0] for ip in result["ips"]]

    def delete(self, host: int, pod: str) -> None:
        self.plugins[host].delete(pod, self.netns[pod])
        wait_until("the address is free", lambda: pod not in self.made.routers[host].list_allocations(), TIMEOUT_S)

    def route_service(self, host: int, endpoint: str) -> None:
        """Let the host's own packets for the Service go to an endpoint, as kube-proxy does; nowhere without one."""
        rules = "add table inet proxy; flush table inet proxy; "
        rules += (
            "add chain inet proxy out { type nat hook output priority -100; }; add rule inet proxy out ct state new"
        )
        rules += f"; add rule inet proxy out ip daddr {SERVICE} dnat ip to {endpoint}" if endpoint else ""
        name = self.made.underlay.host(host).namespace
        run("ip", "netns", "exec", name, "nft", rules)
        # The entries then outlast every wait of a test.
        run("ip", "netns", "exec", name, "sysctl", "-q", "net.netfilter.nf_conntrack_udp_timeout=3600")
        run("ip", "-n", name, "route", "replace", SERVICE, "dev", "weave")

    def open_flow(self, host: int, address: str) -> socket.socket:
        """Send a datagram from the host itself. Its source port shows which host that is."""
        family = socket.AF_INET6 if ":" in address else socket.AF_INET
        sock = self.stack.enter_context(socket_in(self.made.underlay.host(host).namespace, socket.SOCK_DGRAM, family))
        sock.bind(("", 1000 * host + next(self.numbers)))
        sock.sendto(b"first", (address, PORT))
        return sock

    def count_entries(self, host: int, *addresses: str) -> int:
        """The host's conntrack entries for its own flows to these addresses."""
        servers = {(ip_address(address).packed, PORT) for address in addresses}

        def count() -> int:
            with Conntrack() as conntrack:
                own = (one.reply for one in conntrack.list_entries() if one.original.source_port // 1000 == host)
                return sum((reply.source, reply.source_port) in servers for reply in own)

        return run_in_namespace(f"/run/netns/{self.made.underlay.host(host).namespace}", count)


@contextlib.contextmanager
def start_hosts(count: int, ipam: str) -> Iterator[Hosts]:
    with cluster(ipam=ipam) as made, contextlib.ExitStack() as stack:
        hosts = Hosts(made, stack)
        for host in range(1, count + 1):
            hosts.start_router(host, *(other for other in range(1, count + 1) if other != host))
        made.await_links(mesh_links(count))
        made.await_routes()
        yield hosts


def test_pod_gets_the_address_that_has_been_free_for_longest() -> None:
    with start_hosts(1, "10.32.0.0/29") as hosts:
        first = {pod: hosts.add(1, pod)[0] for pod in "abcd"}
        for pod in "cab":
            hosts.delete(1, pod)
        hosts.made.routers[1].stop()
        hosts.start_router(1)
        assert [hosts.add(1, pod)[0] for pod in "efgh"] == ["10.32.0.6", first["c"], first["a"], first["b"]]


def test_conntrack_entries_of_an_address_end_on_every_host_when_its_owner_changes() -> None:
    with start_hosts(2, "10.32.0.0/12") as hosts:
        old, staying = hosts.add(1, "old"), hosts.add(1, "staying")
        hosts.add(2, "gives-the-host-an-address")
        for host in (1, 2):
            hosts.route_service(host, old[0])
            for address in (SERVICE, *old, *staying):
                hosts.open_flow(host, address)
            assert (hosts.count_entries(host, *old), hosts.count_entries(host, *staying)) == (3, 2)
        hosts.delete(1, "old")
        wait_until("the entries are gone", lambda: not any(hosts.count_entries(n, *old) for n in (1, 2)), TIMEOUT_S)

        # The Service's rules outlive their endpoint for a moment.
        clients = [hosts.open_flow(host, SERVICE) for host in (1, 2)]
        for host in (1, 2):
            hosts.route_service(host, "")
        assert hosts.count_entries(2, *old) == 1
        assert hosts.add(1, "heir", old[0]) == old
        assert [hosts.count_entries(host, *old) for host in (1, 2)] == [0, 0]
        heir = hosts.stack.enter_context(socket_in(hosts.netns["heir"], socket.SOCK_DGRAM))
        heir.bind(("", PORT))
        received = set()

        def has_heard_both() -> bool:
            for host, client in enumerate(clients, 1):
                client.sendto(b"for the Service", (SERVICE, PORT))
                client.sendto(b"from %d" % host, (old[0], PORT))
            while select.select([heir], [], [], 0.05)[0]:
                received.add(heir.recv(100))
            return {b"from 1", b"from 2"} <= received

        wait_until("the heir hears both hosts", has_heard_both, TIMEOUT_S)
        assert b"for the Service" not in received
        assert [hosts.count_entries(host, *staying) for host in (1, 2)] == [2, 2]


def test_routers_of_this_and_the_latest_release_clear_each_others_addresses() -> None:
    with start_hosts(1, "10.32.0.0/12") as hosts:
        pods = {1: hosts.add(1, "pod1")}
        hosts.start_router(2, 1, build=require_release(LATEST_RELEASE))
        hosts.made.await_links(mesh_links(2))
        hosts.made.await_routes()
        pods[2] = hosts.add(2, "pod2")
        for host, other in ((1, 2), (2, 1)):
            count = partial(hosts.count_entries, other, *pods[host])
            hosts.route_service(other, pods[host][0])
            hosts.open_flow(other, SERVICE)
            assert count() == 1
            hosts.delete(host, f"pod{host}")
            wait_until("the entry is gone", lambda count=count: not count(), TIMEOUT_S)
            assert hosts.add(host, f"heir{host}", pods[host][0]) == pods[host]


def test_address_that_was_released_before_a_restart_is_cleared_for_its_next_owner() -> None:
    with start_hosts(1, "10.32.0.0/12") as hosts:
        old = hosts.add(1, "old")
        hosts.delete(1, "old")
        hosts.made.routers[1].stop()
        hosts.route_service(1, old[0])
        hosts.open_flow(1, SERVICE)
        hosts.route_service(1, "")
        assert hosts.count_entries(1, *old) == 1
        hosts.start_router(1)
        assert hosts.add(1, "heir", old[0]) == old
        assert hosts.count_entries(1, *old) == 0


def test_restart_of_a_router_deletes_only_the_entries_of_pods_that_have_ended() -> None:
    with start_hosts(2, "10.32.0.0/12") as hosts:
        old, staying = hosts.add(1, "old"), hosts.add(1, "staying")
        hosts.add(2, "gives-the-host-an-address")
        hosts.route_service(2, staying[0])
        for address in (SERVICE, *old, *staying):
            hosts.open_flow(2, address)
        hosts.made.routers[1].stop(kill=True)
        hosts.start_router(1, 2)
        hosts.made.await_links(mesh_links(2))
        hosts.made.routers[2].stop(kill=True)
        hosts.delete(1, "old")
        assert hosts.count_entries(2, *old) == 2
        hosts.start_router(2, 1)
        wait_until("the entries are gone", lambda: not hosts.count_entries(2, *old), TIMEOUT_S)
        assert hosts.count_entries(2, *staying) == 3


def test_address_is_cleared_for_its_next_owner_after_a_loss_of_state() -> None:
    with start_hosts(2, "10.32.0.0/12") as hosts:
        old, staying = hosts.add(1, "old"), hosts.add(1, "staying")
        hosts.add(2, "gives-the-host-an-address")
        for host in (1, 2):
            hosts.route_service(host, old[0])
            for address in (SERVICE, *old, *staying):
                hosts.open_flow(host, address)
        hosts.made.routers[1].stop()
        run("ip", "-n", hosts.netns["old"], "link", "delete", "eth0")
        home = hosts.made.directory / "h1"
        for file in [*home.rglob("*.db*"), *home.rglob("*sqlite*")]:
            file.unlink(missing_ok=True)
        hosts.start_router(1, 2)
        hosts.made.await_links(mesh_links(2))
        hosts.made.await_routes()
        assert hosts.add(1, "heir") == old
        assert hosts.count_entries(1, *old) == 0
        wait_until("the other host's entries are gone", lambda: not hosts.count_entries(2, *old), TIMEOUT_S)
        assert [hosts.count_entries(host, *staying) for host in (1, 2)] == [2, 2]


def test_addresses_are_cleared_after_a_reboot_without_state() -> None:
    """Nothing on such a node shows that it has had pods."""
    with start_hosts(2, "10.32.0.0/12") as hosts:
        old = [*hosts.add(1, "first"), *hosts.add(1, "second")]
        hosts.add(2, "gives-the-host-an-address")
        hosts.route_service(2, "")
        for address in old:
            hosts.open_flow(2, address)
        assert hosts.count_entries(2, *old) == len(old)
        hosts.made.routers[1].stop()
        for pod in ("first", "second"):
            run("ip", "-n", hosts.netns[pod], "link", "delete", "eth0")
        run("ip", "-n", hosts.made.underlay.host(1).namespace, "link", "delete", "weave")
        for file in (hosts.made.directory / "h1").rglob("*sqlite*"):
            file.unlink()
        hosts.start_router(1, 2)
        hosts.made.await_links(mesh_links(2))
        hosts.made.await_routes()
        assert [*hosts.add(1, "heir"), *hosts.add(1, "next")] == old
        wait_until("the other host's entries are gone", lambda: not hosts.count_entries(2, *old), TIMEOUT_S)


def test_unused_addresses_are_cleared_again_for_a_router_that_was_away() -> None:
    with start_hosts(2, "10.32.0.0/12") as hosts:
        hosts.add(2, "gives-the-host-an-address")
        hosts.route_service(2, "10.32.0.9")
        hosts.open_flow(2, SERVICE)
        hosts.made.routers[2].stop()
        hosts.add(1, "first")
        assert hosts.count_entries(2, "10.32.0.9") == 1
        hosts.start_router(2, 1)
        wait_until("the other host's entry is gone", lambda: not hosts.count_entries(2, "10.32.0.9"), TIMEOUT_S)


@pytest.mark.parametrize("collected", [0, 1])
def test_gc_releases_only_the_pods_of_its_own_bridge(collected: int) -> None:
    with start_hosts(1, "10.32.0.0/12") as hosts, namespace() as one, namespace() as two:
        run("ip", "-n", hosts.made.underlay.host(1).namespace, "link", "add", "second", "up", "type", "bridge")
        second = {**CONFLIST, "name": "second", "bridge": "second", "ipam": {"gateway": "10.32.0.200"}}
        pods = [("a" * 64, one, CONFLIST), ("b" * 64, two, second)]
        for sandbox, netns, network in pods:
            hosts.plugins[1].add(sandbox, netns, configuration=network)
        request = {**pods[collected][2], "cniVersion": "1.1.0", "cni.dev/valid-attachments": []}
        assert hosts.plugins[1].call("GC", configuration=request).status == 0
        leases = hosts.made.routers[1].list_allocations()
        kept = [(sandbox in leases, "eth0" in run("ip", "-n", netns, "link")) for sandbox, netns, _ in pods]
        assert (kept[collected], kept[1 - collected]) == ((False, False), (True, True))


@pytest.mark.parametrize("order", [("weave", "second"), ("second", "weave")])
def test_gc_keeps_the_lease_of_another_network_whose_port_is_gone(order: tuple[str, str]) -> None:
    sandboxes = {"weave": "a" * 64, "second": "b" * 64, "unknown": "c" * 64}
    with start_hosts(1, "10.32.0.0/12") as hosts, namespace() as netns:

        def collect(network: str) -> set[str]:
            request = {**CONFLIST, "name": network, "cniVersion": "1.1.0", "cni.dev/valid-attachments": []}
            assert hosts.plugins[1].call("GC", configuration=request).status == 0
            leases = hosts.made.routers[1].list_allocations()
            return {name for name, sandbox in sandboxes.items() if sandbox in leases}

        # This is a lease as earlier releases stored it.
        hosts.made.routers[1].post(f"/ip/{sandboxes['unknown']}")
        for name in ("weave", "second"):
            hosts.plugins[1].add(sandboxes[name], netns, configuration={**CONFLIST, "name": name})
            run("ip", "-n", netns, "link", "delete", "eth0")
        hosts.made.routers[1].stop()
        hosts.start_router(1)
        assert [collect(network) for network in order] == [{order[1]}, set()]
