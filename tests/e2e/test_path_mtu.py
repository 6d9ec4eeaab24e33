"""Real routers follow a path whose MTU changes, and use a data path only while it works in both directions."""

import os
import signal
import time

import pytest

from lab.net import inside, run
from lab.router import peer_name, wait_until
from lab.traffic import ping, tcp
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.test_fastdp import all_fast, containers, fastdp, none_fast, paths, started
from tests.e2e.test_fastdp_paths import through
from tests.e2e.test_faults import terminations

HEALED_S = 5.0


def drop(made: Cluster, number: int, match: str) -> None:
    """Drop the matching packets that a host receives, before reassembly and without ICMP; `Underlay.clear` ends it."""
    namespace = made.underlay.host(number).namespace
    chain = "add table inet lab; add chain inet lab early { type filter hook prerouting priority -500; }"
    run(*inside(namespace, "nft", f"{chain}; add rule inet lab early iifname eth0 {match} drop"))


def drop_above(made: Cluster, size: int, *numbers: int) -> None:
    """Make the path between these hosts a black hole for UDP packets above `size` bytes."""
    for number in numbers:
        # The rule would see a run of datagrams as one large packet.
        run("ip", "-n", made.underlay.host(number).namespace, "link", "set", "eth0", "gso_max_segs", "1")
        drop(made, number, f"meta l4proto udp meta length > {size}")


def sleeve_mtu(made: Cluster, number: int, peer: int) -> int | None:
    """The verified MTU of a sleeve link."""
    links = made.routers[number].report()["Router"]["Sleeve"]["Links"] or ()
    return next((link["MTU"] for link in links if link["Peer"] == peer_name(peer) and link["MTUVerified"]), None)


def await_mtu(made: Cluster, mtu: int, one: int = 1, other: int = 2) -> None:
    wait_until(f"MTU {mtu}", lambda: sleeve_mtu(made, one, other) == sleeve_mtu(made, other, one) == mtu, 60)


def attach_dual_stack(made: Cluster) -> dict[int, str]:
    attached = containers(made)
    for number, name in attached.items():
        run(*inside(name, "sysctl", "-qw", "net.ipv6.conf.ethwe.disable_ipv6=0"))
        run("ip", "-n", name, "addr", "add", f"fd32::{number}/64", "dev", "ethwe", "nodad")
    made.await_routes()
    return attached


def stream_in_both_families(attached: dict[int, str], one: int = 1, other: int = 2) -> None:
    for source, target in ((one, other), (other, one)):
        for address in (f"10.32.0.{target}", f"fd32::{target}"):
            tcp(attached[source], attached[target], address, 500_000, timeout=30)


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


def sleeve_pair(made: Cluster) -> dict[int, str]:
    made.start(1, [])
    made.start(2, [1])
    made.await_links(mesh_links(2))
    return attach_dual_stack(made)


@pytest.mark.slow
@pytest.mark.parametrize("size", [1400, 1200])
def test_sleeve_takes_over_a_black_hole_at_the_size_that_passes(size: int) -> None:
    with cluster(fastdp=True) as made:
        attached = sleeve_pair(made)
        wait_until("fastdp", lambda: all_fast(made), 15)
        drop_above(made, size, 1, 2)
        wait_until("sleeve", lambda: none_fast(made), 30)
        await_mtu(made, size - 62)
        stream_in_both_families(attached)
        assert f"carries {size - 62} " in made.routers[1].weave("doctor", check=False)
        for number in (1, 2):
            made.underlay.clear(number)
        await_full_size(attached)


@pytest.mark.slow
def test_mtu_returns_with_that_of_the_interface() -> None:
    with cluster() as made:
        attached = sleeve_pair(made)
        made.underlay.set_mtu(1, 1300)
        await_mtu(made, 1238)
        stream_in_both_families(attached)
        made.underlay.set_mtu(1, 1500)
        await_full_size(attached)
        await_mtu(made, 1438)


