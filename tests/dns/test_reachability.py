"""Answers contain the addresses in the client's networks, also for containers without a route to the server."""

import asyncio
import contextlib
import socket
import threading
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator
from ipaddress import ip_address, ip_network

import pytest
from dnslib import RCODE, DNSRecord

from dns.interfaces import HOST_CONTAINER, STATIC_CONTAINER
from dns.reachability import UNKNOWN_SCOPE, Scope, make_scope
from dns.settings import NameSettings
from linux.netlink.peer_addresses import MAX_ADDRESSES
from tests.dns.messages import make_query, send_query
from tests.dns.names import LOG, Node
from tests.dns.upstreams import LoopbackServer
from tests.namespaces import namespace, run, within
from tests.weave_py.shared.ipam.hub import until
from weave_py.hosts.docker import dns_internal
from weave_py.hosts.docker.dns_internal import InternalNetworks
from weave_py.router.bridge.host_model import HostModel
from weave_py.router.bridge.ports.docker_port import DockerPort, derive_port_name
from weave_py.router.names import networks as dns_networks
from weave_py.router.names.networks import ContainerNetworks, scan_scopes

SHOP, BLOG, BLOG6, LEGACY = "10.40.0.2", "10.41.0.2", "fd12::a29:2", "192.0.2.7"
SERVER = "172.17.0.1"


def scope_of(*networks: str) -> Scope:
    return make_scope(map(ip_network, networks))


def addresses_in(reply: bytes) -> set[str]:
    return {str(record.rdata) for record in DNSRecord.parse(reply).rr}


class FixedNetworks:
    """Every client has `scope`, which is known only on request unless `current`."""

    def __init__(self) -> None:
        self.scope, self.current, self.requests = UNKNOWN_SCOPE, True, 0

    def get_scope(self, client: bytes) -> Scope | None:
        return self.scope if self.current else None

    def request_scope(self, client: bytes, done: Callable[[Scope], None]) -> None:
        self.requests += 1
        asyncio.get_running_loop().call_soon(done, self.scope)


@pytest.mark.parametrize("current", [True, False])
async def test_answer_has_the_addresses_in_the_client_s_networks(current: bool) -> None:
    networks = FixedNetworks()
    networks.current = current
    node = Node(1, networks=networks)
    await node.service.start(("127.0.0.1", 0))
    for container, address in (
        ("shop", SHOP),
        ("blog", BLOG),
        ("blog", BLOG6),
        ("six", "fd99::1"),
        (STATIC_CONTAINER, LEGACY),
    ):
        node.service.add("db.weave.local", container, address)
    everything = {SHOP, BLOG, BLOG6, "fd99::1", LEGACY}
    cases = [
        (scope_of("10.40.0.0/24"), {SHOP, LEGACY}),
        (scope_of("10.40.0.0/24", "fd12::/64"), {SHOP, LEGACY}),
        (scope_of("10.41.0.0/24", "fd12::/64"), {BLOG, BLOG6, LEGACY}),
        (scope_of("10.40.0.0/24", "10.41.0.0/24"), {SHOP, BLOG, BLOG6, LEGACY}),
        (scope_of("fd99::/64"), {"fd99::1", LEGACY}),
        (scope_of("10.42.0.0/24"), everything),
        (UNKNOWN_SCOPE, everything),
    ]
    # The second round is answered from memory; the third follows a removal.
    for removed in ("", "", "fd99::1"):
        if removed:
            node.service.delete(address=removed)
            cases = [(scope, expected - {removed}) for scope, expected in cases if scope.v4 or not scope.v6]
        for networks.scope, expected in cases:
            for name, edns, tcp in (("db.weave.local", {}, False), ("DB", {"udp_len": 1232}, False), ("db", {}, True)):
                if "." not in name and networks.scope == scope_of("10.42.0.0/24"):
                    expected = {LEGACY}
                replies = [await send_query(node, make_query(name, rtype, **edns), tcp) for rtype in ("A", "AAAA")]
                assert addresses_in(replies[0]) | addresses_in(replies[1]) == expected
                assert [RCODE[reply[3] & 15] for reply in replies] == ["NOERROR"] * 2
    assert (node.service.zone.try_fast_path(make_query("db.weave.local")) is not None) == current
    await node.service.stop()


async def test_ipv4_address_of_one_interface_needs_no_scan() -> None:
    networks = FixedNetworks()
    networks.current = False
    node = Node(1, networks=networks)
    await node.service.start(("127.0.0.1", 0))
    for address in (BLOG, BLOG6):
        node.service.add("db.weave.local", "blog", address)
    assert addresses_in(await send_query(node, make_query("db.weave.local"))) == {BLOG}
    assert networks.requests == 0
    await node.service.stop()


