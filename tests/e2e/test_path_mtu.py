"""Real routers follow a path whose MTU changes, and use a data path only while it works in both directions."""

import os
import signal
import time

import pytest

from lab.net import inside, run
from lab.router import peer_name, wait_until
from lab.traffic import ping, send_tcp_stream
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.fast_links import (
    all_fast,
    containers,
    fastdp,
    none_fast,
    paths,
    route_via_third_host,
    started,
    terminations,
)
from tests.e2e.packet_sizes import attach_dual_stack

HEALED_S = 5.0


def drop(testbed: Cluster, number: int, match: str) -> None:
    """Drop the matching packets that a host receives, before reassembly and without ICMP; `Underlay.clear` ends it."""
    namespace = testbed.underlay.host(number).namespace
    chain = "add table inet lab; add chain inet lab early { type filter hook prerouting priority -500; }"
    run(*inside(namespace, "nft", f"{chain}; add rule inet lab early iifname eth0 {match} drop"))


def drop_above(testbed: Cluster, size: int, *numbers: int) -> None:
    """Make the path between these hosts a black hole for UDP packets above `size` bytes."""
    for number in numbers:
        # The rule would see a run of datagrams as one large packet.
        run("ip", "-n", testbed.underlay.host(number).namespace, "link", "set", "eth0", "gso_max_segs", "1")
        drop(testbed, number, f"meta l4proto udp meta length > {size}")


def sleeve_mtu(testbed: Cluster, number: int, peer: int) -> int | None:
    """The verified MTU of a sleeve link."""
    links = testbed.routers[number].report()["Router"]["Sleeve"]["Links"] or ()
    return next((link["MTU"] for link in links if link["Peer"] == peer_name(peer) and link["MTUVerified"]), None)


def await_mtu(testbed: Cluster, mtu: int, one: int = 1, other: int = 2) -> None:
    wait_until(f"MTU {mtu}", lambda: sleeve_mtu(testbed, one, other) == sleeve_mtu(testbed, other, one) == mtu, 60)


def stream_in_both_families(attached: dict[int, str], one: int = 1, other: int = 2) -> None:
    for source, target in ((one, other), (other, one)):
        for address in (f"10.32.0.{target}", f"fd32::{target}"):
            send_tcp_stream(attached[source], attached[target], address, 500_000, timeout=30)


def await_full_size(attached: dict[int, str], target: int = 2) -> None:
    """Packets of 1376 bytes pass in both families. The errors that containers got during the fault are flushed once."""
    for name in attached.values():
        for family in ("-4", "-6"):
            run("ip", "-n", name, family, "route", "flush", "cache")
    sizes = {f"10.32.0.{target}": 1348, f"fd32::{target}": 1328}
    wait_until(
        "full-size pings pass",
        lambda: all(ping(attached[1], address, count=1, size=size, df=True) for address, size in sizes.items()),
        HEALED_S,
    )


def sleeve_pair(testbed: Cluster) -> dict[int, str]:
    testbed.start(1, [])
    testbed.start(2, [1])
    testbed.await_links(mesh_links(2))
    return attach_dual_stack(testbed)


@pytest.mark.parametrize("size", [1400, 1200])
def test_sleeve_takes_over_a_black_hole_at_the_size_that_passes(size: int) -> None:
    with cluster(fastdp=True) as testbed:
        attached = sleeve_pair(testbed)
        wait_until("fastdp", lambda: all_fast(testbed), 15)
        drop_above(testbed, size, 1, 2)
        wait_until("sleeve", lambda: none_fast(testbed), 30)
        await_mtu(testbed, size - 62)
        stream_in_both_families(attached)
        assert f"carries {size - 62} " in testbed.routers[1].weave("doctor", check=False)
        for number in (1, 2):
            testbed.underlay.clear(number)
        await_full_size(attached)


def test_mtu_returns_with_that_of_the_interface() -> None:
    with cluster() as testbed:
        attached = sleeve_pair(testbed)
        testbed.underlay.set_mtu(1, 1300)
        await_mtu(testbed, 1238)
        stream_in_both_families(attached)
        testbed.underlay.set_mtu(1, 1500)
        await_full_size(attached)
        await_mtu(testbed, 1438)


