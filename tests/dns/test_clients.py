"""Which clients are answered, and how often."""

import asyncio
import os
import socket
from collections import Counter
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from random import Random

import pytest
from dnslib import DNSRecord

from dns.clients import COST_OTHER, QUESTIONS_PER_S, Clients, Neighbourhood, parse_networks
from dns.service import NameSettings
from mesh.base.names import PeerName
from mesh.topology.peers import Topology
from tests.dns.names import serving
from tests.dns.test_answers import ask, question
from tests.namespaces import namespace, run, within
from weave_py.daemon.components.dns_clients import mesh_hosts, neighbourhood
from weave_py.ipam.ranges import Subnet


class Place:
    """A host, its clock, and how often somebody looked around."""

    def __init__(self, *always: str) -> None:
        self.now = 100.0
        self.looks = 0
        self.networks = ["172.17.0.0/16", "fd00::/64"]
        self.counts: Counter[str] = Counter()
        self.clients = Clients(self.look, parse_networks(always), lambda: self.now, self.counts)

    def look(self) -> Neighbourhood:
        self.looks += 1
        own = frozenset(ip_address(text).packed for text in ("192.0.2.1", "::1"))
        return Neighbourhood(own, tuple(map(ip_network, self.networks)))

    def admits(self, host: str, cost: int = 1) -> bool:
        return self.clients.admit(ip_address(host).packed, cost)


@pytest.mark.parametrize(
    ("host", "served"),
    [
        ("127.0.0.1", True), ("127.9.9.9", True), ("::1", True), ("192.0.2.1", True), ("172.17.3.4", True),
        ("fd00::5", True), ("198.51.100.7", True), ("10.1.2.3", True), ("2001:db8::5", True),
        ("192.0.2.2", False), ("172.18.0.1", False), ("10.1.2.4", False), ("fd00:0:0:1::5", False), ("8.8.8.8", False),
    ],
)  # fmt: skip
def test_networks_that_are_served(host: str, served: bool) -> None:
    place = Place("198.51.100.0/24", "10.1.2.3", " 2001:db8::1/32")
    assert place.admits(host) == served
    assert place.counts["refused-clients"] == (not served)
    assert place.clients.strangers() == [host] * (not served)


def test_a_new_network_is_found_and_strangers_cost_no_look_each() -> None:
    place = Place()
    place.admits("172.17.0.2")
    for number in range(1000):
        place.admits(f"8.8.{number // 250}.{number % 250}")
    assert place.looks == 1
    place.networks.append("172.20.0.0/16")
    place.now += 1.5
    assert place.admits("172.20.0.2")
    assert place.looks == 2
    assert len(place.clients.strangers()) == 8
    place.networks.clear()
    place.now += 31
    assert not place.admits("172.17.0.2"), "what went is forgotten"


def test_a_client_has_a_rate_and_the_host_has_none() -> None:
    place = Place()
    assert sum(place.admits("172.17.0.2") for _ in range(QUESTIONS_PER_S + 50)) == QUESTIONS_PER_S
    assert (place.counts["rate-limited"], place.clients.busy()) == (50, ["172.17.0.2"])
    assert sum(place.admits("172.17.0.3", COST_OTHER) for _ in range(QUESTIONS_PER_S)) == QUESTIONS_PER_S // COST_OTHER
    assert all(place.admits("192.0.2.1", COST_OTHER) for _ in range(2 * QUESTIONS_PER_S))
    place.now += 1
    assert place.admits("172.17.0.2")


@pytest.mark.parametrize("text", ["example.com", "10.0.0.0/33", "10.0.0.1:53"])
def test_what_is_no_network_is_refused_in_one_line(text: str) -> None:
    with pytest.raises(ValueError, match=rf'^invalid DNS clients "{text}", should be IP\[/PREFIX\]$'):
        NameSettings(clients=("10.1.0.0/16", text))


