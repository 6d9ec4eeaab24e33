"""IPv4 and IPv6 from one ring: containers on one host and on two, over each data path, with each kind of traffic."""

import socket
import struct
from collections.abc import Iterator

import pytest

from lab.net import run
from lab.router import wait_until
from lab.traffic import datagrams, lookup, ping, tcp
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.test_fastdp import all_fast
from tests.namespaces import within

RANGE = "10.32.0.0/12"
SIZES = [100, 1400, 8000]
# Of the link, for the time being.
_GROUP = "ff12::77"


def started(made: Cluster, *flags: str, password: str | None = None) -> None:
    """Two hosts with a ring."""
    made.start_all(2, *flags, password=password)
    made.await_links(mesh_links(2))
    made.routers[1].prime()
    made.await_routes()


@pytest.fixture(params=["fastdp", "sleeve", "encrypted"])
def mesh(request: pytest.FixtureRequest) -> Iterator[Cluster]:
    with cluster(ipam=RANGE, fastdp=request.param == "fastdp") as made:
        started(made, "--ipalloc-range6", "auto", password="secret" if request.param == "encrypted" else None)
        if request.param == "fastdp":
            wait_until("the kernel carries frames", lambda: all_fast(made), 30)
        yield made


def test_all_that_containers_send_each_other(mesh: Cluster) -> None:
    here, there, beside = mesh.attach(1), mesh.attach(2), mesh.attach(1, container=3)
    for other in (there, beside):
        assert [":" in address for address in other.addresses] == [False, True]
        for address in other.addresses:
            # The very first packet: no address waits for anything.
            assert ping(here.namespace, address, count=1), address
            tcp(here.namespace, other.namespace, address, 3_000_000)
            got = datagrams(here.namespace, {other.namespace: address}, address, SIZES)
            assert sorted(got[other.namespace]) == sorted(SIZES * 5), address
        assert heard(here.namespace, other.namespace) == [500] * 5


def heard(source: str, target: str) -> list[int]:
    """Sizes of the datagrams that one container sends to a group, and the other one hears."""
    group = socket.inet_pton(socket.AF_INET6, _GROUP)

    def join() -> socket.socket:
        sock = socket.socket(socket.AF_INET6, socket.SOCK_DGRAM)
        sock.bind(("::", 0))
        member = group + struct.pack("=I", socket.if_nametoindex("ethwe"))
        sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, member)
        return sock

    def speak() -> None:
        with socket.socket(socket.AF_INET6, socket.SOCK_DGRAM) as sock:
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_MULTICAST_IF, socket.if_nametoindex("ethwe"))
            for _ in range(5):
                sock.sendto(bytes(500), (_GROUP, port))

    with within(target, join) as member:
        member.settimeout(10)
        port = member.getsockname()[1]
        within(source, speak)
        return [len(member.recv(2048)) for _ in range(5)]


def test_names_and_hosts_in_both_families() -> None:
    with cluster(ipam=RANGE, dns=True) as made:
        started(made, "--ipalloc-range6", "auto")
        one, two = made.attach(1), made.attach(2)
        prefix = made.routers[1].report()["IPAM"]["Range6"]
        assert made.routers[2].report()["IPAM"]["Range6"] == prefix
        assert f"IPv6: {prefix}" in made.routers[1].weave("status")
        assert f"IPv6: {prefix}, then" in made.routers[1].weave("status", "ipam")
        assert f'weave_ipv6{{prefix="{prefix}"}} 1.0' in made.routers[1].get("/metrics")
        for number, attached in ((1, one), (2, two)):
            made.routers[number].weave("dns-add", attached.namespace, "-h", f"c{number}.weave.local")
        server = made.routers[1].name_server()
        wait_until("the name came", lambda: lookup(one.namespace, "c2.weave.local", server, kind="AAAA") != [], 30)
        assert lookup(one.namespace, "c2.weave.local", server, kind="AAAA") == [two.addresses[1]]
        assert lookup(one.namespace, "c2.weave.local", server) == [two.address]
        assert lookup(one.namespace, two.addresses[1], server, kind="X") == ["c2.weave.local."]
        assert made.routers[1].weave("dns-lookup", "c2").split() == two.addresses
        # A host has its own address in both, and containers reach others by it.
        exposed = made.routers[1].weave("expose").split()
        assert all(ping(two.namespace, address) for address in exposed)
        run("ip", "-n", one.namespace, "-6", "route", "add", "default", "via", exposed[1])
        assert ping(one.namespace, made.underlay.host(2).address6)
        # After a restart it goes on as it was.
        made.routers[1].stop(kill=True)
        made.start(1, [2], "--ipalloc-range6", "auto")
        assert ping(one.namespace, made.underlay.host(2).address6)
        assert made.routers[1].weave("ps", one.namespace).split()[2:] == [
            f"{one.address}/12",
            f"{one.addresses[1]}/108",
        ]
        assert made.routers[1].weave("hide").split() == exposed
        assert exposed[1] not in run("ip", "-n", made.underlay.host(1).namespace, "-6", "addr")
        assert made.routers[1].weave("detach", one.namespace).split() == one.addresses
        assert one.namespace not in made.routers[1].owned()


