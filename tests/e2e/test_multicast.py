"""Multicast reaches every kind of listener that a plain Linux bridge reaches, over both data paths."""

import contextlib
import itertools
import os
import select
import socket
import struct
import time
from collections.abc import Iterator

import pytest

from lab.net import patience, run
from lab.router import socket_in, wait_until
from lab.traffic import ping
from tests.clusters import Cluster, cluster
from tests.frames import ETHERTYPE
from tests.namespaces import within
from weave_py.host.bridge.tap import open_control

GROUP, GROUP6 = "239.7.7.7", "ff05::1:77"
MAC, MAC6 = "01005e070707", "333300010077"


@contextlib.contextmanager
def member(container: str, group: str = GROUP) -> Iterator[socket.socket]:
    """A process that has joined a group."""
    six = ":" in group
    family = socket.AF_INET6 if six else socket.AF_INET
    with socket_in(container, socket.SOCK_DGRAM, family) as sock:
        sock.bind(("", 5010))
        if six:
            wanted = socket.inet_pton(family, group) + struct.pack("@I", 0)
            sock.setsockopt(socket.IPPROTO_IPV6, socket.IPV6_JOIN_GROUP, wanted)
        else:
            wanted = socket.inet_aton(group) + bytes(4)
            sock.setsockopt(socket.IPPROTO_IP, socket.IP_ADD_MEMBERSHIP, wanted)
        yield sock


class Site:
    """Hosts with a container each that hears all frames of a type, which reach it only if its host gets them."""

    def __init__(self, made: Cluster, stack: contextlib.ExitStack) -> None:
        self.containers = {number: made.container(number) for number in made.routers}
        self.ears = {}
        for number, name in self.containers.items():
            ear = stack.enter_context(socket_in(name, socket.SOCK_RAW, socket.AF_PACKET))
            ear.bind(("ethwe", ETHERTYPE))
            ear.setblocking(False)
            self.ears[number] = ear

    def reached(self, source: int, mac: str) -> set[int]:
        """The other hosts that get a frame for a group."""
        for ear in self.ears.values():
            with contextlib.suppress(BlockingIOError):
                while True:
                    ear.recv(2000)
        frame = bytes.fromhex(mac) + b"\x02\xdd\xdd\xdd\0" + bytes((source,)) + ETHERTYPE.to_bytes(2, "big")
        self.ears[source].send(frame + bytes(50))
        time.sleep(0.15)
        found = set()
        for number, ear in self.ears.items():
            with contextlib.suppress(BlockingIOError):
                while number != source:
                    ear.recv(2000)
                    assert number not in found, f"two copies at {number}"
                    found.add(number)
        return found


def start(made: Cluster, peers: dict[int, list[int]], slow: tuple[int, ...]) -> None:
    for number, others in peers.items():
        made.start(number, others, "--no-discovery", *(["--no-fastdp", "--mtu", "1376"] if number in slow else []))
    made.await_links({n: {m for m in peers if m in peers[n] or n in peers[m]} for n in peers})
    made.await_routes()


@pytest.mark.parametrize("slow", [(), (2,), (1, 2, 3, 4, 5)], ids=["kernel", "the relay by sleeve", "sleeve"])
def test_every_host_receives_a_group_once_without_a_join(slow: tuple[int, ...]) -> None:
    """Host 2 is between 1, 3 and 4; host 5 is behind 1."""
    with cluster(fastdp=True) as made, contextlib.ExitStack() as stack:
        start(made, {1: [], 2: [1], 3: [2], 4: [2], 5: [1]}, slow)
        site = Site(made, stack)
        for source, mac in itertools.product((1, 3, 5), (MAC, MAC6, "ffffffffffff")):
            others = made.routers.keys() - {source}
            wait_until("all others receive it", lambda s=source, m=mac, o=others: site.reached(s, m) == o, 30)


@pytest.fixture(scope="module", params=[(), (1, 2)], ids=["kernel", "sleeve"])
def pair(request):
    """The namespaces of a container on host 1, one on host 2, and of host 2, after the routers have settled."""
    with cluster(fastdp=True) as made:
        start(made, {1: [], 2: [1]}, request.param)
        one, two = made.container(1), made.container(2)
        assert ping(one, "10.32.0.2")
        wait_until("both routers have scanned", lambda: made.routers[1].report()["Bindings"]["Known"] == 2, 60)
        yield one, two, made.routers[2].host.namespace


def receive(sock: socket.socket) -> bytes:
    sock.settimeout(10 * patience())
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
    with cluster() as made:
        start(made, {1: [], 2: [1], 3: [2]}, ())
        one, three = made.container(1), made.container(3)
        assert ping(one, "10.32.0.3")
        with member(three) as listener, socket_in(one, socket.SOCK_DGRAM) as sender:
            listener.settimeout(10 * patience())
            for size in (1411, 4000, 4001, 20000):
                sender.sendto(bytes(size), (GROUP, 5010))
                assert len(listener.recv(65536)) == size
