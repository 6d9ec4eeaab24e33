"""Direct routing between real routers: what crosses the underlay, fallback, restarts, removal, and passwords."""

import contextlib
import os
import re
import signal
import socket
import threading
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from pathlib import Path
from typing import Any

import pytest

from fastdp.ipsec import find_esp_problem
from fastdp.offload_filters import detach_offload, has_offload
from lab.capture import PacketCounts, capture_packets
from lab.environment import uses_offload
from lab.net import inside, load_factor, run
from lab.router import RANGE, socket_in, wait_until
from lab.traffic import EchoSession, ping, run_echo_session, send_tcp_stream
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.cached_flows import repeat_in_background, transfer
from tests.e2e.fast_links import BACK, all_fast, filter_vxlan, none_fast, started
from tests.e2e.test_kube_secret import await_event, write_secret
from tests.kube_nodes import kubernetes, node
from tests.namespaces import within
from tests.rings import await_one_ring

pytestmark = pytest.mark.skipif(not uses_offload(), reason="direct routing is off: unset WEAVE_TEST_OFFLOAD")
TIMEOUT_S = 40
AUTO = ("--direct-routing", "auto")
PROBE_MARK = "weavedrp"
DROP_PINGS_FROM_BRIDGE = (
    "table ip t { chain c { type filter hook input priority 0; iif weave ip protocol icmp drop; }; }"
)
# To conntrack, the ICMP probes are invalid.
DROP_INVALID = """table ip t {
    chain c { type filter hook forward priority 0; ip protocol icmp accept; ct state invalid drop; }
}"""


def describe_link(testbed: Cluster, number: int) -> dict[str, Any]:
    """Return the state of direct routing on a host's only link; empty without a link."""
    return next(iter((testbed.routers[number].report()["Router"]["Fastdp"] or {}).get("DirectRouting") or ()), {})


def await_direct(testbed: Cluster) -> None:
    def is_direct(number: int) -> bool:
        return bool((link := describe_link(testbed, number)) and link["InUse"] and not link["Reason"])

    wait_until("both ends route directly", lambda: is_direct(1) and is_direct(2), TIMEOUT_S)


def is_silent(router) -> bool:
    """Return whether the router's only link has failed its probes, and has not recovered since."""
    return re.findall("is silent|link works again|fully established", router.log)[-1] == "is silent"


def await_reason(testbed: Cluster, number: int, text: str) -> None:
    wait_until(f"the reason is {text!r}", lambda: text in describe_link(testbed, number).get("Reason", ""), TIMEOUT_S)


def await_exchanges(talk: EchoSession) -> None:
    wanted = talk.exchanges + 5
    wait_until("the connection goes on", lambda: talk.has_exchanged(wanted), TIMEOUT_S)


def filter_switch(testbed: Cluster, *matches: str) -> None:
    """Make the switch drop the packets that match. Without matches, everything passes."""
    script = (
        "add table bridge f\nflush table bridge f\nadd chain bridge f c { type filter hook forward priority 0 ; }\n"
    )
    script += "".join(f"add rule bridge f c {match} drop\n" for match in matches)
    run(*inside(testbed.underlay.switch, "nft", "-f", "-"), stdin=script)


def has_program(testbed: Cluster, number: int) -> bool:
    return within(testbed.underlay.host(number).namespace, lambda: has_offload(socket.if_nametoindex("eth0")))


def await_unencapsulated(testbed: Cluster, source: str, address: str) -> None:
    """Wait until pings pass both ways while the switch drops them in VXLAN. Heartbeats are longer, and pass."""
    filter_switch(testbed, "udp dport 6784 udp length 900-1100")
    wait_until("pings pass without VXLAN", lambda: ping(source, address, size=940, count=1), TIMEOUT_S)
    filter_switch(testbed)