@pytest.mark.parametrize("implementation", ["native", "python"])
def test_mtu_returns_despite_the_kernels_cached_path_mtu(implementation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_SLEEVE", implementation)
    with cluster() as testbed:
        route_via_third_host(testbed, 1400)
        attached = sleeve_pair(testbed)
        await_mtu(testbed, 1338)
        route_via_third_host(testbed, None)
        assert "mtu 1400" in run("ip", "-n", testbed.underlay.host(1).namespace, "route", "get", testbed.address(2))
        await_full_size(attached)


def test_relay_reports_the_mtu_of_its_next_hop() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [], "--no-discovery")
        testbed.start(2, [1], "--no-discovery")
        testbed.start(3, [2], "--no-discovery", "--no-fastdp")
        testbed.await_routes()
        attached = attach_dual_stack(testbed)
        testbed.underlay.set_mtu(3, 1400)
        await_mtu(testbed, 1338, 2, 3)
        stream_in_both_families(attached, 1, 3)
        testbed.underlay.set_mtu(3, 1500)
        await_full_size(attached, 3)


def test_peer_that_is_stopped_during_the_search_leaves_no_small_mtu() -> None:
    with cluster() as testbed:
        sleeve_pair(testbed)
        await_mtu(testbed, 1438)
        os.kill(testbed.routers[2].pid, signal.SIGSTOP)
        testbed.underlay.set_mtu(1, 1480)
        # The duration of the fault.
        time.sleep(30)
        os.kill(testbed.routers[2].pid, signal.SIGCONT)
        wait_until("the interface's MTU is verified", lambda: sleeve_mtu(testbed, 1, 2) == 1418, HEALED_S)


def test_suspended_router_does_not_declare_its_peer_silent() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2)
        os.kill(testbed.routers[2].pid, signal.SIGSTOP)
        # Longer than fastdp's hold time.
        time.sleep(14)
        os.kill(testbed.routers[2].pid, signal.SIGCONT)
        wait_until("fastdp", lambda: all_fast(testbed) and ping(attached[1], "10.32.0.2"), 15)
        assert "nothing is received" not in testbed.routers[2].log


@pytest.mark.parametrize("fast", [False, True], ids=["sleeve", "fastdp"])
def test_link_with_udp_in_one_direction_is_not_established(fast: bool) -> None:
    with cluster(fastdp=fast) as testbed:
        drop(testbed, 1, f"ip saddr {testbed.address(2)} meta l4proto udp")
        testbed.start(2, [], "--no-discovery", "--no-tcp-fallback")
        testbed.start(1, [2], "--no-discovery")
        testbed.start(3, [1, 2], "--no-discovery")
        testbed.await_links({1: {3}, 2: {3}, 3: {1, 2}})
        attached = containers(testbed)
        testbed.await_routes()
        assert ping(attached[2], "10.32.0.1", count=10) and testbed.neighbours(1) == {3}
        testbed.underlay.clear(1)
        testbed.await_links(mesh_links(3), HEALED_S)


def test_sleeve_returns_on_a_connection_that_fastdp_kept_alive() -> None:
    with cluster(fastdp=True) as testbed:
        attached = sleeve_pair(testbed)
        wait_until("fastdp", lambda: all_fast(testbed), 15)
        ended = terminations(testbed)
        for number in (1, 2):
            drop(testbed, number, "udp dport 6783")
        routers = testbed.routers.values()
        wait_until("time-outs", lambda: all("sleeve timed out waiting" in router.log for router in routers), 90)
        for number in (1, 2):
            testbed.underlay.clear(number)
            drop(testbed, number, "udp dport 6784")
        # TCP may carry the frames until sleeve's next heartbeat, which is up to 3 s away.
        wait_until("sleeve", lambda: none_fast(testbed) and paths(testbed, 1) == {"host2": "sleeve"}, 30)
        await_full_size(attached)
        assert terminations(testbed) == ended and paths(testbed, 1) == {"host2": "sleeve"}


@pytest.mark.gate("1420-1370-fastdp")
@pytest.mark.parametrize(("underlay", "mtu", "path"), [(1420, 1370, "fastdp"), (1280, 1280, "sleeve")])
def test_auto_mtu_fits_a_small_underlay(underlay: int, mtu: int, path: str) -> None:
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            testbed.underlay.host(number)
            testbed.underlay.set_mtu(number, underlay)
        testbed.start_all(2, "--mtu", "auto")
        wait_until(path, lambda: [*paths(testbed, 1).values(), *paths(testbed, 2).values()] == [path] * 2, 20)
        assert fastdp(testbed, 1)["MTU"] == mtu
        stream_in_both_families(attach_dual_stack(testbed))
