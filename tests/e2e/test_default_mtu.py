"""Without `--mtu`, a new mesh fits its underlay, later hosts adopt its MTU, and narrow links stay on fastdp."""

import contextlib
import socket
from functools import partial
from ipaddress import IPv4Address
from itertools import product

import pytest

from lab.net import inside, run
from lab.releases import LATEST_RELEASE
from lab.router import peer_name, wait_until
from lab.traffic import ping, send_tcp_stream
from tests.clusters import cluster
from tests.e2e.fast_links import NO_BPF, attach_bypassing, await_link_mtus, fastdp
from tests.e2e.packet_sizes import (
    assert_all_sizes_pass,
    assert_stream_passes,
    attach_dual_stack,
    connect_stream,
    forget_path_mtus,
    open_socket,
)
from tests.e2e.test_mixed_mtus import assert_broadcasts_pass, enable_jumbo_frames, start_chain
from tests.namespaces import within
from tests.releases import require_release
from weave_py.router.monitor.probe import probe_address

JUMBO = 8898
IP_MTU_DISCOVER, UDP_SEGMENT = 10, 103


def await_container_mtu(container, mtu):
    wait_until(f"the container has {mtu}", lambda: f" mtu {mtu} " in run("ip", "-n", container, "link"), 20)


def count_oversize(testbed, number):
    return testbed.routers[number].report()["Router"]["Frames"]["over-link-mtu"]


def assert_segments_arrive(source, target, address):
    """One write with UDP GSO and without DF, whose segments exceed the link's MTU."""
    forget_path_mtus(source)
    with open_socket(source, socket.AF_INET) as sender, open_socket(target, socket.AF_INET) as receiver:
        receiver.bind((address, 0))
        receiver.settimeout(20)
        sender.setsockopt(socket.IPPROTO_IP, IP_MTU_DISCOVER, 0)
        sender.setsockopt(socket.IPPROTO_UDP, UDP_SEGMENT, 4000)
        sender.sendto(bytes(20100), receiver.getsockname())
        assert sorted(len(receiver.recv(65535)) for _ in range(6)) == [100] + [4000] * 5


def read_mss(sock):
    """Linux has subtracted the 12 bytes of the timestamp option."""
    return sock.getsockopt(socket.IPPROTO_TCP, socket.TCP_MAXSEG) + 12


def route_to_outside(testbed, attached, number, outside):
    """Add a namespace to `attached` that a host's container reaches through another interface of that host."""
    host, far = testbed.underlay.host(number).namespace, testbed.underlay.container(outside)
    attached[outside] = far
    run("ip", "-n", host, "link", "add", "out", "up", "type", "veth", "peer", "out", "netns", far)
    run("ip", "-n", far, "link", "set", "out", "up")
    for namespace in (host, far):
        settings = "ipv4.ip_forward=1", "ipv6.conf.all.forwarding=1", "ipv6.conf.all.disable_ipv6=0"
        run(*inside(namespace, "sysctl", "-qw", *(f"net.{setting}" for setting in settings)))
    for prefix, length, option in (("10.32.0.", 24, ""), ("fd32::", 64, "nodad")):
        gateway, target = f"{prefix}10{number}", f"{prefix}{outside}"
        for namespace, command in (
            (host, f"addr add {gateway}/{length} dev weave {option}"),
            (host, f"addr add {gateway} dev out {option}"),
            (host, f"route add {target} dev out"),
            (far, f"addr add {target}/{length} dev out {option}"),
            (far, f"route add {prefix}{number} via {gateway}"),
            (attached[number], f"route add {target} via {gateway}"),
        ):
            run("ip", "-n", namespace, *command.split())


def reboot(testbed, number, peers):
    testbed.routers[number].stop()
    for device in ("weave", "vxlan-6784"):
        run("ip", "-n", testbed.underlay.host(number).namespace, "link", "del", device)
    testbed.start(number, peers)


def test_founders_take_the_mtu_of_the_smaller_underlay():
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [])
        early = testbed.container(1)
        await_container_mtu(early, 1376)
        testbed.underlay.host(2)
        testbed.underlay.set_mtu(2, 1400)
        testbed.start(2, [1])
        await_link_mtus(testbed, {1: [1350], 2: [1350]})
        await_container_mtu(early, 1350)
        assert_all_sizes_pass(attach_dual_stack(testbed), 1, 2, (1350, 3000))
        assert "Repaired" not in testbed.routers[1].log