def test_link_routes_directly_falls_back_under_a_filter_and_returns() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2, *AUTO)
        router = testbed.routers[1]
        for number, container in attached.items():
            run("ip", "-n", container, "addr", "add", f"fd32::{number}/64", "dev", "ethwe", "nodad")
        await_unencapsulated(testbed, attached[1], "10.32.0.2")
        await_unencapsulated(testbed, attached[1], "fd32::2")
        await_direct(testbed)
        send_tcp_stream(attached[1], attached[2], "10.32.0.2", 5_000_000)
        assert describe_link(testbed, 1)["Sent"] > 0 and describe_link(testbed, 2)["Received"] > 0
        wait_until("status shows it", lambda: "in use" in router.get("/status/fastdp"), TIMEOUT_S)
        assert router.get("/status/connections").endswith("(host2) mtu=1376\n")
        assert 'weave_direct_routing_packets_total{direction="out",peer=' in router.get("/metrics")
        wait_until("the monitor shows it", lambda: "fastdp direct" in router.get("/status/mesh"), TIMEOUT_S)

        with run_echo_session(attached[1], attached[2], "10.32.0.2") as talk:
            filter_switch(testbed, "ip saddr 10.32.0.0/12 ip protocol tcp")
            await_reason(testbed, 1, "IPv4 probes are lost (TCP, SYN)")
            await_exchanges(talk)
            assert "direct routing: in use, but IPv4 probes are lost (TCP, SYN)" in router.weave("ping", "host2")
            assert all_fast(testbed) and describe_link(testbed, 1)["Fallbacks"] > 0
            filter_switch(testbed)
            await_direct(testbed)
            await_unencapsulated(testbed, attached[1], "10.32.0.2")
            await_exchanges(talk)


@pytest.mark.parametrize("flags", [(), AUTO], ids=["default", "auto"])
def test_tcp_opens_behind_a_switch_that_permits_only_established_tcp(flags: tuple[str, ...]) -> None:
    with cluster(fastdp=True) as testbed:
        testbed.underlay.host(1)
        filter_switch(testbed, "ip saddr 10.32.0.0/12 tcp flags & (ack | rst) == 0")
        attached = started(testbed, 2, *flags)
        if flags:
            for number in (1, 2):
                await_reason(testbed, number, "IPv4 probes are lost (SYN)")
        # Direct routing would begin within this time.
        for _ in range(10):
            send_tcp_stream(attached[1], attached[2], "10.32.0.2", 100_000)
            send_tcp_stream(attached[2], attached[1], "10.32.0.1", 100_000)
            time.sleep(0.5)
        assert not any(describe_link(testbed, number).get("Sent") for number in (1, 2))


def test_restart_behind_a_switch_that_drops_invalid_segments_stalls_no_connection() -> None:
    with cluster(fastdp=True) as testbed, contextlib.ExitStack() as stack:
        testbed.underlay.host(1)
        run(*inside(testbed.underlay.switch, "sysctl", "-qw", "net.bridge.bridge-nf-call-iptables=1"))
        run(*inside(testbed.underlay.switch, "nft", "-f", "-"), stdin=DROP_INVALID)
        attached = started(testbed, 2, *AUTO)
        await_direct(testbed)
        await_unencapsulated(testbed, attached[1], "10.32.0.2")
        client, listener = (stack.enter_context(socket_in(attached[number], socket.SOCK_STREAM)) for number in (1, 2))
        listener.bind(("10.32.0.2", 0))
        listener.listen()
        client.connect(listener.getsockname())
        server = stack.enter_context(listener.accept()[0])
        for sock in (client, server):
            sock.settimeout(10 * load_factor())

        def exchange() -> None:
            transfer(client, server, 2)
            transfer(server, client, 2)

        sent = describe_link(testbed, 1)["Sent"]
        with repeat_in_background(exchange, 0.05) as await_steps:
            await_steps(5)
            assert describe_link(testbed, 1)["Sent"] > sent + 100
            testbed.routers[1].stop()
            # The switch misses more than a window of the connection.
            await_steps(20)
            testbed.start(1, [2], *AUTO)
            await_direct(testbed)
            await_steps(40)


