"""Which clients are answered, and how often."""

import asyncio
import socket
from collections import Counter
from collections.abc import Callable
from ipaddress import ip_address, ip_network
from random import Random

import pytest
from dnslib import DNSRecord

from dns.clients import COST_SLOW_PATH, QUERIES_PER_S, ClientPolicy, HostNetworks, pack_address, parse_networks
from dns.settings import NameSettings
from mesh.base.names import PeerName
from mesh.topology.peers import Topology
from tests.dns.messages import make_query, send_query
from tests.dns.names import FakeHost, serving
from tests.namespaces import namespace, run, within
from weave_py.router.names.clients import list_mesh_hosts, scan_client_networks
from weave_py.shared.ipam.ranges import Subnet


@pytest.mark.parametrize(
    ("host", "served"),
    [
        ("127.0.0.1", True), ("127.9.9.9", True), ("::1", True), ("192.0.2.1", True), ("172.17.3.4", True),
        ("fd00::5", True), ("198.51.100.7", True), ("10.1.2.3", True), ("2001:db8::5", True),
        ("192.0.2.2", False), ("172.18.0.1", False), ("10.1.2.4", False), ("fd00:0:0:1::5", False), ("8.8.8.8", False),
    ],
)  # fmt: skip
def test_only_the_host_and_served_networks_are_admitted(host: str, served: bool) -> None:
    fake_host = FakeHost("198.51.100.0/24", "10.1.2.3", " 2001:db8::1/32")
    assert fake_host.admits(host) == served
    assert fake_host.counts["refused-clients"] == (not served)
    assert fake_host.clients.refused_clients() == [host] * (not served)


def test_refused_clients_trigger_at_most_one_scan_a_second() -> None:
    fake_host = FakeHost()
    fake_host.admits("172.17.0.2")
    for number in range(1000):
        fake_host.admits(f"8.8.{number // 250}.{number % 250}")
    assert fake_host.scans == 1
    fake_host.networks.append("172.20.0.0/16")
    fake_host.now += 1.5
    assert fake_host.admits("172.20.0.2")
    assert fake_host.scans == 2
    assert len(fake_host.clients.refused_clients()) == 8
    fake_host.networks.clear()
    fake_host.now += 31
    assert not fake_host.admits("172.17.0.2"), "what went is forgotten"


def test_hanging_scan_delays_only_the_clients_that_it_may_find() -> None:
    counts, answered = Counter[str](), []
    clients = ClientPolicy(lambda: None, parse_networks(["10.32.0.0/12"]), lambda: 100.0, counts)

    def ask(host: str) -> None:
        if clients.admit(pack_address(host)):
            answered.append(host)
        else:
            clients.defer(pack_address(host), lambda: ask(host))

    for host in ("172.20.0.2", "10.32.0.1", *["192.0.2.9"] * 1000):
        ask(host)
    assert answered == ["10.32.0.1"] and 0 < counts["refused-clients"] < 1000
    clients.set_networks(HostNetworks(networks=parse_networks(["172.20.0.0/16"])))
    assert (answered, counts["refused-clients"]) == (["10.32.0.1", "172.20.0.2"], 1000)


def test_rate_limit_applies_to_containers_but_not_to_the_host() -> None:
    fake_host = FakeHost()
    assert sum(fake_host.admits("172.17.0.2") for _ in range(QUERIES_PER_S + 50)) == QUERIES_PER_S
    assert (fake_host.counts["rate-limited"], fake_host.clients.limited_clients()) == (50, ["172.17.0.2"])
    assert (
        sum(fake_host.admits("172.17.0.3", COST_SLOW_PATH) for _ in range(QUERIES_PER_S))
        == QUERIES_PER_S // COST_SLOW_PATH
    )
    assert all(fake_host.admits("192.0.2.1", COST_SLOW_PATH) for _ in range(2 * QUERIES_PER_S))
    fake_host.now += 1
    assert fake_host.admits("172.17.0.2")


@pytest.mark.parametrize("text", ["example.com", "10.0.0.0/33", "10.0.0.1:53"])
def test_invalid_client_network_is_refused_in_one_line(text: str) -> None:
    with pytest.raises(ValueError, match=rf'^invalid DNS clients "{text}", should be IP\[/PREFIX\]$'):
        NameSettings(clients=("10.1.0.0/16", text))