def test_jumbo_mesh_keeps_its_mtu_on_a_host_behind_a_narrow_link():
    with cluster(fastdp=True) as testbed:
        enable_jumbo_frames(testbed, 1, 2)
        for number in (1, 2, 3):
            testbed.start(number, [number - 1] if number > 1 else [], "--no-discovery", "--flow-cache", "on")
            testbed.await_routes()
        await_link_mtus(testbed, {1: [JUMBO], 2: [1376, JUMBO], 3: [1376]})
        attached = attach_dual_stack(testbed)
        await_container_mtu(attached[3], JUMBO)
        assert ping(attached[1], "10.32.0.2", size=JUMBO - 28, df=True)
        for source in (1, 2):
            assert_all_sizes_pass(attached, source, 3, (1376, 1377, JUMBO, 20000))
            assert_broadcasts_pass(attached, source, 3000)
            assert_segments_arrive(attached[source], attached[3], "10.32.0.3")
            for number in (source, 3):
                forget_path_mtus(attached[number])
            before = count_oversize(testbed, 2)
            send_tcp_stream(attached[source], attached[3], "10.32.0.3", 10_000_000, 60)
            assert count_oversize(testbed, 2) == before, "no segment leaves the kernel"
        assert "MTU" not in testbed.routers[2].weave("doctor", check=False)
        assert "BROKEN" not in testbed.routers[1].weave("ping", "host3")
        bridge_mac = bytes.fromhex(peer_name(3).replace(":", ""))
        padded_arp = partial(probe_address, "weave", bridge_mac, IPv4Address("10.32.0.2"), 3000)
        assert all(within(testbed.underlay.host(3).namespace, padded_arp)), "frames other than IP pass, too"
        reboot(testbed, 3, [])
        assert fastdp(testbed, 3)["MTU"] == JUMBO


@pytest.mark.parametrize("cache", ["on", "off"])
def test_tcp_crosses_a_narrow_link_while_its_router_is_stopped(cache):
    with cluster(fastdp=True) as testbed, contextlib.ExitStack() as stack:
        enable_jumbo_frames(testbed, 1, 2)
        for number in (1, 2, 3):
            testbed.start(number, [number - 1] if number > 1 else [], "--no-discovery", "--flow-cache", cache)
            testbed.await_routes()
        await_link_mtus(testbed, {1: [JUMBO], 2: [1376, JUMBO], 3: [1376]})
        attached = attach_dual_stack(testbed)
        # The receivers then verify the checksums of this container's segments.
        run(*inside(attached[3], "ethtool", "-K", "ethwe", "tx", "off"))
        attached[5] = attach_bypassing(testbed, 2, 5)
        cases = [*product((1, 2), (socket.AF_INET, socket.AF_INET6)), (5, socket.AF_INET)]
        streams = [connect_stream(stack, attached, source, 3, family) for source, family in cases]
        testbed.routers[2].stop()
        streams += [connect_stream(stack, attached, source, 3, family) for source, family in cases]
        for ends in streams:
            assert all(read_mss(end) in (1336, 1316) for end in ends)
            assert_stream_passes(ends)


def test_connections_that_leave_a_jumbo_mesh_get_the_mss_of_the_default_mtu():
    with cluster(fastdp=True) as testbed, contextlib.ExitStack() as stack:
        enable_jumbo_frames(testbed, 1, 2)
        for number in (1, 2, 3):
            testbed.start(number, [1] if number > 1 else [])
            testbed.await_routes()
        attached = attach_dual_stack(testbed)
        # Host 1 has had the MTU from its start, and host 3 has adopted it.
        for number, outside in ((1, 8), (3, 9)):
            route_to_outside(testbed, attached, number, outside)
            for family, mss in ((socket.AF_INET, 1336), (socket.AF_INET6, 1316)):
                ends = connect_stream(stack, attached, number, outside, family)
                assert list(map(read_mss, ends)) == [mss, mss]
                assert_stream_passes(ends)
        assert list(map(read_mss, connect_stream(stack, attached, 1, 2, socket.AF_INET))) == [JUMBO - 40] * 2


def test_open_connection_follows_a_black_hole_and_its_end():
    with cluster(fastdp=True) as testbed, contextlib.ExitStack() as stack:
        enable_jumbo_frames(testbed, 1, 2)
        attached = start_chain(testbed, ("--flow-cache", "on"), ("--flow-cache", "on"))
        ends = connect_stream(stack, attached, 1, 2, socket.AF_INET)
        for path_mtu, mtu in ((9000, JUMBO), (1500, 1376), (9000, JUMBO)):
            run("ip", "-n", testbed.underlay.switch, "link", "set", "p1", "mtu", str(path_mtu))
            assert_stream_passes(ends)
            await_link_mtus(testbed, {1: [mtu], 2: [mtu]})
            for _ in range(30):
                forget_path_mtus(attached[1])
                assert_stream_passes(ends)
        forget_path_mtus(attached[2])
        assert ping(attached[1], "10.32.0.2", size=JUMBO - 28, df=True)


@pytest.mark.parametrize(("flags", "mtu", "without"), [((), 8898, NO_BPF), (("--mtu", "8000"), 8000, ())])
def test_mesh_of_an_earlier_release_keeps_its_mtu_on_a_new_host_and_after_an_upgrade(flags, mtu, without):
    with cluster(fastdp=True) as testbed:
        enable_jumbo_frames(testbed, 1, 2)
        testbed.start(1, [], *flags, build=require_release(LATEST_RELEASE))
        testbed.start(2, [1], without=without)
        await_link_mtus(testbed, {1: [mtu], 2: [mtu]})
        assert fastdp(testbed, 2)["MTU"] == mtu
        assert_all_sizes_pass(attach_dual_stack(testbed), 1, 2, (mtu, 20000))
        for router in testbed.routers.values():
            router.stop()
        testbed.start(1, [], *flags)
        assert fastdp(testbed, 1)["MTU"] == mtu
