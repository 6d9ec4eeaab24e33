"""Hosts whose bridges have different MTUs lose no packet size."""

import contextlib
import socket

import pytest

from lab.net import run
from lab.releases import LATEST_RELEASE
from lab.router import wait_until
from lab.traffic import send_datagrams
from tests.clusters import cluster
from tests.e2e.fast_links import NO_BPF, all_fast, paths
from tests.e2e.packet_sizes import (
    SIZES,
    assert_all_sizes_pass,
    assert_datagrams_pass,
    assert_stream_passes,
    attach_dual_stack,
    connect_stream,
)
from tests.releases import require_release

SLEEVE, JUMBO = ("--no-fastdp",), ("--mtu", "8950", "--direct-routing", "off")
USUAL = "--mtu", "1376"


def enable_jumbo_frames(testbed, *numbers):
    for number in numbers:
        testbed.underlay.host(number)
        testbed.underlay.set_mtu(number, 9000)
    run("ip", "-n", testbed.underlay.switch, "link", "set", "br0", "mtu", "9000")


def start_chain(testbed, *hosts):
    for number, flags in enumerate(hosts, 1):
        testbed.start(number, [number - 1] if number > 1 else [], "--no-discovery", *flags)
    testbed.await_routes()
    return attach_dual_stack(testbed)


def assert_broadcasts_pass(attached, source, size):
    targets = {name: f"10.32.0.{number}" for number, name in attached.items() if number != source}
    received = send_datagrams(attached[source], targets, "10.47.255.255", [size], count=3, df=True)
    assert received == {name: [size] * 3 for name in targets}


@pytest.mark.parametrize("implementation", ["native", "python"])
def test_sleeve_only_host_reaches_a_fastdp_host_at_every_size(implementation, monkeypatch):
    monkeypatch.setenv("WEAVE_SLEEVE", implementation)
    with cluster(fastdp=True) as testbed:
        attached = start_chain(testbed, SLEEVE, ())
        assert_all_sizes_pass(attached, 1, 2)
        assert_broadcasts_pass(attached, 1, 3000)
        assert "BROKEN" not in testbed.routers[1].weave("ping", "host2")


@pytest.mark.parametrize("cache", ["off", "on"])
def test_fastdp_hosts_with_different_mtus_keep_fastdp_and_every_size(cache):
    with cluster(fastdp=True) as testbed:
        enable_jumbo_frames(testbed, 1, 2)
        attached = start_chain(testbed, (*JUMBO, "--flow-cache", cache), (*USUAL, "--flow-cache", cache))
        wait_until("fastdp", lambda: all_fast(testbed), 30)
        assert_all_sizes_pass(attached, 1, 2, (*SIZES, 8950, 20000))
        assert_broadcasts_pass(attached, 1, 3000)
        assert all_fast(testbed) and "larger packets" not in testbed.routers[1].weave("doctor", check=False)


@pytest.mark.parametrize(
    "hosts",
    [(SLEEVE, SLEEVE, ()), (SLEEVE, (), ()), (JUMBO, JUMBO, USUAL), (JUMBO, USUAL, JUMBO)],
    ids=["sleeve relay", "fastdp relay", "jumbo relay", "small relay"],
)
def test_relayed_hosts_lose_no_size(hosts):
    with cluster(fastdp=True) as testbed:
        if JUMBO in hosts:
            enable_jumbo_frames(testbed, 1, 2, 3)
        attached = start_chain(testbed, *hosts)
        assert_all_sizes_pass(attached, 1, 3)
        assert_broadcasts_pass(attached, 1, 3000)


def test_host_without_ebpf_takes_larger_packets_over_sleeve():
    with cluster(fastdp=True) as testbed:
        enable_jumbo_frames(testbed, 1, 2)
        testbed.start(1, [], *JUMBO)
        testbed.start(2, [1], *USUAL, without=NO_BPF)
        assert_all_sizes_pass(attach_dual_stack(testbed), 1, 2)
        assert paths(testbed, 1) == {"host2": "sleeve"}


@pytest.mark.parametrize(("large", "mtu"), [(SLEEVE, 65521), (JUMBO, 8950)], ids=["data path", "mtu"])
def test_open_connections_survive_restarts_that_change_the_mtu(large, mtu):
    with cluster(fastdp=True) as testbed, contextlib.ExitStack() as stack:
        if large == JUMBO:
            enable_jumbo_frames(testbed, 1, 2)
        attached = start_chain(testbed, large, large)
        streams = [connect_stream(stack, attached, 1, 2, family) for family in (socket.AF_INET, socket.AF_INET6)]
        for flags, expected in (((), 1376), (large, mtu)):
            testbed.routers[2].stop()
            testbed.start(2, [1], *flags)
            shown = f" mtu {expected} "
            wait_until("the container follows", lambda s=shown: s in run("ip", "-n", attached[2], "link"), 20)
            testbed.await_routes()
            for ends in streams:
                assert_stream_passes(ends)
            assert_datagrams_pass(attached, 1, 2)


@pytest.mark.parametrize("earlier", [1, 2], ids=["sleeve only", "fastdp"])
def test_earlier_release_loses_no_size(earlier):
    build = require_release(LATEST_RELEASE)
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [], *SLEEVE, build=build if earlier == 1 else None)
        testbed.start(2, [1], build=build if earlier == 2 else None)
        assert_all_sizes_pass(attach_dual_stack(testbed), 1, 2)


def test_link_to_an_earlier_release_takes_its_smaller_mtu():
    build = require_release(LATEST_RELEASE)
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [], "--mtu", "1400")
        testbed.start(2, [1], build=build)
        wait_until("fastdp", lambda: all_fast(testbed), 30)
        assert_all_sizes_pass(attach_dual_stack(testbed), 1, 2)
        assert "larger packets" not in " ".join(testbed.routers[1].weave("doctor", check=False).split())
