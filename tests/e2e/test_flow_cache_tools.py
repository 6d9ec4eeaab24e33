"""The flow cache beside the tools that need every packet: rate limits, captures, XDP, qdiscs and tc filters."""

import contextlib
import select
import signal
import socket
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor, wait
from socket import SOCK_DGRAM

import pytest

from fastdp.offload_filters import has_offload
from lab.differential.conditions import JUDGED_FRAME
from lab.differential.kernel import set_xdp
from lab.net import load_factor, run
from lab.router import wait_until
from tests.e2e.cached_flows import TIMEOUT_S, Flow, Mesh, cached_mesh, expect_each_datagram_once
from tests.namespaces import within

CAPTURE_DELAY_S = 2
ETH_P_ALL, ETH_P_IP = 3, 0x0800
HEADERS = 42


@pytest.fixture(scope="module")
def mesh() -> Iterator[Mesh]:
    with cached_mesh("auto") as made:
        yield made


def open_cached_flow(mesh: Mesh, client_host: int) -> tuple[Flow, str, str]:
    """Return a UDP flow to a new container on host 1, and that container's port and namespace."""
    server = mesh.add_container(1)
    flow = mesh.connect(mesh.add_container(client_host), server, SOCK_DGRAM)
    mesh.await_cached(flow)
    return flow, server.port, server.namespace


def count_arrivals(flow: Flow, message: bytes, count: int = 50) -> int:
    for _ in range(count):
        flow.client.send(message)
    arrived = 0
    while select.select([flow.server], [], [], 0.1 * load_factor())[0]:
        arrived += flow.server.recv(2000) == message
    return arrived


@contextlib.contextmanager
def limit_rate(mesh: Mesh, flow: Flow) -> Iterator[None]:
    """Let the samples of a cached flow pass on host 1, but no burst."""
    port = flow.server.getsockname()[1]
    mesh.execute(1, "nft", f"add rule inet test foreign udp dport {port} limit rate over 10/second drop")
    try:
        yield
    finally:
        mesh.execute(1, "nft", "flush chain inet test foreign")


def test_auto_enforces_a_rate_limit_and_caches_again_without_it(mesh: Mesh) -> None:
    flow, *_ = open_cached_flow(mesh, 2)
    with limit_rate(mesh, flow):
        wait_until("bursts are cut", lambda: all(count_arrivals(flow, b"x") < 25 for _ in range(10)), TIMEOUT_S, 0)
        assert "chain inet test foreign (limit) judges single packets" in mesh.report(1)["Suspended"]
        assert "foreign" not in mesh.testbed.routers[1].weave("doctor", check=False)
    wait_until("the suspension ends", lambda: not mesh.report(1)["Suspended"], TIMEOUT_S)
    mesh.await_cached(flow)


def test_on_yields_to_a_rule_that_drops_large_datagrams_and_still_caches_tcp() -> None:
    with cached_mesh("on") as mesh:
        flow, *_ = open_cached_flow(mesh, 2)
        port, large = flow.server.getsockname()[1], bytes(1200)

        def count_large_arrivals() -> int:
            for message in (b"small", large) * 25:
                flow.client.send(message)
            arrived = []
            while select.select([flow.server], [], [], 0.1 * load_factor())[0]:
                arrived.append(flow.server.recv(2000))
            assert b"small" in arrived
            return arrived.count(large)

        assert count_large_arrivals() == 25
        rule = f"FORWARD -p udp --dport {port} -m length --length 1000:65535 -j DROP".split()
        mesh.execute(1, "iptables", "-I", *rule)
        wait_until("the rule is found", lambda: mesh.report(1)["JudgingRules"], TIMEOUT_S)
        assert not any(count_large_arrivals() for _ in range(10))
        assert mesh.report(1)["Protocols"] == ["tcp"]
        assert "judges single packets" in mesh.testbed.routers[1].weave("doctor", check=False)
        mesh.execute(1, "iptables", "-D", *rule)
        mesh.await_cached(flow)