async def test_udp_response_has_at_most_1232_bytes() -> None:
    async with serving() as node:
        for number in range(200):
            node.service.add("many.weave.local", f"c{number}", f"10.32.1.{number}")
        for size in (1232, 4096, 65535):
            reply = await send_query(node, make_query("many.weave.local", udp_len=size))
            assert 1200 < len(reply) <= 1232
            assert DNSRecord.parse(reply).header.tc == 1
        assert len(DNSRecord.parse(await send_query(node, make_query("many.weave.local"), tcp=True)).rr) == 200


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


@pytest.mark.root
def test_scan_finds_the_container_networks_of_a_host() -> None:
    def check_networks() -> None:
        found = scan_client_networks("weave", Subnet.parse("10.32.0.0/12"))
        assert {str(network) for network in found.networks} == {
            "172.17.0.0/16", "fd00:5::/64", "10.40.1.0/24", "10.32.0.0/12"
        }  # fmt: skip
        own = {str(ip_address(packed)) for packed in found.own}
        assert {"127.0.0.1", "192.0.2.1", "172.17.0.1", "198.51.100.1", "fd00:5::1"} <= own

    in_a_host(check_networks)


@pytest.mark.root
@pytest.mark.parametrize("host", ["0.0.0.0", "127.0.0.1"])
def test_client_outside_the_served_networks_gets_no_response(host: str) -> None:
    async def scenario() -> None:
        # The service knows no address of the host, so only the loopback address is an allowed client.
        for clients, served in (((), False), (("192.0.2.0/24",), True)):
            async with serving(NameSettings(clients=clients), host=host) as node:
                node.service.add("web.weave.local", "c", "10.32.0.1")
                assert node.service.address is not None
                target = ("127.0.0.1", node.service.address[1])
                with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
                    sock.bind(("192.0.2.1", 0))
                    sock.setblocking(False)
                    sock.sendto(make_query("web.weave.local"), target)
                    # Queries are handled in order, so the refused client's was read before this response came.
                    await send_query(node, make_query("web.weave.local"))
                    if served:
                        assert len(await asyncio.get_running_loop().sock_recv(sock, 2000)) > 12
                    else:
                        with pytest.raises(BlockingIOError):
                            sock.recv(2000)
                reader, writer = await asyncio.open_connection(*target, local_addr=("192.0.2.1", 0))
                query = make_query("web.weave.local")
                writer.write(len(query).to_bytes(2, "big") + query)
                try:
                    assert bool(await reader.read(2000)) == served
                except ConnectionResetError:
                    assert not served
                writer.close()
                assert node.service.report()["RefusedClients"] == (None if served else ["192.0.2.1"])

    in_a_host(lambda: asyncio.run(scenario()))


def test_hosts_of_the_mesh_are_served() -> None:
    """On Kubernetes they masquerade their pods, which may ask any node for names."""
    topology = Topology(PeerName(1), "one", 1, rng=Random(1))
    topology.add_link(PeerName(2), "10.99.0.2:6783", outbound=True)
    topology.add_link(PeerName(3), "[fd99::3]:40123", outbound=False)
    for number, text in enumerate(("", "no address:1", "10.0.0.0/8:6783", "::/0:1", "0.0.0.0/0"), 4):
        topology.add_link(PeerName(number), text, outbound=True)
    assert list_mesh_hosts(topology) == {ip_network("10.99.0.2"), ip_network("fd99::3")}
    assert list_mesh_hosts(topology) is list_mesh_hosts(topology)
    topology.add_link(PeerName(20), "10.99.0.20:6783", outbound=True)
    assert ip_network("10.99.0.20") in list_mesh_hosts(topology)


def test_ipv4_clients_of_a_dual_stack_socket_are_judged_by_their_ipv4_address() -> None:
    clients = FakeHost().clients
    assert clients.admit(pack_address("::ffff:172.17.0.2"))
    assert not clients.admit(pack_address("::ffff:172.18.0.2"))


def test_client_of_a_new_network_is_not_reported_once_it_is_served() -> None:
    fake_host = FakeHost()
    fake_host.admits("172.17.0.2")
    fake_host.networks.append("172.20.0.0/16")
    assert not fake_host.admits("172.20.0.2")
    fake_host.now += 1.5
    assert fake_host.admits("172.20.0.2")
    assert fake_host.clients.refused_clients() == []
