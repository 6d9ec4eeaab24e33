"""The mesh meets another network only where the operator has said so, in both directions and both IP versions."""

import contextlib
import socket
import sys
import threading
from concurrent.futures import ThreadPoolExecutor
from ipaddress import ip_interface
from typing import NamedTuple

import pytest

from lab.net import inside, run, run_ip
from lab.releases import LATEST_RELEASE
from lab.router import RANGE, socket_in, wait_until
from tests.clusters import cluster, mesh_links
from tests.kube_nodes import await_ready, kubernetes
from tests.namespaces import namespace
from tests.releases import require_release

PREFIX = "fd32::/64"
LAN = "192.168.7.0/24,fd07::/64"
GATEWAY, MACHINE = ("192.168.7.1", "fd07::1"), ("192.168.7.11", "fd07::11")
VERSIONS = (0, 1)  # indices of IPv4 and IPv6
PORT = 7


class Place(NamedTuple):
    namespace: str
    addresses: tuple[str, ...]


def list_addresses(place, interface):
    rows = run("ip", "-n", place, "-o", "address", "show", "dev", interface, "scope", "global").splitlines()
    return tuple(str(ip_interface(row.split()[3]).ip) for row in rows)


def connect_lan(host, machine, ranges=(RANGE, PREFIX)):
    """Give a host that forwards a LAN, in which a machine has routes to the mesh through it."""
    settings = ("ipv4.ip_forward=1", "ipv6.conf.all.forwarding=1", "ipv4.conf.all.rp_filter=0")
    run(*inside(host, "sysctl", "-qw", *(f"net.{one}" for one in (*settings, "ipv4.conf.default.rp_filter=0"))))
    run_ip(host, f"link add lan type veth peer name eth0 netns {machine}")
    for place, link, (ipv4, ipv6) in ((host, "lan", GATEWAY), (machine, "eth0", MACHINE)):
        run_ip(place, f"addr add {ipv4}/24 dev {link}", f"addr add {ipv6}/64 dev {link} nodad", f"link set {link} up")
    run_ip(machine, *(f"route add {net} via {gateway}" for net, gateway in zip(ranges, GATEWAY, strict=False)))
    return Place(machine, MACHINE)


@contextlib.contextmanager
def open_sockets(source, target, address, sender=""):
    family = socket.AF_INET6 if ":" in address else socket.AF_INET
    with socket_in(source, socket.SOCK_DGRAM, family) as client, socket_in(target, socket.SOCK_DGRAM, family) as server:
        client.setsockopt(socket.SOL_IP, socket.IP_TRANSPARENT, 1)
        client.bind((sender, 0))
        server.bind((address, PORT))
        client.settimeout(0.1), server.settimeout(0.1)
        yield client, server


def await_exchange(source, target, version, address=""):
    def is_answered():
        with contextlib.suppress(TimeoutError):
            client.sendto(b"request", (address, PORT))
            server.sendto(*server.recvfrom(16))
            return client.recv(16)

    address = address or target.addresses[version]
    with open_sockets(source.namespace, target.namespace, address) as (client, server):
        wait_until(f"{address} answers {source.namespace}", is_answered, 60)


def await_forwarded(source, front, target):
    with open_sockets(source.namespace, target.namespace, target.addresses[0]) as (client, server):
        client.settimeout(60), server.settimeout(60)
        client.sendto(b"request", (front, PORT))
        server.sendto(*server.recvfrom(16))
        assert client.recv(16) == b"request"


def assert_refused(router, counter, source, target, address, sender=""):
    """The router counts more datagrams of one flow than the flow cache needs to learn it, and none arrives."""

    def count():
        return router.report()["Exposure"][counter]

    def is_counted():
        for _ in range(10):
            client.sendto(b"request", (address, PORT))
        with pytest.raises(TimeoutError):
            server.recv(16)
        return count() >= before + 20

    before = count()
    with open_sockets(source.namespace, target.namespace, address, sender) as (client, server):
        wait_until(f"datagrams to {address} are refused", is_counted, 60)