def test_direct_routing_survives_changes_of_the_host_and_ends_with_fastdp() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2, *AUTO)
        first, host = testbed.routers[1], testbed.underlay.host(1).namespace
        await_direct(testbed)
        with run_echo_session(attached[1], attached[2], "10.32.0.2") as talk:
            assert within(host, lambda: detach_offload(socket.if_nametoindex("eth0")))
            wait_until("the program is restored", lambda: has_program(testbed, 1), TIMEOUT_S)

            run("ip", "-n", host, "link", "set", "eth0", "address", "02:00:00:99:99:99")
            wait_until("the peer follows", lambda: describe_link(testbed, 2).get("NextHop", "").endswith(":99:99"), 60)
            await_unencapsulated(testbed, attached[1], "10.32.0.2")

            # The interface becomes a port of a bridge, which takes over its address.
            commands = "link add br0 up type bridge", "addr flush eth0", "link set eth0 master br0"
            run(
                "ip",
                "-n",
                host,
                "-batch",
                "-",
                stdin="\n".join((*commands, f"addr add {testbed.address(1)}/24 dev br0")),
            )
            wait_until("the port loses the program", lambda: not has_program(testbed, 1), TIMEOUT_S)
            wait_until("the firewall admits VXLAN", lambda: bool(first.report()["Exposure"]["OpenBridges"]), TIMEOUT_S)
            # A silent link still shows fastdp, but may use TCP while it recovers, which needs a running router.
            wait_until("the link has recovered", lambda: not any(map(is_silent, testbed.routers.values())), TIMEOUT_S)
            wait_until("all links use fastdp", lambda: all_fast(testbed), TIMEOUT_S)
            await_direct(testbed)
            await_unencapsulated(testbed, attached[1], "10.32.0.2")

            # Without its router, the kernel returns to VXLAN by itself.
            os.kill(first.pid, signal.SIGSTOP)
            filter_switch(testbed, "ip saddr 10.32.0.0/12")
            wait_until("pings pass in VXLAN", lambda: ping(attached[1], "10.32.0.2", count=1), TIMEOUT_S)
            await_exchanges(talk)
            first.stop(kill=True)
            testbed.start(1, [2], *AUTO)
            await_unencapsulated(testbed, attached[1], "10.32.0.2")

            filter_vxlan(testbed, 2, "drop")
            wait_until("both ends leave fastdp", lambda: none_fast(testbed), 2 * BACK)
            await_reason(testbed, 1, "fastdp does not work")
            sent = describe_link(testbed, 1)["Sent"]
            await_exchanges(talk)
            assert describe_link(testbed, 1)["Sent"] == sent


def test_flags_hand_back_and_reset_remove_the_program_from_the_underlay() -> None:
    with cluster(fastdp=True) as testbed:
        # Before Linux 6.6, adding the program's qdisc drops packets, so that precedes the first link.
        testbed.start(1, []).stop()
        assert has_program(testbed, 1)
        attached = started(testbed, 2, *AUTO)

        def restart(*flags: str) -> None:
            testbed.routers[1].stop()
            testbed.start(1, [2], *flags)

        def await_program(present: bool) -> None:
            wait_until(f"the program's presence is {present}", lambda: has_program(testbed, 1) == present, TIMEOUT_S)

        await_direct(testbed)
        restart("--flow-cache", "off")
        await_program(False)
        await_reason(testbed, 2, "the peer does not offer it")
        assert ping(attached[1], "10.32.0.2")
        restart()
        await_program(True)
        restart("--no-fastdp", "--mtu", "1376")
        await_program(False)
        restart(*AUTO)
        await_direct(testbed)
        # Both at once, since a router without a link soon removes its program.
        with ThreadPoolExecutor(2) as threads:
            list(threads.map(lambda router: router.stop(), testbed.routers.values()))
        assert has_program(testbed, 1)
        testbed.routers[1].weave("stop", "--hand-back", "--db-prefix", str(testbed.routers[1].directory / "weave"))
        assert not has_program(testbed, 1)
        assert has_program(testbed, 2)
        testbed.routers[2].weave("reset", "--force")
        assert not has_program(testbed, 2)


