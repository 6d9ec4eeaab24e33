"""Kernel objects that another program removes are restored; while that fails, /ready and the doctor name them."""

import contextlib
import os
import re
import signal
import sys
from collections.abc import Iterator

import pytest

from lab.net import inside, run
from lab.router import RANGE, Router, wait_until
from lab.traffic import ping, send_tcp_stream
from tests.clusters import cluster, mesh_links
from tests.e2e.fast_links import NO_BPF, all_fast, attach_bypassing, containers, started
from tests.namespaces import namespace
from tests.weave_py.router.cni.plugin import Plugin

# Less than the ten seconds after which a check runs without an urgent notification.
RESTORED_S = 3.0
RECOVERED_S = 30.0


def execute(router: Router, command: str) -> str:
    return run(*inside(router.host.namespace, *command.split()))


def damage(router: Router, command: str, repair: str) -> None:
    """Run a command in the router's host, and wait until the report has this repair."""
    before = router.report()["Bridge"]["Repairs"]
    execute(router, command)

    def repaired() -> bool:
        return any(row["What"] == repair and row not in before for row in router.report()["Bridge"]["Repairs"])

    wait_until(f"the repair '{repair}'", repaired, RESTORED_S)


@contextlib.contextmanager
def suspended(router: Router) -> Iterator[None]:
    os.kill(router.pid, signal.SIGSTOP)
    try:
        yield
    finally:
        os.kill(router.pid, signal.SIGCONT)


def assert_named(router: Router, name: str) -> None:
    wait_until(f"/ready names {name}", lambda: name in router.request("GET", "/ready").text, RESTORED_S)
    assert router.request("GET", "/ready").status == 503
    assert name in router.weave("doctor", check=False)


def await_ready(router: Router) -> None:
    wait_until("the router is ready", lambda: router.request("GET", "/ready").status == 200, RESTORED_S)


def read_offloads(router: Router) -> list[int]:
    """Whether the TAP has checksum and TCP segmentation offload. Source: linux/ethtool.h."""
    script = (
        "import array, fcntl, socket, struct\n"
        "for command in (0x16, 0x1E):\n"  # ETHTOOL_GTXCSUM, ETHTOOL_GTSO
        "    value = array.array('I', (command, 0))\n"
        "    fcntl.ioctl(socket.socket(), 0x8946, struct.pack('16sP16x', b'vethwe-sleeve', value.buffer_info()[0]))\n"
        "    print(value[1])\n"
    )
    return [int(word) for word in run(*inside(router.host.namespace, sys.executable, "-c", script)).split()]


def test_the_objects_of_the_fast_data_path_are_restored() -> None:
    with cluster(fastdp=True) as testbed:
        attached, router = started(testbed, 2), testbed.routers[1]
        bypassing = attach_bypassing(testbed, 1, 5)
        (port,) = router.report()["Router"]["Fastdp"]["Bypass"]
        lost = "had lost its BPF program for"
        for command, repair in (
            ("tc qdisc del dev vxlan-6784 clsact", f"vxlan-6784 {lost} ingress and egress"),
            ("tc filter del dev vxlan-6784 ingress", f"vxlan-6784 {lost} ingress"),
            ("tc filter del dev vxlan-6784 egress", f"vxlan-6784 {lost} egress"),
            ("ip link del vethwe-ctl", "vethwe-ctl was gone"),
            ("ip link set vethwe-ctl down", "vethwe-ctl was down"),
            ("ip link del vethwe-sleeve", "vethwe-sleeve was gone"),
            ("ip link set vxlan-6784 type bridge_slave isolated off", "vxlan-6784 had isolated off"),
            ("ip link set vxlan-6784 nomaster", "vxlan-6784 was off the bridge"),
            ("ip link set vxlan-6784 down", "vxlan-6784 was down"),
            (f"tc qdisc del dev {port} clsact", f"{port} {lost} ingress"),
            (f"ip link set {port} down", f"{port} was down"),
        ):
            damage(router, command, repair)
            wait_until(f"frames pass after '{command}'", lambda: ping(attached[2], "10.32.0.1"), RECOVERED_S)
        assert "bpf" in execute(router, f"tc filter show dev {port} ingress")
        # A new link becomes fast only by heartbeats, which pass both programs and vethwe-ctl.
        testbed.start(3, [1])
        testbed.await_links(mesh_links(3))
        wait_until("every link is fast", lambda: all_fast(testbed), RECOVERED_S)
        send_tcp_stream(bypassing, attached[2], "10.32.0.2", 1_000_000)
        assert "Traceback" not in router.log