@pytest.mark.slow
@pytest.mark.parametrize("implementation", ["native", "python"])
def test_mtu_returns_despite_the_kernels_cached_path_mtu(implementation: str, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("WEAVE_SLEEVE", implementation)
    with cluster() as made:
        through(made, 1400)
        attached = sleeve_pair(made)
        await_mtu(made, 1338)
        through(made, None)
        assert "mtu 1400" in run("ip", "-n", made.underlay.host(1).namespace, "route", "get", made.address(2))
        await_full_size(attached)


@pytest.mark.slow
def test_relay_reports_the_mtu_of_its_next_hop() -> None:
    with cluster(fastdp=True) as made:
        made.start(1, [], "--no-discovery")
        made.start(2, [1], "--no-discovery")
        made.start(3, [2], "--no-discovery", "--no-fastdp")
        made.await_routes()
        attached = attach_dual_stack(made)
        made.underlay.set_mtu(3, 1400)
        await_mtu(made, 1338, 2, 3)
        stream_in_both_families(attached, 1, 3)
        made.underlay.set_mtu(3, 1500)
        await_full_size(attached, 3)


@pytest.mark.slow
def test_peer_that_is_stopped_during_the_search_leaves_no_small_mtu() -> None:
    with cluster() as made:
        sleeve_pair(made)
        await_mtu(made, 1438)
        os.kill(made.routers[2].pid, signal.SIGSTOP)
        made.underlay.set_mtu(1, 1480)
        # The duration of the fault.
        time.sleep(30)
        os.kill(made.routers[2].pid, signal.SIGCONT)
        wait_until("the interface's MTU is verified", lambda: sleeve_mtu(made, 1, 2) == 1418, HEALED_S)


@pytest.mark.slow
def test_suspended_router_does_not_declare_its_peer_silent() -> None:
    with cluster(fastdp=True) as made:
        attached = started(made, 2)
        os.kill(made.routers[2].pid, signal.SIGSTOP)
        # Longer than fastdp's hold time.
        time.sleep(14)
        os.kill(made.routers[2].pid, signal.SIGCONT)
        wait_until("fastdp", lambda: all_fast(made) and ping(attached[1], "10.32.0.2"), 15)
        assert "nothing is received" not in made.routers[2].log


@pytest.mark.parametrize("fast", [False, True], ids=["sleeve", "fastdp"])
def test_link_with_udp_in_one_direction_is_not_established(fast: bool) -> None:
    with cluster(fastdp=fast) as made:
        drop(made, 1, f"ip saddr {made.address(2)} meta l4proto udp")
        made.start(2, [], "--no-discovery")
        made.start(1, [2], "--no-discovery")
        made.start(3, [1, 2], "--no-discovery")
        made.await_links({1: {3}, 2: {3}, 3: {1, 2}})
        attached = containers(made)
        made.await_routes()
        assert ping(attached[2], "10.32.0.1", count=10) and made.neighbours(1) == {3}
        made.underlay.clear(1)
        made.await_links(mesh_links(3), HEALED_S)


@pytest.mark.long
def test_sleeve_returns_on_a_connection_that_fastdp_kept_alive() -> None:
    with cluster(fastdp=True) as made:
        attached = sleeve_pair(made)
        wait_until("fastdp", lambda: all_fast(made), 15)
        ended = terminations(made)
        for number in (1, 2):
            drop(made, number, "udp dport 6783")
        routers = made.routers.values()
        wait_until("time-outs", lambda: all("sleeve timed out waiting" in router.log for router in routers), 90)
        for number in (1, 2):
            made.underlay.clear(number)
            drop(made, number, "udp dport 6784")
        wait_until("sleeve", lambda: none_fast(made), 30)
        await_full_size(attached)
        assert terminations(made) == ended and paths(made, 1) == {"host2": "sleeve"}


@pytest.mark.parametrize(("underlay", "mtu", "path"), [(1420, 1370, "fastdp"), (1280, 1280, "sleeve")])
def test_auto_mtu_on_a_small_underlay(underlay: int, mtu: int, path: str) -> None:
    with cluster(fastdp=True) as made:
        for number in (1, 2):
            made.underlay.host(number)
            made.underlay.set_mtu(number, underlay)
        made.start_all(2, "--mtu", "auto")
        wait_until(path, lambda: [*paths(made, 1).values(), *paths(made, 2).values()] == [path] * 2, 20)
        assert fastdp(made, 1)["MTU"] == mtu
        stream_in_both_families(attach_dual_stack(made))
