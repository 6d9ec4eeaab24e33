"""IPv4 and IPv6 from one ring: containers on one host and on two, over each data path, with each kind of traffic."""

import socket
import struct
from collections.abc import Iterator

import pytest

from lab.net import run
from lab.router import Router, wait_until
from lab.traffic import lookup, ping, send_datagrams, send_tcp_stream
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.fast_links import all_fast
from tests.namespaces import within
from weave_py.router.bridge.expose import list_bridge_addresses, list_bridge_addresses6

RANGE = "10.32.0.0/12"
SIZES = [100, 1400, 8000]
# A transient, link-local multicast group.
_GROUP = "ff12::77"


def start_pair(testbed: Cluster, *flags: str, password: str | None = None) -> None:
    """Start two hosts and wait for their ring and routes."""
    testbed.start_all(2, *flags, password=password)
    testbed.await_links(mesh_links(2))
    testbed.routers[1].await_ring()
    testbed.await_routes()


@pytest.fixture(params=["fastdp", "sleeve", "encrypted"])
def mesh(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with cluster(ipam=RANGE, fastdp=request.param == "fastdp") as testbed:
        start_pair(testbed, "--ipalloc-range6", "auto", password="secret" if request.param == "encrypted" else None)
        if request.param == "fastdp":
            wait_until("the kernel carries frames", lambda: all_fast(testbed), 30)
        yield testbed


@pytest.mark.gate("fastdp")
def test_tcp_udp_and_multicast_pass_in_both_families(mesh: Cluster) -> None:
    here, there, beside = mesh.attach(1), mesh.attach(2), mesh.attach(1, container=3)
    for other in (there, beside):
        assert [":" in address for address in other.addresses] == [False, True]
        for address in other.addresses:
            # Even the first packet must pass: no address is tentative.
            assert ping(here.namespace, address, count=1), address
            send_tcp_stream(here.namespace, other.namespace, address, 3_000_000)
            got = send_datagrams(here.namespace, {other.namespace: address}, address, SIZES)
            assert sorted(got[other.namespace]) == sorted(SIZES * 5), address
        assert send_multicast(here.namespace, other.namespace) == [500] * 5


def send_multicast(source: str, target: str) -> list[int]:
    """Send datagrams to a multicast group, and return the sizes that the target receives."""
    group = socket.inet_pton(socket.AF_INET6, _GROUP)

    def join() -> socket.socket:
        sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        sock.bind(("::", 0))
        member = group + struct.pack("=I", socket.if_nametoindex("ethwe"))
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, member)
        return sock

    def send_probes() -> None:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sock:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, socket.if_nametoindex("ethwe"))
            for _ in range(5):
                sock.sendto(bytes(500), (_GROUP, port))

    with within(target, join) as member:
        member.settimeout(10)
        port = member.getsockname()[1]
        within(source, send_probes)
        return [len(member.recv(2048)) for _ in range(5)]


@pytest.mark.gate
def test_dns_and_exposed_hosts_work_in_both_families() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        start_pair(testbed, "--ipalloc-range6", "auto")
        one, two = testbed.attach(1), testbed.attach(2)
        prefix = testbed.routers[1].report()["IPAM"]["Range6"]
        assert testbed.routers[2].report()["IPAM"]["Range6"] == prefix
        assert f"IPv6: {prefix}" in testbed.routers[1].weave("status")
        assert f"IPv6: {prefix}, then" in testbed.routers[1].weave("status", "ipam")
        assert f'weave_ipv6{{prefix="{prefix}"}} 1.0' in testbed.routers[1].get("/metrics")
        for number, attached in ((1, one), (2, two)):
            testbed.routers[number].weave("dns-add", attached.namespace, "-h", f"c{number}.weave.local")
        server = testbed.routers[1].await_dns_address()
        wait_until(
            "the name has propagated", lambda: lookup(one.namespace, "c2.weave.local", server, kind="AAAA") != [], 30
        )
        assert lookup(one.namespace, "c2.weave.local", server, kind="AAAA") == [two.addresses[1]]
        assert lookup(one.namespace, "c2.weave.local", server) == [two.address]
        assert lookup(one.namespace, two.addresses[1], server, kind="X") == ["c2.weave.local."]
        assert testbed.routers[1].weave("dns-lookup", "c2").split() == two.addresses
        # An exposed host has an address in both families, and is the containers' gateway.
        exposed = testbed.routers[1].weave("expose").split()
        assert all(ping(two.namespace, address) for address in exposed)
        run("ip", "-n", one.namespace, "-6", "route", "add", "default", "via", exposed[1])
        assert ping(one.namespace, testbed.underlay.host(2).address6)
        # A restart changes nothing.
        testbed.routers[1].stop(kill=True)
        testbed.start(1, [2], "--ipalloc-range6", "auto")
        assert ping(one.namespace, testbed.underlay.host(2).address6)
        assert testbed.routers[1].weave("ps", one.namespace).split()[2:] == [
            f"{one.address}/12",
            f"{one.addresses[1]}/108",
        ]
        assert testbed.routers[1].weave("hide").split() == exposed
        assert exposed[1] not in run("ip", "-n", testbed.underlay.host(1).namespace, "-6", "addr")
        assert testbed.routers[1].weave("detach", one.namespace).split() == one.addresses
        assert one.namespace not in testbed.routers[1].list_allocations()


