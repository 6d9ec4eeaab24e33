"""Frames of a multicast group go only to hosts with members, over both data paths."""

import contextlib
import socket
import struct
import time
from collections.abc import Iterator

import pytest

from lab.router import socket_in, wait_until
from tests.clusters import Cluster, cluster, mesh_links
from tests.frames import ETHERTYPE
from tests.traffic import everything_passes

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


@pytest.mark.parametrize(
    "slow", [pytest.param((), marks=pytest.mark.slow), (3,), (1, 2, 3, 4)], ids=["kernel", "one by sleeve", "sleeve"]
)
def test_only_members_hosts_get_a_groups_frames(slow: tuple[int, ...]) -> None:
    with cluster(fastdp=True) as made, contextlib.ExitStack() as stack:
        for number in (1, 2, 3, 4):
            flags = ["--no-fastdp", "--mtu", "1376"] if number in slow else []
            made.start(number, range(1, number), *flags)
        made.await_links(mesh_links(4))
        site = Site(made, stack)
        made.await_routes()
        for mac in (MAC, MAC6):
            wait_until("nobody gets it", lambda m=mac: site.reached(1, m) == set(), 30)  # type: ignore[misc]
        assert site.reached(1, "ffffffffffff") == site.reached(1, "01005e0000fb") == {2, 3, 4}
        for group, mac in ((GROUP, MAC), (GROUP6, MAC6)):
            with member(site.containers[3], group):
                begun = time.monotonic()
                wait_until("the member's host", lambda m=mac: site.reached(1, m) == {3}, 10, 0.0)  # type: ignore[misc]
                assert time.monotonic() - begun < 2.0
                wait_until("from every host", lambda m=mac: site.reached(4, m) == {3}, 10)  # type: ignore[misc]
                with member(site.containers[2], group):
                    wait_until("both", lambda m=mac: site.reached(1, m) == {2, 3}, 10)  # type: ignore[misc]
            wait_until("all have left", lambda m=mac: site.reached(1, m) == set(), 10)  # type: ignore[misc]
        everything_passes(site.containers, 100_000)


@pytest.mark.parametrize("slow", [(), (2,), (1, 2, 3, 4, 5)], ids=["kernel", "the relay by sleeve", "sleeve"])
def test_relays_pass_a_groups_frames_on_towards_members_only(slow: tuple[int, ...]) -> None:
    """Host 2 is between 1, 3 and 4; host 5 is behind 1."""
    with cluster(fastdp=True) as made, contextlib.ExitStack() as stack:
        for number, peers in {1: [], 2: [1], 3: [2], 4: [2], 5: [1]}.items():
            made.start(number, peers, "--no-discovery", *(["--no-fastdp", "--mtu", "1376"] if number in slow else []))
        made.await_links({1: {2, 5}, 2: {1, 3, 4}, 3: {2}, 4: {2}, 5: {1}})
        site = Site(made, stack)
        made.await_routes()
        wait_until("nobody gets it", lambda: site.reached(1, MAC) == set(), 30)
        for group, mac in ((GROUP, MAC), (GROUP6, MAC6)):
            with member(site.containers[4], group):
                for source, reached in {1: {2, 4}, 5: {1, 2, 4}, 3: {2, 4}}.items():
                    wait_until("on the way to it", lambda s=source, m=mac, r=reached: site.reached(s, m) == r, 10)
                with member(site.containers[3], group):
                    wait_until("both", lambda m=mac: site.reached(1, m) == {2, 3, 4}, 10)
                wait_until("one has left", lambda m=mac: site.reached(1, m) == {2, 4}, 10)
                assert site.reached(1, "ffffffffffff") == site.reached(1, "01005e0000fb") == {2, 3, 4, 5}


def test_joined_before_the_router_started() -> None:
    with cluster(fastdp=True) as made, contextlib.ExitStack() as stack:
        made.start_all(3)
        made.await_links(mesh_links(3))
        site = Site(made, stack)
        made.await_routes()
        stack.enter_context(member(site.containers[2]))
        wait_until("the member's host", lambda: site.reached(1, MAC) == {2}, 30)
        for kill in (True, False):
            made.routers[2].stop(kill=kill)
            made.start(2, [1, 3])
            made.await_links(mesh_links(3))
            made.await_routes()
            for _ in range(30):
                assert 2 in site.reached(1, MAC)
        wait_until("only there", lambda: site.reached(1, MAC) == {2}, 30)