def test_address_of_the_host_on_the_overlay_does_not_divert_the_underlays_packets() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2, *AUTO)
        router, host, peer = testbed.routers[1], *(testbed.underlay.host(number).namespace for number in (1, 2))

        def await_bindings(count: int) -> None:
            wait_until(f"{count} bindings", lambda: router.report()["Bindings"]["Own"] == count, TIMEOUT_S)

        def add_to_container(*addresses: str) -> None:
            for address in addresses:
                run("ip", "-n", attached[1], "addr", "add", f"{address}/32", "dev", "ethwe")

        await_direct(testbed)
        own = router.report()["Bindings"]["Own"]
        # The host gets one address before a container does, and one afterwards. The last is a marker.
        router.request_ok("POST", f"/expose/{testbed.address(1)}/24")
        add_to_container(testbed.address(1), "10.99.0.77", "10.32.0.77")
        wait_until("the marker is known", lambda: router.report()["Bindings"]["Own"] >= own + 2, TIMEOUT_S)
        run("ip", "-n", host, "addr", "add", "10.99.0.77/24", "dev", "eth0")
        run(*inside(host, "nft", "-f", "-"), stdin=DROP_PINGS_FROM_BRIDGE)
        for address in (testbed.address(1), "10.99.0.77"):
            wait_until(f"the peer reaches {address}", partial(ping, peer, address, count=1), TIMEOUT_S)
        await_bindings(own + 1)
        await_unencapsulated(testbed, attached[2], "10.32.0.1")
        run("ip", "-n", host, "addr", "del", "10.99.0.77/24", "dev", "eth0")
        await_bindings(own + 2)


class MarkedFlow:
    """One UDP flow from a container, which the flow cache keeps. Its datagrams contain `mark`."""

    def __init__(self, sender: socket.socket, receiver: socket.socket) -> None:
        self._sender, self._receiver = sender, receiver
        self.mark = self.arrived = "unprotected"
        self.stop = threading.Event()

    def run(self) -> None:
        while not self.stop.wait(0.005):
            with contextlib.suppress(OSError):
                self._sender.send(self.mark.encode())
            with contextlib.suppress(BlockingIOError):
                while True:
                    self.arrived = self._receiver.recv(100, socket.MSG_DONTWAIT).decode()

    def await_arrival(self, mark: str) -> None:
        self.mark = mark
        wait_until(f"{mark} arrives", lambda: self.arrived == mark, TIMEOUT_S)


@contextlib.contextmanager
def run_marked_flow(source: str, target: str, address: str) -> Iterator[MarkedFlow]:
    with socket_in(source, socket.SOCK_DGRAM) as sender, socket_in(target, socket.SOCK_DGRAM) as receiver:
        receiver.bind((address, 5003))
        sender.connect((address, 5003))
        flow = MarkedFlow(sender, receiver)
        thread = threading.Thread(target=flow.run)
        thread.start()
        try:
            yield flow
        finally:
            flow.stop.set()
            thread.join()


def capture_marks(testbed: Cluster, *marks: str) -> contextlib.AbstractContextManager[PacketCounts]:
    return capture_packets(testbed.underlay, 1, "confidential", *marks)