async def test_an_answer_over_udp_is_of_1232_octets_at_most() -> None:
    async with serving() as node:
        for number in range(200):
            node.service.add("many.weave.local", f"c{number}", f"10.32.1.{number}")
        for size in (1232, 4096, 65535):
            reply = await ask(node, question("many.weave.local", udp_len=size))
            assert 1200 < len(reply) <= 1232
            assert DNSRecord.parse(reply).header.tc == 1
        assert len(DNSRecord.parse(await ask(node, question("many.weave.local"), tcp=True)).rr) == 200


def in_a_host(work: Callable[[], None]) -> None:
    """With Docker's bridge, one that reaches other hosts, the overlay's, and a network card."""
    with namespace() as name:
        for line in (
            "link add docker0 type bridge", "link add weave type bridge", "link add br0 type bridge",
            "link add eth0 type veth peer uplink", "link add t2 type vxlan id 6 dstport 4790 local 192.0.2.1",
            "link set t2 master br0", "link add v1 type veth peer v2", "link set v1 master docker0",
            "link add t1 type vxlan id 5 dstport 4789 local 192.0.2.1", "link set t1 master weave",
            "addr add 172.17.0.1/16 dev docker0", "addr add 10.40.1.1/24 dev weave", "addr add 198.51.100.1/24 dev br0",
            "addr add 192.0.2.1/24 dev eth0", "addr add fd00:5::1/64 dev docker0 nodad",
        ):  # fmt: skip
            run("ip", "-n", name, *line.split())
        within(name, work)


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces: needs root")
def test_containers_of_a_host_are_found() -> None:
    def look() -> None:
        found = neighbourhood("weave", Subnet.parse("10.32.0.0/12"))
        assert {str(network) for network in found.networks} == {
            "172.17.0.0/16", "fd00:5::/64", "10.40.1.0/24", "10.32.0.0/12"
        }  # fmt: skip
        own = {str(ip_address(packed)) for packed in found.own}
        assert {"127.0.0.1", "192.0.2.1", "172.17.0.1", "198.51.100.1", "fd00:5::1"} <= own

    in_a_host(look)


@pytest.mark.skipif(os.geteuid() != 0, reason="makes network namespaces: needs root")
@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1"])
def test_a_stranger_gets_no_answer(host: str) -> None:
    async def scenario() -> None:
        # The service is told of no address of the host's: any but the loopback's is a stranger's.
        for clients, served in (((), False), (("192.0.2.0/24",), True)):
            async with serving(NameSettings(clients=clients), host=host) as node:
                node.service.add("web.weave.local", "c", "10.32.0.1")
                assert node.service.address is not None
                target = ("127.0.0.1", node.service.address[1])
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                    sock.bind(("192.0.2.1", 0))
                    sock.setblocking(False)
                    sock.sendto(question("web.weave.local"), target)
                    # Answered in turn: the stranger's question was read before this one's answer came.
                    await ask(node, question("web.weave.local"))
                    if served:
                        assert len(await asyncio.get_running_loop().sock_recv(sock, 2000)) > 12
                    else:
                        with pytest.raises(BlockingIOError):
                            sock.recv(2000)
                reader, writer = await asyncio.open_connection(*target, local_addr=("192.0.2.1", 0))
                query = question("web.weave.local")
                writer.write(len(query).to_bytes(2, "big") + query)
                try:
                    assert bool(await reader.read(2000)) == served
                except ConnectionResetError:
                    assert not served
                writer.close()
                assert node.service.report()["RefusedClients"] == (None if served else ["192.0.2.1"])

    in_a_host(lambda: asyncio.run(scenario()))


def test_the_meshs_hosts_are_served() -> None:
    """On Kubernetes they masquerade their pods, which may ask any node for names."""
    topology = Topology(PeerName(1), "one", 1, rng=Random(1))
    topology.add_link(PeerName(2), "10.99.0.2:6783", outbound=True)
    topology.add_link(PeerName(3), "[fd99::3]:40123", outbound=False)
    for number, text in enumerate(("", "no address:1", "10.0.0.0/8:6783", "::/0:1", "0.0.0.0/0"), 4):
        topology.add_link(PeerName(number), text, outbound=True)
    assert mesh_hosts(topology) == {ip_network("10.99.0.2"), ip_network("fd99::3")}