class Site:
    """A hub, and a laptop with a container and a LAN. The hub has routes to that LAN through the laptop."""

    def __init__(self, testbed, machine):
        self.testbed = testbed
        self.machine = connect_lan(testbed.underlay.host(2).namespace, machine)
        self._start(1)
        self.router = self._start(2)
        self.hub, self.laptop = map(self._expose, (1, 2))
        attached = testbed.attach(2)
        self.container = Place(attached.namespace, tuple(attached.addresses))
        run_ip(attached.namespace, *(f"route add default via {address}" for address in self.laptop.addresses))
        routes = zip(LAN.split(","), self.laptop.addresses, strict=True)
        run_ip(self.hub.namespace, *(f"route add {net} via {gateway}" for net, gateway in routes))
        for version in VERSIONS:
            await_exchange(self.hub, self.laptop, version)

    def _start(self, number, *flags, build=None):
        # Frames in the clear let fastdp run on a kernel without ESP.
        common = (f"--ipalloc-range6={PREFIX}", "--trusted-subnets=10.99.0.0/24")
        return self.testbed.start(number, [1] * (number - 1), *common, *flags, password="s3cret", build=build)

    def _expose(self, number):
        self.testbed.routers[number].weave("expose")
        host = self.testbed.underlay.host(number).namespace
        return Place(host, list_addresses(host, "weave"))

    def restart(self, *flags, build=None):
        self.router.stop()
        self.router = self._start(2, *flags, build=build)


@contextlib.contextmanager
def open_site(*, fastdp=False):
    with cluster(ipam=RANGE, fastdp=fastdp) as testbed, namespace() as machine:
        yield Site(testbed, machine)


@pytest.mark.gate
def test_neighbour_reaches_the_mesh_address_of_a_host_only_from_a_named_network():
    with open_site() as site:
        for version in VERSIONS:
            address = site.laptop.addresses[version]
            assert_refused(site.router, "NotRouted", site.machine, site.laptop, address)
            await_exchange(site.machine, site.laptop, version, GATEWAY[version])
            for member in (site.laptop, site.container, site.hub):
                await_exchange(member, site.laptop, version)
        assert "--route-from NETWORK" in site.router.weave("doctor", check=False)
        site.restart(f"--route-from={LAN}")
        for version in VERSIONS:
            await_exchange(site.machine, site.laptop, version)
            await_exchange(site.machine, site.hub, version)


def test_exposed_address_of_the_uplink_stays_open_unlike_a_mesh_address_on_the_uplink():
    with open_site() as site:
        # A DHCP server could assign this.
        run_ip(site.laptop.namespace, f"addr add {site.laptop.addresses[0]}/32 dev lan")
        site.router.weave("expose", f"{GATEWAY[0]}/24")
        for _ in range(2):
            await_exchange(site.machine, site.laptop, 0, GATEWAY[0])
            assert_refused(site.router, "NotRouted", site.machine, site.laptop, site.laptop.addresses[0])
            site.restart()


def test_packets_that_direct_routing_leaves_over_are_refused_without_blaming_other_machines():
    with open_site(fastdp=True) as site:
        site.restart("--direct-routing=auto")
        for address, sender in zip(site.laptop.addresses, site.hub.addresses, strict=True):
            with open_sockets(site.machine.namespace, site.laptop.namespace, address, sender) as (client, server):
                for _ in range(5):
                    client.sendto(b"request", (address, PORT))
                    with pytest.raises(TimeoutError):
                        server.recv(16)
        assert site.router.report()["Exposure"]["NotRouted"] == 0
        rules = run(*inside(site.laptop.namespace, "nft", "list", "chain", "inet", "weave", "off_bridge"))
        assert "counter packets 10 " in rules


def test_source_in_the_mesh_is_refused_from_the_lan_unless_the_host_routes_it_there():
    with open_site() as site:
        for version in VERSIONS:
            for address in (site.laptop.addresses[version], GATEWAY[version]):
                assert_refused(
                    site.router, "NotRouted", site.machine, site.laptop, address, site.hub.addresses[version]
                )
        run_ip(site.laptop.namespace, "addr add 10.47.7.1/24 dev lan")
        run_ip(site.machine.namespace, "addr add 10.47.7.11/24 dev eth0")
        await_exchange(site.machine, site.laptop, 0, "10.47.7.1")


@pytest.mark.parametrize("fastdp", [False, True], ids=["sleeve", "fastdp"])
@pytest.mark.parametrize("br_netfilter", [0, 1])
def test_member_reaches_the_lan_of_another_host_only_if_that_names_it(fastdp, br_netfilter):
    with open_site(fastdp=fastdp) as site:
        assert ("fastdp" in site.router.weave("status", "connections")) == fastdp
        settings = (f"net.bridge.bridge-nf-call-{name}={br_netfilter}" for name in ("iptables", "ip6tables"))
        run(*inside(site.laptop.namespace, "sysctl", "-qw", *settings))
        run(*inside(site.laptop.namespace, "iptables", "-P", "FORWARD", "DROP"))
        for version in VERSIONS:
            await_exchange(site.container, site.machine, version)
            assert_refused(site.router, "NotRoutedOut", site.hub, site.machine, MACHINE[version])
        findings = site.router.weave("doctor", check=False)
        assert "--route-to NETWORK" in findings and "--route-from" not in findings
        site.restart("--route-to=192.168.7.0/24")
        await_exchange(site.hub, site.machine, 0)
        assert_refused(site.router, "NotRoutedOut", site.hub, site.machine, MACHINE[1])
        site.restart("--route-to=fd07::/64")
        await_exchange(site.hub, site.machine, 1)
        assert_refused(site.router, "NotRoutedOut", site.hub, site.machine, MACHINE[0])