@pytest.mark.parametrize("flags", [(), ("--trusted-subnets", "10.98.0.0/24"), ("--no-fastdp",)], ids=" ".join)
def test_restart_with_a_password_over_inherited_programs_sends_nothing_unencrypted(flags: tuple[str, ...]) -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2, *AUTO)
        await_direct(testbed)
        with run_marked_flow(attached[1], attached[2], "10.32.0.2") as flow:
            # This shows that the capture would see the flow.
            with capture_marks(testbed) as wire:
                flow.await_arrival("not yet confidential")
                flow.await_arrival("unprotected")
            assert wire.marked
            with capture_marks(testbed) as wire:
                testbed.routers[1].stop(kill=True)
                testbed.start(1, [2], *AUTO, *flags, password="first")
                flow.mark = "confidential 1"
                testbed.routers[2].stop(kill=True)
                testbed.start(2, [1], *AUTO, *flags, password="first")
                flow.await_arrival("confidential 2")
            assert not wire.marked
            with capture_marks(testbed, PROBE_MARK) as wire:
                testbed.await_routes()
                testbed.routers[1].rotate_password()
                testbed.routers[1].finish_password_rotation()
                flow.await_arrival("confidential 3")
            assert not wire.marked


def test_trusted_subnet_routes_directly_until_the_trust_is_withdrawn() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2, *AUTO, "--trusted-subnets", "10.99.0.0/24", password="first")
        await_unencapsulated(testbed, attached[1], "10.32.0.2")
        with run_marked_flow(attached[1], attached[2], "10.32.0.2") as flow, capture_marks(testbed) as wire:
            flow.await_arrival("trusted")
            testbed.routers[1].stop(kill=True)
            testbed.start(1, [2], *AUTO, "--trusted-subnets", "10.98.0.0/24", password="first")
            flow.await_arrival("confidential")
        assert not wire.marked and not describe_link(testbed, 2).get("InUse")


def test_password_added_at_run_time_ends_direct_routing(tmp_path: Path) -> None:
    with cluster(ipam=RANGE) as testbed, kubernetes(testbed, tmp_path) as kube:
        for number in (1, 2):
            testbed.underlay.host(number)
            kube.add(number)
        write_secret(kube, "", "weave-mesh")
        for number in (1, 2):
            kube.start(
                number,
                WEAVE_NO_FASTDP="",
                WEAVE_ENCRYPTION="0",
                WEAVE_PASSWORD="",
                WEAVE_PASSWORD_SECRET="weave-passwd",
                WEAVE_DIRECT_ROUTING="auto",
            )
        testbed.await_links(mesh_links(2))
        await_one_ring(testbed)
        one, two = testbed.attach(1), testbed.attach(2)
        await_unencapsulated(testbed, one.namespace, two.address)

        with run_marked_flow(one.namespace, two.namespace, two.address) as flow, capture_marks(testbed) as wire:
            flow.await_arrival("before")
            write_secret(kube, "first")
            await_event(kube, node(1), "EncryptionEnabled")
            flow.await_arrival("confidential")
        assert not wire.marked
        lacks_esp = bool(within(testbed.underlay.host(1).namespace, find_esp_problem))
        assert ("encrypted without ESP" in testbed.routers[1].weave("doctor", check=False)) == lacks_esp


def test_doctor_reports_container_packets_that_the_host_routes_to_a_peer() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2, *AUTO)
        await_unencapsulated(testbed, attached[1], "10.32.0.2")
        router, host = testbed.routers[1], testbed.underlay.host(1).namespace
        assert "direct routing has dropped" not in router.weave("doctor", check=False)
        run("ip", "-n", host, "route", "add", "10.32.0.2/32", "via", testbed.underlay.host(2).address)
        run(*inside(host, "sysctl", "-qw", "net.ipv4.ip_forward=1", "net.ipv4.conf.all.rp_filter=0"))
        run(*inside(host, "sysctl", "-qw", "net.ipv4.conf.weave.rp_filter=0"))
        run("ip", "-n", host, "addr", "add", "10.32.0.100/12", "dev", "weave")
        run("ip", "-n", attached[1], "route", "add", "10.32.0.2/32", "via", "10.32.0.100")
        run(*inside(attached[1], "ping", "-c", "3", "-i", "0.2", "-W", "1", "10.32.0.2"), check=False)
        assert "direct routing has dropped" in router.weave("doctor", check=False)
