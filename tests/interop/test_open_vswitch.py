"""Fastdp links with Weave Net 2.8 on Open vSwitch, unencrypted and encrypted, and migration and rollback.

Needs a kernel with Open vSwitch and ESP besides the router: `WEAVE_NET_ROUTER=... script/test-guest tests/interop/...`.
"""

import contextlib
import os
import time
from collections.abc import Iterator
from functools import partial
from pathlib import Path

import pytest

from fastdp.timing import TIMING
from lab.capture import PacketCounts, capture_packets
from lab.net import inside, load_factor, run
from lab.router import wait_until
from lab.traffic import EchoSession, ping, run_echo_session
from tests.clusters import Cluster, chain_links, cluster, mesh_links
from tests.e2e.esp import MARK, NO_ESP, policies, send_marked, states
from tests.e2e.fast_links import all_fast, fastdp, paths
from tests.traffic import assert_all_traffic_passes, assert_arp_resolves_again

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
SWITCH = Path("/sys/module/openvswitch")
STAY = float(os.environ.get("WEAVE_INTEROP_STAY", "180"))
pytestmark = [
    pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver"),
    pytest.mark.skipif(not SWITCH.exists(), reason="no Open vSwitch in this kernel: script/test-guest"),
    pytest.mark.timeout(1200),
]
PASSWORDS = pytest.mark.parametrize(
    "password",
    [None, pytest.param("secret", marks=pytest.mark.skipif(bool(NO_ESP), reason="no ESP: CONFIG_INET_ESP"))],
    ids=["plain", "encrypted"],
)
SIZE = 300_000
# After a long outage, TCP retransmits up to two minutes later. Source: Linux, TCP_RTO_MAX.
_RESUMPTION_S = 150


@contextlib.contextmanager
def watched(testbed: Cluster, number: int, password: str | None, *, exempt: str = "") -> Iterator[PacketCounts]:
    """Capture a host's underlay traffic. All of it must be ESP with a password, and none without.

    The address `exempt` may send unencrypted VXLAN, though not the marked datagrams.
    """
    testbed.underlay.host(number)
    with capture_packets(testbed.underlay, number, MARK) as wire:
        yield wire
    if password:
        assert wire.senders.keys() <= {exempt} and wire.marked == 0 and wire.esp > 100, wire.first
    else:
        assert wire.esp == 0 and wire.clear > 100 and wire.marked > 0


def attach_all(testbed: Cluster) -> dict[int, str]:
    attached = {number: testbed.container(number) for number in testbed.routers}
    testbed.await_routes()
    return attached


def _await_exchanges(*sessions: EchoSession) -> None:
    """Wait until each connection has carried new data."""
    goals = [partial(session.has_exchanged, session.exchanges + 50) for session in sessions]
    wait_until("the connections carry data", lambda: all(is_reached() for is_reached in goals), _RESUMPTION_S)


def stays_fast(testbed: Cluster, links: dict[int, set[int]]) -> None:
    """Assert that every link stays established over fastdp, at both ends, for STAY seconds."""
    wait_until("all links use fastdp", lambda: all_fast(testbed), 60)
    until = time.monotonic() + STAY
    while time.monotonic() < until:
        assert {number: set(paths(testbed, number)) for number in testbed.routers} == {
            number: {f"host{other}" for other in others} for number, others in links.items()
        }
        assert all_fast(testbed)
        time.sleep(5)


@PASSWORDS
def test_each_kind_relays_for_the_other(password: str | None) -> None:
    """A chain: real, ours, real, ours."""
    with cluster([1, 3], REAL, fastdp=True) as testbed, watched(testbed, 2, password):
        testbed.start_all(4, chain=True, password=password)
        testbed.await_links(chain_links(4))
        attached = attach_all(testbed)
        wait_until("all links use fastdp", lambda: all_fast(testbed), 60)
        # Weave Net relays unicast in user space, because its relay flows match only all-zero MAC addresses. On a slow
        # machine, two bursts at once overflow its upcall socket ("Drops" in /proc/net/netlink).
        assert_all_traffic_passes(attached, SIZE, serial_udp=True)
        for one, source in attached.items():
            for other in set(attached) - {one}:
                assert ping(source, f"10.32.0.{other}", size=1348, df=True), f"full size, {one} -> {other}"
        send_marked(attached[1], attached[4], "10.32.0.4")
        stays_fast(testbed, chain_links(4))
        assert_arp_resolves_again(attached)
        assert fastdp(testbed, 2)["Counts"]["relayed"] > 100