@pytest.mark.parametrize("path", ["fastdp", "sleeve"])
def test_ipv6_only_containers_communicate_over_an_ipv6_only_underlay(path: str) -> None:
    with cluster(ipam=RANGE, dns=True, fastdp=path == "fastdp") as testbed:
        flags = ("--ipalloc-range6", "auto", "--ip-families", "6")
        for number in (1, 2):
            host = testbed.underlay.host(number)
            run("ip", "-n", host.namespace, "-4", "addr", "flush", "dev", "eth0")
        for number in (1, 2):
            testbed.start(number, [f"[{testbed.underlay.host(3 - number).address6}]"], *flags)
        testbed.await_links(mesh_links(2))
        testbed.routers[1].await_ring()
        testbed.await_routes()
        one, two = testbed.attach(1), testbed.attach(2)
        assert all(":" in address for address in (*one.addresses, *two.addresses))
        assert "inet " not in run("ip", "-n", one.namespace, "addr", "show", "dev", "ethwe")
        if path == "fastdp":
            wait_until("the kernel carries frames", lambda: all_fast(testbed), 30)
        assert ping(one.namespace, two.address, count=1)
        send_tcp_stream(one.namespace, two.namespace, two.address, 1_000_000)
        testbed.routers[2].weave("dns-add", two.namespace, "-h", "two.weave.local")
        server = testbed.routers[1].await_dns_address()
        assert ":" in server
        wait_until(
            "the name has propagated", lambda: lookup(one.namespace, "two.weave.local", server, kind="AAAA") != [], 30
        )
        # A router that lost its state recovers the leases from its containers' addresses.
        held = testbed.routers[1].list_allocations()[one.namespace]
        testbed.routers[1].stop()
        for path in testbed.routers[1].directory.glob("weavedata*"):
            path.unlink()
        testbed.start(1, [f"[{testbed.underlay.host(2).address6}]"], *flags)
        wait_until(
            "the address is claimed", lambda: testbed.routers[1].list_allocations().get(one.namespace) == held, 60
        )
        assert testbed.routers[1].weave("detach", one.namespace).split() == one.addresses


def test_enabling_ipv6_on_one_host_is_reported_and_reversible() -> None:
    with cluster(ipam=RANGE) as testbed:
        start_pair(testbed)
        one, two = testbed.attach(1), testbed.attach(2)
        assert "prefix" not in testbed.routers[1].weave("status", "agree")
        testbed.routers[1].stop()
        testbed.start(1, [2], "--ipalloc-range6", "auto")
        testbed.await_links(mesh_links(2))
        testbed.await_routes()
        assert ping(one.namespace, two.address)
        assert "1 container without IPv6" in testbed.routers[1].weave("doctor", check=False)
        wait_until(
            "host 1 reports the difference",
            lambda: "gives containers no IPv6" in testbed.routers[1].weave("status", "agree"),
            60,
        )
        wait_until(
            "host 2 reports the difference",
            lambda: "gives containers IPv6" in testbed.routers[2].weave("status", "agree"),
            60,
        )
        both = testbed.routers[1].weave("attach", one.namespace).split()
        assert both[0] == one.address and ":" in both[1]
        assert " without IPv6, such as" not in testbed.routers[1].weave("doctor", check=False)
        # Without the flag, the host is IPv4-only again.
        testbed.routers[1].weave("expose")
        testbed.routers[1].stop()
        testbed.start(1, [2])
        host = testbed.underlay.host(1).namespace
        wait_until(
            "the host's IPv6 address is removed",
            lambda: "/108" not in run("ip", "-n", host, "addr", "show", "weave"),
            30,
        )


def test_containers_of_a_dropped_or_changed_prefix_are_reported() -> None:
    original = ("--ipalloc-range6", "fd12::/64")
    with cluster(ipam=RANGE) as testbed:
        router = testbed.start(1, [], *original)
        container = testbed.attach(1)
        for flags, setting in (((), "no IPv6 prefix"), (("--ipalloc-range6", "fd34::/64"), "the prefix fd34::/64")):
            router.stop()
            router = testbed.start(1, [], *flags)
            line = f"1 container with an IPv6 address such as {container.addresses[1]}, but the router has {setting}"
            wait_until("the router warns", lambda line=line: line in testbed.routers[1].log, 30)
            assert line in router.weave("doctor", check=False)
        router.weave("detach", container.namespace)
        testbed.attach(1)
        wait_until("the problem is resolved", lambda: f"Resolved: {line}" in router.log, 30)


