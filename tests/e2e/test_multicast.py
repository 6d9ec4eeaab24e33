"""Multicast reaches every kind of listener that a plain Linux bridge reaches, over both data paths."""

import contextlib
import itertools
import os
import select
import socket

import pytest

from lab.net import load_factor, run
from lab.router import socket_in, wait_until
from lab.traffic import ping
from tests.clusters import Cluster, cluster
from tests.e2e.multicast import GROUP, MAC, MAC6, Site, member
from tests.namespaces import within
from weave_py.router.bridge.tap import open_control


def start(testbed: Cluster, peers: dict[int, list[int]], slow: tuple[int, ...]) -> None:
    for number, others in peers.items():
        testbed.start(number, others, "--no-discovery", *(["--no-fastdp", "--mtu", "1376"] if number in slow else []))
    testbed.await_links({n: {m for m in peers if m in peers[n] or n in peers[m]} for n in peers})
    testbed.await_routes()


@pytest.mark.gate("kernel")
@pytest.mark.parametrize("slow", [(), (2,), (1, 2, 3, 4, 5)], ids=["kernel", "the relay by sleeve", "sleeve"])
def test_every_host_receives_a_group_once_without_a_join(slow: tuple[int, ...]) -> None:
    """Host 2 is between 1, 3 and 4; host 5 is behind 1."""
    with cluster(fastdp=True) as testbed, contextlib.ExitStack() as stack:
        start(testbed, {1: [], 2: [1], 3: [2], 4: [2], 5: [1]}, slow)
        site = Site(testbed, stack)
        for source, mac in itertools.product((1, 3, 5), (MAC, MAC6, "ffffffffffff")):
            others = testbed.routers.keys() - {source}
            wait_until("all others receive it", lambda s=source, m=mac, o=others: site.reached(s, m) == o, 30)


@pytest.fixture(scope="module", params=[(), (1, 2)], ids=["kernel", "sleeve"])
def pair(request):
    """The namespaces of a container on host 1, one on host 2, and of host 2, after the routers have settled."""
    with cluster(fastdp=True) as testbed:
        start(testbed, {1: [], 2: [1]}, request.param)
        one, two = testbed.container(1), testbed.container(2)
        assert ping(one, "10.32.0.2")
        wait_until("both routers have scanned", lambda: testbed.routers[1].report()["Bindings"]["Known"] == 2, 60)
        yield one, two, testbed.routers[2].host.namespace


def receive(sock: socket.socket) -> bytes:
    sock.settimeout(10 * load_factor())
    return sock.recv(2000)


def test_a_program_that_joins_and_sends_a_request_at_once_gets_the_answer(pair):
    one, two, _ = pair
    for group in (f"239.7.0.{number}" for number in range(1, 11)):
        with member(one, group) as server, member(two, group) as client:
            client.sendto(b"request", ("10.32.0.1", 5010))
            assert receive(server) == b"request"
            server.sendto(b"answer", (group, 5010))
            assert receive(client) == b"answer"


def test_the_host_receives_a_group_that_it_joins_on_the_bridge(pair):
    one, _, host = pair
    run("ip", "-n", host, "address", "add", "10.32.0.99/12", "dev", "weave")
    with socket_in(host, socket.SOCK_DGRAM) as listener, socket_in(one, socket.SOCK_DGRAM) as sender:
        listener.bind(("", 5010))
        request = socket.inet_aton(GROUP) + socket.inet_aton("10.32.0.99")
        listener.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, request)
        sender.sendto(b"for the host", (GROUP, 5010))
        assert receive(listener) == b"for the host"
    run("ip", "-n", host, "address", "del", "10.32.0.99/12", "dev", "weave")


def test_a_virtual_machine_behind_a_tap_receives_a_group(pair):
    one, _, host = pair
    tap = within(host, lambda: open_control(1376, "vm0"))
    try:
        run("ip", "-n", host, "link", "set", "vm0", "master", "weave")
        with socket_in(one, socket.SOCK_DGRAM) as sender:
            sender.sendto(b"for the machine", ("239.7.1.1", 5010))
        wait_until(
            "the tap receives it",
            lambda: bool(select.select([tap], [], [], 0.2)[0]) and os.read(tap, 2000).endswith(b"for the machine"),
            10,
            interval=0.0,
        )
    finally:
        os.close(tap)


def test_sleeve_carries_multicast_above_its_path_mtu():
    """The containers' MTU is 65521, so they set DF and never fragment."""
    with cluster() as testbed:
        start(testbed, {1: [], 2: [1], 3: [2]}, ())
        one, three = testbed.container(1), testbed.container(3)
        assert ping(one, "10.32.0.3")
        with member(three) as listener, socket_in(one, socket.SOCK_DGRAM) as sender:
            listener.settimeout(10 * load_factor())
            for size in (1411, 4000, 4001, 20000):
                sender.sendto(bytes(size), (GROUP, 5010))
                assert len(listener.recv(65536)) == size