def test_lan_stays_closed_if_a_vpn_resets_marks_and_after_a_flush():
    with open_site() as site:
        host = site.laptop.namespace
        run(*inside(host, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=0"))
        run(*inside(host, "nft", "flush ruleset"))
        wait_until("the rules are back", lambda: "from_tunnel" in run(*inside(host, "nft", "list ruleset")), 60)
        # wg-quick has this rule.
        chain = (
            "chain premangle { type filter hook prerouting priority mangle; meta l4proto udp meta mark set ct mark; }"
        )
        run(*inside(host, "nft", f"table ip vpn {{ {chain}; }}"))
        assert_refused(site.router, "NotRoutedOut", site.hub, site.machine, MACHINE[0])
        await_exchange(site.container, site.machine, 0)


def test_forwarded_ports_cross_in_both_directions():
    with open_site() as site:
        inbound = f"iifname lan udp dport {PORT} dnat to {site.hub.addresses[0]}"
        outbound = f"iifname weave udp dport {PORT} dnat to {MACHINE[0]}"
        chain = f"chain ports {{ type nat hook prerouting priority dstnat; {inbound}; {outbound}; }}"
        run(*inside(site.laptop.namespace, "nft", f"table ip mine {{ {chain}; }}"))
        await_forwarded(site.machine, GATEWAY[0], site.hub)
        await_forwarded(site.hub, site.laptop.addresses[0], site.machine)


def test_port_that_is_published_on_the_mesh_address_is_closed_to_networks_that_are_not_named():
    def is_refused():
        before = site.router.report()["Exposure"]["NotRouted"]
        client.sendto(b"request", (published, PORT))
        with pytest.raises(TimeoutError):
            server.recv(16)
        return site.router.report()["Exposure"]["NotRouted"] > before

    with open_site() as site:
        published, backend = site.laptop.addresses[0], site.container.addresses[0]
        rules = (
            f"ip daddr {front} udp dport {PORT} dnat to {to}"
            for front, to in ((published, backend), (GATEWAY[0], published))
        )
        chain = f"chain ports {{ type nat hook prerouting priority dstnat; {'; '.join(rules)}; }}"
        run(*inside(site.laptop.namespace, "nft", f"table ip mine {{ {chain}; }}"))
        await_forwarded(site.machine, GATEWAY[0], site.laptop)
        with open_sockets(site.machine.namespace, site.container.namespace, backend) as (client, server):
            wait_until("a new connection is refused", is_refused, 60)
            site.restart(f"--route-from={LAN}")
            client.sendto(b"request", (published, PORT))
            server.settimeout(60)
            server.sendto(*server.recvfrom(16))
            server.settimeout(0.1)
            site.restart()
            wait_until("the open connection is refused", is_refused, 60)


def test_last_release_routes_as_before_after_a_rollback_and_the_upgrade_closes_again():
    with open_site() as site:
        site.restart(build=require_release(LATEST_RELEASE))
        for version in VERSIONS:
            await_exchange(site.hub, site.machine, version)
            await_exchange(site.machine, site.laptop, version)
        assert "ERRO" not in site.router.log and "from_tunnel" not in run(
            *inside(site.laptop.namespace, "nft", "list ruleset")
        )
        site.restart()
        assert_refused(site.router, "NotRoutedOut", site.hub, site.machine, MACHINE[0])
        assert_refused(site.router, "NotRouted", site.machine, site.laptop, site.laptop.addresses[0])


# --- Kubernetes ---


@pytest.fixture
def kube(tmp_path):
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, tmp_path) as kube:
        yield kube


def start_node(kube, number, **environment):
    return kube.start(number, WEAVE_PASSWORD="s3cret", **environment)


def add_machine_as_node(kube):
    status = {"addresses": [{"type": "InternalIP", "address": MACHINE[0]}]}
    kube.api.objects.put("nodes", {"metadata": {"name": "control-plane"}, "status": status})


def test_node_routes_only_the_cluster_and_named_networks_to_pods(kube):
    with namespace() as lan:
        machine = connect_lan(kube.testbed.underlay.host(1).namespace, lan, (RANGE,))
        kube.add(1), kube.add(2)
        node, _ = (start_node(kube, number) for number in (1, 2))
        kube.testbed.await_links(mesh_links(2))
        attached = kube.testbed.attach(2)
        pod = Place(attached.namespace, tuple(attached.addresses))
        await_exchange(Place(node.host.namespace, ()), pod, 0)
        assert_refused(node, "NotRouted", machine, pod, pod.addresses[0])
        assert "--route-from NETWORK (Helm: routeFrom; manifest: WEAVE_ROUTE_FROM)" in " ".join(
            node.weave("doctor", check=False).split()
        )

        add_machine_as_node(kube)
        await_exchange(machine, pod, 0)
        kube.api.objects.remove("nodes", "control-plane")
        list_nodes = inside(node.host.namespace, "nft", "list set inet weave nodes")
        wait_until("the Node is forgotten", lambda: MACHINE[0] not in run(*list_nodes), 60)
        assert_refused(node, "NotRouted", machine, pod, pod.addresses[0])

        node.stop()
        node = start_node(kube, 1, WEAVE_ROUTE_FROM="192.168.7.0/24")
        await_exchange(machine, pod, 0)

        node.stop()
        labels = {"kubernetes.io/service-name": "kubernetes"}
        metadata = {"name": "kubernetes", "namespace": "default", "labels": labels}
        kube.api.objects.put("endpointslices", {"metadata": metadata, "endpoints": [{"addresses": [MACHINE[0]]}]})
        start_node(kube, 1)
        await_exchange(machine, pod, 0)


def test_nodes_keep_their_way_through_an_upgrade_and_a_reboot_without_the_api_server(kube):
    def restart(*, has_api, **environment):
        kube.testbed.routers[1].stop()
        run_ip(host, f"route {'del' if has_api else 'replace'} prohibit 10.99.0.254")
        return start_node(kube, 1, **environment)

    def count_rules():
        return run(*inside(host, "nft", "list ruleset")).count("jump into_mesh")

    with namespace() as lan:
        host, release = kube.testbed.underlay.host(1).namespace, str(require_release(LATEST_RELEASE))
        machine, stranger = connect_lan(host, lan, (RANGE,)), "192.168.7.12"
        run_ip(lan, f"addr add {stranger}/24 dev eth0")
        last_release = {"program": ("env", "-C", release, sys.executable, "-m", "weave_py.programs.kube")}
        kube.add(1), add_machine_as_node(kube)
        await_ready(start_node(kube, 1, IPALLOC_INIT="consensus=1", KUBE_PEERS=" ", **last_release))
        attached = kube.testbed.attach(1)
        pod = Place(attached.namespace, tuple(attached.addresses))
        wait_until("the node is exposed", lambda: list_addresses(host, "weave"), 60)
        run_ip(pod.namespace, f"route add default via {list_addresses(host, 'weave')[0]}")
        await_exchange(machine, pod, 0)

        with sending(machine, pod):
            restart(has_api=False)
            assert not count_rules()
            node = restart(has_api=True)
            wait_until("the Nodes are listed", count_rules, 60)
            assert_refused(node, "NotRouted", machine, pod, pod.addresses[0], stranger)
            restart(has_api=False)
            restart(has_api=True, **last_release)
            assert not count_rules()
            node = restart(has_api=False)
        assert "unable to write" not in node.log

        node.stop()
        run(*inside(host, "nft", "flush ruleset"))
        node = restart(has_api=False)
        await_exchange(machine, pod, 0)
        assert_refused(node, "NotRouted", machine, pod, pod.addresses[0], stranger)


@contextlib.contextmanager
def sending(source, target):
    """Exchange datagrams one after the other throughout the block. None may be lost."""

    def exchange():
        while not done.wait(0.005):
            client.sendto(b"request", server.getsockname())
            server.sendto(*server.recvfrom(16))
            client.recv(16)

    done = threading.Event()
    with (
        socket_in(source.namespace, socket.SOCK_DGRAM) as client,
        socket_in(target.namespace, socket.SOCK_DGRAM) as server,
        ThreadPoolExecutor(1) as thread,
    ):
        server.bind((target.addresses[0], PORT + 1))
        client.settimeout(30), server.settimeout(30)
        exchanges = thread.submit(exchange)
        try:
            yield
        finally:
            done.set()
        exchanges.result()