async def test_shared_ipv6_prefix_does_not_lead_to_another_project() -> None:
    networks = FixedNetworks()
    node = Node(1, networks=networks)
    await node.service.start(("127.0.0.1", 0))
    for address in (BLOG, BLOG6):
        node.service.add("db.weave.local", "blog", address)
    cases = [
        (scope_of("10.41.0.0/24", "fd12::/64"), {BLOG6}),
        (scope_of("10.40.0.0/24", "fd12::/64"), set()),
        (scope_of("10.40.0.0/24", "fd12::a20:0/108"), set()),
        (scope_of("10.40.0.0/24", "fd12::a28:0/120"), {BLOG6}),
        (scope_of("fd12::/64"), {BLOG6}),
        (UNKNOWN_SCOPE, {BLOG6}),
    ]
    # The second round is answered from memory.
    for networks.scope, expected in cases * 2:
        reply = await send_query(node, make_query("db.weave.local", "AAAA"))
        assert (RCODE[reply[3] & 15], addresses_in(reply)) == ("NOERROR", expected)
    await node.service.stop()


@pytest.mark.parametrize(
    ("owner", "networks", "expected"),
    [
        ("blog", ("10.40.0.0/24", "fd12::/64"), set()),
        ("blog", ("fd99::/64",), set()),
        ("blog", ("10.41.0.0/24", "fd12::/64"), {BLOG, BLOG6}),
        ("blog", ("fd12::/64",), {BLOG6}),
        ("blog", (), {BLOG, BLOG6}),
        (HOST_CONTAINER, ("10.40.0.0/24",), {BLOG, BLOG6}),
        (STATIC_CONTAINER, ("10.40.0.0/24",), {BLOG, BLOG6}),
    ],
)
@pytest.mark.parametrize("name", ["db", "db.short.weave.local"])
async def test_short_name_gives_no_container_of_another_network(name, owner, networks, expected) -> None:
    clients = FixedNetworks()
    node = Node(1, networks=clients)
    await node.service.start(("127.0.0.1", 0))
    for address in (BLOG, BLOG6):
        node.service.add("db.weave.local", owner, address)
    # The first round fills the cache with the responses to the host itself.
    for clients.scope, wanted in ((UNKNOWN_SCOPE, {BLOG, BLOG6}), *[(scope_of(*networks), expected)] * 2):
        replies = [await send_query(node, make_query(name, rtype)) for rtype in ("A", "AAAA")]
        assert addresses_in(replies[0]) | addresses_in(replies[1]) == wanted
        assert {RCODE[reply[3] & 15] for reply in replies} == {"NOERROR" if wanted else "NXDOMAIN"}
    assert addresses_in(await send_query(node, make_query("db.weave.local"))) == {BLOG}
    await node.service.stop()


# --- in the kernel ---


def ip(name: str, *lines: str) -> None:
    for line in lines:
        run("ip", "-n", name, *line.split())


@contextlib.contextmanager
def container(host: str, endpoint: str, cidr: str, docker_address: str = "") -> Iterator[str]:
    """A container as Docker's plugin connects it; without `docker_address` its network is internal."""
    port = derive_port_name(endpoint)
    with namespace() as name:
        ip(host, f"link add {port} master weave up type veth peer ethwe0 netns {name}")
        run("ip", "-n", host, "link", "set", port, "alias", DockerPort("n1", endpoint, cidr).alias())
        ip(name, f"addr add {cidr} dev ethwe0", "link set ethwe0 up")
        if docker_address:
            connect_to_docker_bridge(host, name, endpoint, docker_address)
        yield name
        ip(host, f"link del {port}")
        if docker_address:
            ip(name, "link del eth0")


def connect_to_docker_bridge(host: str, name: str, endpoint: str, address: str) -> None:
    ip(host, f"link add veth{endpoint} master docker0 up type veth peer eth0 netns {name}")
    # The next container with this address then matches the host's neighbour entry, as with Docker.
    ip(name, f"link set eth0 address 02:42:{ip_address(address).packed.hex(':')} up", f"addr add {address}/16 dev eth0")


@pytest.fixture
def host() -> Iterator[str]:
    with namespace() as name:
        ip(name, "link add weave up type bridge", "link add docker0 address 02:00:00:00:00:01 up type bridge")
        ip(name, f"addr add {SERVER}/16 dev docker0")
        yield name


@contextlib.asynccontextmanager
async def name_server() -> AsyncIterator[LoopbackServer]:
    """Serves two containers named `db` on Docker's bridge; yields its upstream server."""
    model = HostModel()
    upstream, networks = LoopbackServer(), ContainerNetworks("weave", model, LOG)
    node = Node(1, NameSettings(upstream=(await upstream.start(),), clients=("172.17.0.0/16",)), networks=networks)
    await node.service.start((SERVER, 53))
    for address in (SHOP, BLOG):
        node.service.add("db.weave.local", address, address)
    internal = InternalNetworks(node.service, model, "weave", "/proc", "/nonexistent/docker.sock", LOG)
    tasks = [asyncio.create_task(work) for work in (networks.run(), internal.run())]
    try:
        yield upstream
        assert not any(task.done() for task in tasks)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.gather(*tasks, return_exceptions=True)
        await model.stop()
        await node.service.stop()
        upstream.stop()