def test_lookup_finds_an_ipv6_record_in_a_mesh_without_ipv6() -> None:
    with cluster(dns=True) as testbed:
        router = testbed.start(1, [], "--dns-listen-address", "127.0.0.1:5353")
        router.weave("dns-add", "fd00::7", "-h", "printer")
        assert router.weave("dns-lookup", "printer").split() == ["fd00::7"]


def read_bridge_addresses(router: Router) -> list[str]:
    readers = list_bridge_addresses, list_bridge_addresses6
    return within(router.host.namespace, lambda: [str(cidr) for read in readers for cidr in read("weave")])


@pytest.mark.parametrize(
    ("universe", "flags", "kept", "dns_address"),
    [
        ("10.64.0.0/16", (), [], "10.64.0.1/16"),
        ("10.64.0.0/16", ("--name", "02:00:00:00:00:77"), [], "10.64.0.1/16"),
        ("10.32.0.0/11", (), ["10.32.0.1/11"], "10.32.0.1/11"),
    ],
)
def test_changed_range_ends_the_addresses_and_names_of_the_host(
    universe: str, flags: tuple[str, ...], kept: list[str], dns_address: str
) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--ipalloc-range6", "auto")
        router.weave("expose", "-h", "gateway")
        router.await_dns_address()
        router.stop()
        testbed.ipam = universe
        router = testbed.start(1, [], "--ipalloc-range6", "auto", *flags)
        assert read_bridge_addresses(router) == kept
        router.await_ring()
        router.await_dns_address()
        assert router.list_allocations() == {"weave:expose": [dns_address]}
        assert read_bridge_addresses(router) == [dns_address]
        assert router.weave("dns-lookup", "gateway") == ""


def test_changed_prefix_renumbers_the_dns_address_and_the_names_of_the_host() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        flags = "--ip-families", "6", "--ipalloc-default-subnet", "10.32.0.0/24", "--ipalloc-range6"
        router = testbed.start(1, [], *flags, "fd12::/64")
        router.weave("expose", "net:10.33.0.0/24", "-h", "gateway")
        router.await_dns_address()
        router.stop()
        router = testbed.start(1, [], *flags, "fd34::/64")
        assert router.await_dns_address() == "fd34::a20:1"
        wait_until("the name follows", lambda: "fd34::a21:1" in router.weave("dns-lookup", "gateway"), 30)
        assert "fd12" not in router.weave("dns-lookup", "gateway")
        assert not any("fd12" in cidr for cidr in read_bridge_addresses(router))


@pytest.mark.parametrize("families", ["4,6", "6"])
def test_names_of_the_host_outlast_a_start_without_ipv6(families: str) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        flags = "--ipalloc-range6", "fd12::/64", "--ip-families", families
        router = testbed.start(1, [], *flags)

        def list_records() -> set[tuple[str, ...]]:
            return {tuple(line.split()[:2]) for line in router.weave("status", "dns").splitlines()}

        router.weave("expose", "-h", "kept")
        kept = list_records()
        assert ("kept", "fd12::a20:1") in kept
        router.weave("expose", "-h", "removed")
        router.stop()
        router = testbed.start(1, [])
        wait_until("A records remain", lambda: list_records() == {("kept", "10.32.0.1"), ("removed", "10.32.0.1")}, 30)
        router.request_ok("DELETE", "/name?fqdn=removed.weave.local")
        router.stop()
        router = testbed.start(1, [], *flags)
        wait_until("the AAAA record returns", lambda: list_records() == kept, 30)


@pytest.mark.parametrize("families", ["4,6", "6"])
def test_address_exposed_in_nested_subnets_reaches_both_over_ipv6(families: str) -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--ipalloc-range6", "fd12::/64", "--ip-families", families)
        router.weave("expose", "net:10.32.5.0/24")
        router.add_name("web.weave.local", "weave:extern", "192.0.2.1")
        server, outside = router.await_dns_address(), testbed.attach(1)
        router.weave("expose")
        assert ping(outside.namespace, "fd12::a20:501", count=1)
        assert lookup(outside.namespace, "web", server) == ["192.0.2.1"]
        router.weave("hide", "10.32.5.1/12")
        length = 108 if families == "6" else 120
        assert [cidr for cidr in read_bridge_addresses(router) if ":" in cidr] == [f"fd12::a20:501/{length}"]
        assert lookup(outside.namespace, "web", server) == ["192.0.2.1"]