@PASSWORDS
@pytest.mark.parametrize("victim", [1, 2], ids=["real-restarts", "ours-restarts"])
def test_fastdp_recovers_after_either_router_is_killed(victim: int, password: str | None) -> None:
    """A starting Weave Net removes its IPsec policies before its old flows, which meanwhile send in the clear."""
    with (
        cluster([1], REAL, fastdp=True) as testbed,
        watched(testbed, 2, password, exempt=testbed.underlay.host(1).address if victim == 1 else ""),
    ):
        testbed.start_all(2, password=password)
        testbed.await_links(mesh_links(2))
        attached = attach_all(testbed)
        for _ in range(2):
            wait_until("both ends use fastdp", lambda: all_fast(testbed), 60)
            assert_all_traffic_passes(attached, SIZE)
            send_marked(attached[1], attached[2], "10.32.0.2")
            testbed.routers[victim].stop(kill=True)
            time.sleep(2)
            testbed.start(victim, [3 - victim], password=password)
            testbed.await_links(mesh_links(2))
            testbed.await_routes()
        wait_until("both ends use fastdp", lambda: all_fast(testbed), 60)
        assert_all_traffic_passes(attached, SIZE)
        if password:
            wait_until("our old keys are gone", lambda: states(testbed, 2) == 2, 60)
            assert policies(testbed, 2) == 2


@pytest.mark.parametrize("victim", [1, 2], ids=["real-dies", "ours-dies"])
def test_tcp_survives_a_killed_router(victim: int) -> None:
    """Flows between our routers continue. Flows with 2.8 stall, since it forgets a peer when the connection ends.

    A stalled flow resumes when the router is back and both sides have reconnected.
    """
    with cluster([1], REAL, fastdp=True) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        attached = attach_all(testbed)
        wait_until("all links use fastdp", lambda: all_fast(testbed), 60)
        with (
            run_echo_session(attached[1], attached[2], "10.32.0.2") as mixed,
            run_echo_session(attached[2], attached[3], "10.32.0.3") as own,
        ):
            _await_exchanges(mixed, own)
            testbed.routers[victim].stop(kill=True)
            died = time.monotonic()
            time.sleep(2)
            testbed.start(victim, [other for other in (1, 2, 3) if other != victim])
            testbed.await_links(mesh_links(3), 120)
            away = time.monotonic() - died
            wait_until("all links use fastdp", lambda: all_fast(testbed), 120)
            _await_exchanges(mixed, own)
        print(
            f"away {away:.1f} s; longest gaps: with 2.8 {mixed.longest_gap:.1f} s, between ours {own.longest_gap:.1f} s"
        )
        assert own.longest_gap < 5 * load_factor() or away > TIMING.grace, "flows between our routers do not stall"


@PASSWORDS
def test_migration_from_open_vswitch_and_rollback_keep_connections(password: str | None) -> None:
    """The Weave Net router is killed with its datapath in place."""
    with cluster([1, 2], REAL, fastdp=True, launched=True) as testbed:
        testbed.start_all(2, password=password)
        testbed.await_links(mesh_links(2))
        attached = attach_all(testbed)
        wait_until("both ends use fastdp", lambda: all_fast(testbed), 60)
        host = testbed.underlay.host(1).namespace
        reach = partial(ping, attached[1], "10.32.0.2")
        with run_echo_session(attached[1], attached[2], "10.32.0.2") as talk:
            _await_exchanges(talk)
            testbed.routers[1].stop(kill=True)
            testbed.foreign = frozenset({2})
            testbed.start(1, [2], password=password)
            testbed.await_links(mesh_links(2))
            wait_until("both ends use fastdp", lambda: all_fast(testbed), 90)
            wait_until("they reach each other", reach, 60)
            assert fastdp(testbed, 1)["Counts"]["out-unicast"] > 0
            if password:
                assert states(testbed, 1) == 2 and "0x20000" not in run("ip", "-n", host, "xfrm", "policy")
            wait_until("2.8's rules are gone", lambda: "WEAVE" not in _list_rules(host), 60)
            assert_all_traffic_passes(attached, SIZE)
            _await_exchanges(talk)

            output = testbed.routers[1].weave(
                "stop", "--hand-back", "--db-prefix", str(testbed.routers[1].directory / "weave")
            )
            assert "removed vxlan-6784" in output and "--no-fastdp" not in output
            testbed.routers[1].launched = None
            if password:
                assert states(testbed, 1) == 0 and "weave_esp" not in run(*inside(host, "nft", "list", "tables"))
            testbed.foreign = frozenset({1, 2})
            testbed.start(1, [2], password=password)
            testbed.await_links(mesh_links(2))
            wait_until("both ends use fastdp", lambda: all_fast(testbed), 90)
            wait_until("they reach each other", reach, 60)
            _await_exchanges(talk)
        assert_all_traffic_passes(attached, SIZE)


def _list_rules(host: str) -> str:
    return run(*inside(host, "iptables-save"), check=False)