async def resolve(name: str, hostname: str = "db", *, tcp: bool = False) -> set[str] | None:
    """The addresses that a container gets; None if it cannot reach the server."""

    def exchange() -> set[str] | None:
        with contextlib.suppress(OSError):
            query = DNSRecord.question(hostname)
            return addresses_in(query.send(SERVER, 53, tcp=tcp, timeout=5))
        return None

    return await asyncio.to_thread(within, name, exchange)


async def await_answer(name: str, expected: set[str]) -> None:
    async with asyncio.timeout(60):
        while await resolve(name) != expected:
            await asyncio.sleep(0.05)


def run_on(host: str, scenario: Callable[[], Awaitable[None]]) -> None:
    async def main() -> None:
        await scenario()

    within(host, lambda: asyncio.run(main()))


@pytest.mark.root
def test_reused_address_on_docker_s_bridge_gets_its_new_networks(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_networks, "TIMING", dns_networks.TIMING._replace(dns_scope_timeout=60.0))

    async def scenario() -> None:
        async with name_server():
            for cidr, expected in (("10.40.0.9/24", SHOP), ("10.41.0.9/24", BLOG)) * 2:
                with container(host, "e1", cidr, "172.17.0.2") as name:
                    assert await resolve(name) == await resolve(name, tcp=True) == {expected}

    run_on(host, scenario)


@pytest.mark.root
def test_query_does_not_wait_for_a_hanging_scan_while_no_container_is_new(host: str, monkeypatch) -> None:
    monkeypatch.setattr(dns_networks, "TIMING", dns_networks.TIMING._replace(dns_scope_timeout=600.0))
    hang_ended = threading.Event()

    async def scenario() -> None:
        with container(host, "e1", "10.40.0.9/24", "172.17.0.2") as name:
            async with name_server():
                await await_answer(name, {SHOP})
                monkeypatch.setattr(dns_networks, "scan_scopes", lambda bridge: hang_ended.wait() and {})
                ip(host, "link add gone type bridge", "link del gone")
                try:
                    assert await resolve(name) == await resolve(name) == {SHOP}
                finally:
                    hang_ended.set()

    run_on(host, scenario)


@pytest.mark.root
def test_scan_ignores_duplicate_addresses_and_containers_with_too_many(host: str) -> None:
    with container(host, "e1", "10.40.0.9/24", "172.17.0.2") as one, container(host, "e2", "10.41.0.9/24") as two:
        ip(two, "addr add 172.17.0.2/16 dev lo")
        scopes = within(host, lambda: scan_scopes("weave"))
        assert {str(ip_address(address)): scope for address, scope in scopes.items()} == {
            "10.40.0.9": scope_of("10.40.0.0/24"),
            "10.41.0.9": scope_of("10.41.0.0/24"),
        }
        ip(one, *(f"addr add 10.50.{number}.1/24 dev ethwe0" for number in range(MAX_ADDRESSES)))
        assert ip_address("10.40.0.9").packed not in within(host, lambda: scan_scopes("weave"))


@pytest.mark.root
def test_internal_container_resolves_only_the_mesh_s_names(host: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(dns_internal, "TIMING", dns_internal.TIMING._replace(dns_internal_check=0.1))

    async def scenario() -> None:
        async with name_server() as upstream:
            with container(host, "e1", "10.40.0.9/24") as name:
                await await_answer(name, {SHOP})
                assert await resolve(name, tcp=True) == {SHOP}
                assert (await resolve(name, "a.example.com"), upstream.asked) == (set(), 0)
                # Port 53 stays free, and the server's address leads to no other port.
                within(name, lambda: socket.create_server(("0.0.0.0", 53))).close()
                with within(name, lambda: socket.create_server(("0.0.0.0", 80))), pytest.raises(ConnectionRefusedError):
                    within(name, lambda: socket.create_connection((SERVER, 80), 30))

                connect_to_docker_bridge(host, name, "e1", "172.17.0.2")
                assert await resolve(name, "a.example.com") == {"10.9.0.0"}
                await until(lambda: not run("ss", "-N", name, "-Hltun"))
                ip(name, "link del eth0")
                await await_answer(name, {SHOP})

                ip(host, f"link set {derive_port_name('e1')} nomaster alias none")
                await until(lambda: not run("ss", "-N", name, "-Hltun"))

    run_on(host, scenario)