@pytest.mark.parametrize("path", ["fastdp", "sleeve"])
def test_ipv6_alone_between_hosts_without_ipv4(path: str) -> None:
    with cluster(ipam=RANGE, dns=True, fastdp=path == "fastdp") as made:
        flags = ("--ipalloc-range6", "auto", "--ip-families", "6")
        for number in (1, 2):
            host = made.underlay.host(number)
            run("ip", "-n", host.namespace, "-4", "addr", "flush", "dev", "eth0")
        for number in (1, 2):
            made.start(number, [f"[{made.underlay.host(3 - number).address6}]"], *flags)
        made.await_links(mesh_links(2))
        made.routers[1].prime()
        made.await_routes()
        one, two = made.attach(1), made.attach(2)
        assert all(":" in address for address in (*one.addresses, *two.addresses))
        assert "inet " not in run("ip", "-n", one.namespace, "addr", "show", "dev", "ethwe")
        if path == "fastdp":
            wait_until("the kernel carries frames", lambda: all_fast(made), 30)
        assert ping(one.namespace, two.address, count=1)
        tcp(one.namespace, two.namespace, two.address, 1_000_000)
        made.routers[2].weave("dns-add", two.namespace, "-h", "two.weave.local")
        server = made.routers[1].name_server()
        assert ":" in server
        wait_until("the name came", lambda: lookup(one.namespace, "two.weave.local", server, kind="AAAA") != [], 30)
        # Who lost its state finds by the addresses what its containers hold.
        held = made.routers[1].owned()[one.namespace]
        made.routers[1].stop()
        for path in made.routers[1].directory.glob("weavedata*"):
            path.unlink()
        made.start(1, [f"[{made.underlay.host(2).address6}]"], *flags)
        wait_until("it is claimed", lambda: made.routers[1].owned().get(one.namespace) == held, 60)
        assert made.routers[1].weave("detach", one.namespace).split() == one.addresses


def test_containers_of_before_and_hosts_that_differ() -> None:
    with cluster(ipam=RANGE) as made:
        started(made)
        one, two = made.attach(1), made.attach(2)
        assert "prefix" not in made.routers[1].weave("status", "agree")
        made.routers[1].stop()
        made.start(1, [2], "--ipalloc-range6", "auto")
        made.await_links(mesh_links(2))
        made.await_routes()
        assert ping(one.namespace, two.address)
        assert "1 container without IPv6" in made.routers[1].weave("doctor", check=False)
        wait_until("it is told", lambda: "gives containers no IPv6" in made.routers[1].weave("status", "agree"), 60)
        wait_until("there, too", lambda: "gives containers IPv6" in made.routers[2].weave("status", "agree"), 60)
        both = made.routers[1].weave("attach", one.namespace).split()
        assert both[0] == one.address and ":" in both[1]
        assert " without IPv6, such as" not in made.routers[1].weave("doctor", check=False)
        # Without the flag it is as before.
        made.routers[1].weave("expose")
        made.routers[1].stop()
        made.start(1, [2])
        host = made.underlay.host(1).namespace
        wait_until("the host's went", lambda: "/108" not in run("ip", "-n", host, "addr", "show", "weave"), 30)