def test_object_that_cannot_be_restored_is_reported() -> None:
    with cluster(fastdp=True) as testbed:
        attached, router = started(testbed, 2), testbed.routers[1]
        for name in ("vethwe-ctl", "vethwe-sleeve", "weave"):
            with suspended(router):
                execute(router, f"ip link del {name}")
                execute(router, f"ip link add {name} type veth peer name obstacle")
            assert_named(router, f"{name} is gone")
            execute(router, "ip link del obstacle")
            await_ready(router)
        with suspended(router):
            execute(router, "ip link del vxlan-6784")
            execute(router, "ip link add obstacle up type vxlan external dstport 6784")
        assert_named(router, "vxlan-6784")
        execute(router, "ip link del obstacle")
        await_ready(router)
        wait_until("frames pass", lambda: all_fast(testbed) and ping(attached[1], "10.32.0.2"), RECOVERED_S)


def test_a_foreign_ingress_qdisc_is_replaced() -> None:
    with cluster(fastdp=True) as testbed:
        attached, router = started(testbed, 2), testbed.routers[1]
        with suspended(router):
            execute(router, "tc qdisc del dev vxlan-6784 clsact")
            execute(router, "tc qdisc add dev vxlan-6784 ingress")
        wait_until("clsact is back", lambda: "clsact" in execute(router, "tc qdisc show dev vxlan-6784"), RESTORED_S)
        wait_until("frames pass", lambda: all_fast(testbed) and ping(attached[1], "10.32.0.2"), RECOVERED_S)


@pytest.mark.parametrize("implementation", ["native", "python"])
def test_sleeve_tap_is_restored(implementation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_SLEEVE", implementation)
    with cluster() as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        attached, router = containers(testbed), testbed.routers[1]
        offloads = read_offloads(router)
        for _ in range(2):
            damage(router, "ip link del vethwe-sleeve", "vethwe-sleeve was gone")
            wait_until("frames pass", lambda: ping(attached[1], "10.32.0.2"), RESTORED_S)
        assert read_offloads(router) == offloads
        send_tcp_stream(attached[1], attached[2], "10.32.0.2", 1_000_000)
        send_tcp_stream(attached[2], attached[1], "10.32.0.1", 1_000_000)
        assert router.request("GET", "/ready").status == 200


def test_the_device_of_a_direct_peer_returns_to_the_bridge() -> None:
    with cluster(fastdp=True) as testbed:
        router = testbed.start(1, [], without=NO_BPF)
        testbed.start(2, [1], without=NO_BPF)
        attached = containers(testbed)
        wait_until("a port", lambda: "vxlan-p" in execute(router, "ip link show master weave"), RECOVERED_S)
        (port,) = re.findall(r"vxlan-p\w+", execute(router, "ip -brief link show master weave"))
        for command, fault in (
            (f"ip link set {port} nomaster", "was off the bridge"),
            (f"ip link set {port} type bridge_slave isolated off", "had isolated off"),
            (f"ip link set {port} down", "was down"),
            ("ip link del weave", "was off the bridge"),
        ):
            damage(router, command, f"{port} {fault}")
            wait_until(f"frames pass after '{command}'", lambda: ping(attached[1], "10.32.0.2"), RECOVERED_S)


def test_anti_spoofing_filter_of_a_pod_is_restored() -> None:
    with cluster(ipam=RANGE) as testbed, namespace() as pod:
        socket = testbed.directory / "h1/weaver.sock"
        router = testbed.start(1, [], "--socket", str(socket))
        Plugin(testbed.directory, socket, testbed.directory / "h1/cni").add("guarded", pod)
        (row,) = router.report()["CNI"]["Guards"]["Ports"]
        multicast_filter = execute(router, f"tc filter show dev {row['Port']} egress")
        assert "bytecode" in multicast_filter and not run(*inside(pod, "nft", "list", "tables"))
        damage(router, f"tc qdisc del dev {row['Port']} clsact", f"{row['Port']} had lost its anti-spoofing program")
        assert "source" in execute(router, f"tc filter show dev {row['Port']} ingress")
        assert execute(router, f"tc filter show dev {row['Port']} egress") == multicast_filter