@pytest.mark.parametrize(
    ("place", "protocol"), [("weave", ETH_P_ALL), ("port", ETH_P_ALL), ("any", ETH_P_ALL), ("weave", ETH_P_IP)]
)
def test_capture_sees_every_packet_and_caching_resumes(mesh: Mesh, place: str, protocol: int) -> None:
    flow, port, _ = open_cached_flow(mesh, 2)
    interface = port if place == "port" else place
    if place == "weave":
        # As tcpdump does. Otherwise the bridge shows only its own frames.
        mesh.execute(1, "ip", "link", "set", "weave", "promisc", "on")
    host = mesh.testbed.underlay.host(1).namespace
    with within(host, lambda: socket.socket(socket.AF_PACKET, socket.SOCK_RAW, socket.htons(protocol))) as capture:
        if place != "any":
            capture.bind((interface, protocol))
        deadline = time.monotonic() + CAPTURE_DELAY_S * load_factor()
        while time.monotonic() < deadline:
            flow.echo()
            time.sleep(0.02)
        seen = set()
        for number in range(50):
            while select.select([capture], [], [], 0)[0]:
                capture.recv(1)
            flow.client.send(message := b"captured %d" % number)
            assert flow.server.recv(99) == message
            while select.select([capture], [], [], 0)[0]:
                frame, (name, *_) = capture.recvfrom(2000)
                if frame.endswith(message) and name in (port, "weave"):
                    seen.add(number)
        assert len(seen) == 50
        if place == "port":
            mesh.await_cached(flow)
        else:
            assert mesh.report(1)["Suspended"] == f"a program captures the packets of {interface}"
    mesh.execute(1, "ip", "link", "set", "weave", "promisc", "off")
    mesh.await_cached(flow)


@pytest.mark.parametrize(("mode", "client_host"), [("native", 1), ("native", 2), ("generic", 2)])
def test_xdp_program_in_a_container_sees_its_packets(mesh: Mesh, mode: str, client_host: int) -> None:
    flow, port, namespace = open_cached_flow(mesh, client_host)
    judged = bytes(JUDGED_FRAME - HEADERS)
    assert count_arrivals(flow, judged) == 50
    set_xdp(namespace, mode, True)
    wait_until("the port is excluded", lambda: port in mesh.report(1)["UncachedPorts"], 3 * TIMEOUT_S)
    wait_until("the program drops", lambda: not any(count_arrivals(flow, judged) for _ in range(10)), TIMEOUT_S, 0)
    assert count_arrivals(flow, b"other") == 50
    set_xdp(namespace, mode, False)
    mesh.await_cached(flow)


@pytest.mark.parametrize("end", ["port", "container"])
def test_veth_with_a_lower_mtu_drops_what_exceeds_it(mesh: Mesh, end: str) -> None:
    flow, port, namespace = open_cached_flow(mesh, 2)
    assert count_arrivals(flow, bytes(1340), 10) == 10
    if end == "port":
        mesh.execute(1, "ip", "link", "set", port, "mtu", "1300")
    else:
        run("ip", "-n", namespace, "link", "set", "ethwe", "mtu", "1300")
    reason = "its MTU 1300 is below the bridge's"
    wait_until("the port is excluded", lambda: mesh.report(1)["UncachedPorts"].get(port) == reason, 3 * TIMEOUT_S)
    assert (count_arrivals(flow, bytes(1340), 10), count_arrivals(flow, bytes(1200), 10)) == (0, 10)


@pytest.mark.parametrize("client_host", [1, 2], ids=["local", "remote"])
def test_port_that_gets_and_loses_a_qdisc_duplicates_nothing(mesh: Mesh, client_host: int) -> None:
    client, server = mesh.add_container(client_host), mesh.add_container(1)
    # With so many flows, some lease is being renewed with a copy at any moment.
    port, flows = server.port, [mesh.connect(client, server, SOCK_DGRAM) for _ in range(200)]
    mesh.await_cached(flows[0])
    # Linux itself drops packets while it replaces a qdisc.
    with expect_each_datagram_once(*flows, may_lose=True) as await_datagrams:
        await_datagrams()
        for _ in range(2):
            mesh.execute(1, "tc", "qdisc", "add", "dev", port, "root", "pfifo", "limit", "1000")
            wait_until("the port is excluded", lambda: port in mesh.report(1)["UncachedPorts"], TIMEOUT_S)
            await_datagrams()
            # The moment in which a copy would escape is too short to hit, so its cause is checked too.
            assert within(mesh.testbed.underlay.host(1).namespace, lambda: has_offload(socket.if_nametoindex(port)))
            mesh.execute(1, "tc", "qdisc", "del", "dev", port, "root")
            wait_until("the port is cached", lambda: port in mesh.report(1)["Ports"], TIMEOUT_S)
            await_datagrams()


@pytest.mark.parametrize("direction", ["ingress", "egress"])
def test_foreign_filter_of_the_vxlan_device_is_named_and_leaves_the_router_ready(direction: str) -> None:
    with cached_mesh("auto") as mesh:
        client, server = mesh.add_container(1), mesh.add_container(2)
        mesh.testbed.routers[1].stop()
        place = f"dev vxlan-6784 {direction} prio 1"
        mesh.execute(1, *f"tc filter del {place}".split())
        mesh.execute(1, *f"tc filter add {place} protocol all u32 match u32 0 0xffffffff at 12".split())
        mesh.start(1, "auto")
        router = mesh.testbed.routers[1]
        wait_until("the filter is named", lambda: "u32" in mesh.report(1)["Problem"], TIMEOUT_S)
        assert "vxlan-6784" in mesh.report(1)["Problem"] and "u32" in router.weave("doctor", check=False)
        wait_until("the router is ready", lambda: router.request("GET", "/ready").status == 200, TIMEOUT_S)
        flow = mesh.connect(client, server, SOCK_DGRAM)
        with expect_each_datagram_once(flow) as await_datagrams:
            await_datagrams()
        assert router.request("GET", "/ready").status == 200
        mesh.execute(1, *f"tc filter del {place}".split())
        mesh.await_cached(flow)


def test_connection_goes_on_that_was_opened_just_after_br_netfilter_was_turned_on() -> None:
    with cached_mesh("auto") as mesh:
        client, server = mesh.add_container(1), mesh.add_container(1)
        mesh.execute(1, "sysctl", "-qw", *(f"net.bridge.bridge-nf-call-{name}=0" for name in ("iptables", "ip6tables")))
        mesh.execute(1, "ip", "link", "set", "weave", "txqueuelen", "999")  # makes the router look
        wait_until("TCP is cached", lambda: "tcp" in mesh.report(1)["Protocols"], TIMEOUT_S)
        warm_up, hits = mesh.connect(client, server, socket.SOCK_STREAM), mesh.report(1)["Counts"]["hits"]
        wait_until("it is", lambda: warm_up.echo(5) or mesh.report(1)["Counts"]["hits"] > hits, TIMEOUT_S)
        process = mesh.testbed.routers[1].process
        process.send_signal(signal.SIGSTOP)
        try:
            mesh.execute(1, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=1")
            flow = mesh.connect(client, server, socket.SOCK_STREAM)
            # The lease may end at any time, and then only the router can help.
            with ThreadPoolExecutor(1) as thread:
                done = thread.submit(flow.echo, 300)
                wait([done], 1)
                process.send_signal(signal.SIGCONT)
                done.result()
        finally:
            process.send_signal(signal.SIGCONT)
        wait_until("TCP takes the full path", lambda: "tcp" not in mesh.report(1)["Protocols"], TIMEOUT_S)
        flow.echo(10)


def test_tcp_is_not_cached_beside_a_rule_that_would_drop_its_checkpoints() -> None:
    with cached_mesh("on") as mesh:
        chain = "chain c { type filter hook prerouting priority raw; ether saddr 02:77:65:63:68:6b drop; }"
        mesh.execute(1, "nft", f"table inet early {{ {chain}; }}")
        wait_until("only UDP is cached", lambda: mesh.report(1)["Protocols"] == ["udp"], TIMEOUT_S)
        assert "chain inet early c (port or MAC address)" in mesh.testbed.routers[1].weave("doctor", check=False)


@pytest.mark.parametrize("device", ["vxlan-6784", "port"])
@pytest.mark.parametrize(
    ("change", "undo", "reason"),
    [
        ("tc qdisc add dev {} root pfifo", "tc qdisc del dev {} root", "has the qdisc pfifo"),
        ("ethtool -K {} tx off", "ethtool -K {} tx on", "has no checksum offload"),
    ],
    ids=["qdisc", "checksums"],
)
def test_interface_that_works_on_each_packet_gets_all_of_them(mesh: Mesh, device, change, undo, reason) -> None:
    flow, port, _ = open_cached_flow(mesh, 2)
    name = port if device == "port" else device
    mesh.execute(1, *change.format(name).split())
    try:
        wait_until("the reason is reported", lambda: reason in str(mesh.report(1)), TIMEOUT_S)
        wait_until("all packets take the full path", lambda: mesh.count_full_path(flow, 1) >= 100, TIMEOUT_S)
    finally:
        mesh.execute(1, *undo.format(name).split())
    mesh.await_cached(flow)


def test_filter_of_the_bridge_sees_every_packet(mesh: Mesh) -> None:
    place = "dev weave ingress prio 9"
    flow, *_ = open_cached_flow(mesh, 2)
    mesh.execute(1, "sh", "-c", "tc qdisc add dev weave clsact || true")
    mesh.execute(1, *f"tc filter add {place} protocol all u32 match u32 0 0xffffffff at 12".split())
    try:
        wait_until("the cache stands back", lambda: "tc filter u32" in mesh.report(1)["Suspended"], TIMEOUT_S)
    finally:
        mesh.execute(1, *f"tc filter del {place}".split())
    mesh.await_cached(flow)
