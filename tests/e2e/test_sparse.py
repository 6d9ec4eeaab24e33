"""Real routers in a mesh that is sparse above five peers, and in which each then lists about two links."""

import contextlib
import itertools
import re
import subprocess
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor

import pytest

from lab.net import inside, load_factor, run
from lab.releases import LATEST_RELEASE
from lab.router import Router, peer_name, wait_until
from lab.traffic import ping
from lab.wan.gateway import Nat
from lab.wan.testbed import create_wan
from mesh.base.timing import TIMING
from tests.clusters import Cluster, cluster, mesh_links, seen_links
from tests.e2e.esp import NO_ESP
from tests.e2e.fast_links import NO_BPF, containers, paths
from tests.releases import require_release

HOSTS = 6
_INTERVAL_S = 0.01


@pytest.fixture(autouse=True)
def lower_threshold(monkeypatch) -> None:
    monkeypatch.setenv("WEAVE_TEST_SPARSE_ABOVE", str(HOSTS - 1))


def read_router(testbed: Cluster, number: int) -> dict:
    return testbed.routers[number].report()["Router"]


def await_settled_links(router: Router, peers: int) -> None:
    """Wait until a router knows all peers, not all their links are listed, and its topology has settled."""
    seen = [None, time.monotonic()]

    def has_settled() -> bool:
        links = seen_links(router.report()["Router"])
        if links != seen[0] or len(links) >= peers * (peers - 1) or len({source for source, _, _ in links}) < peers:
            seen[:] = links, time.monotonic()
        return time.monotonic() - seen[1] > 3

    wait_until("the mesh is sparse", has_settled, 90)


def await_sparse(testbed: Cluster) -> None:
    await_settled_links(testbed.routers[1], HOSTS)
    testbed.await_routes()


def start_sparse(testbed: Cluster, password: str | None = None, without: tuple[str, ...] = ()) -> tuple[int, int]:
    """Start the routers, and return two hosts that have no connection. Only the last host lacks those capabilities."""
    for number in range(1, HOSTS + 1):
        testbed.start(number, [1][: number - 1], password=password, without=without * (number == HOSTS))
    await_sparse(testbed)
    return min(set(range(1, HOSTS)) - testbed.neighbours(HOSTS)), HOSTS


def is_direct(testbed: Cluster, one: int, other: int, path: str) -> bool:
    def uses_link(near: int, far: int) -> bool:
        kinds = {row["Peer"]: row["Kind"] for row in read_router(testbed, near)["Paths"]}
        return kinds.get(peer_name(far)) == "direct" and paths(testbed, near).get(f"host{far}") == path

    return uses_link(one, other) and uses_link(other, one)


@contextlib.contextmanager
def expect_no_loss(source: str, number: int, interval: float = _INTERVAL_S) -> Iterator[None]:
    """Ping a host's container at this interval. No reply may be missing before the last, or arrive twice."""
    command = inside(source, "ping", "-n", "-i", str(interval), f"10.32.0.{number}")
    lines: list[str] = []
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process, ThreadPoolExecutor() as pool:
        reading = pool.submit(lines.extend, process.stdout)
        try:
            yield
            replies = len(lines)
            wait_until("replies still arrive", lambda: len(lines) > replies + 0.5 / interval, 20)
        finally:
            process.kill()
        reading.result()
    answered = sorted(map(int, re.findall(r"bytes from .* icmp_seq=(\d+)", "".join(lines))))
    assert set(range(1, answered[-1])) - set(answered) == set()
    assert len(answered) == len(set(answered))


def count_relayed(testbed: Cluster) -> int:
    reports = [read_router(testbed, number) for number in testbed.routers]
    in_kernel = sum((report["Fastdp"] or {}).get("Counts", {}).get("relayed", 0) for report in reports)
    return in_kernel + sum(report["Sleeve"]["Counts"].get("core-relayed", 0) for report in reports)


@pytest.mark.parametrize("path", ["fastdp", "sleeve"])
def test_flow_becomes_direct_within_a_second_and_loses_nothing(path) -> None:
    check_first_flow(path, None, has_fastdp=path == "fastdp")


def test_encrypted_flow_becomes_direct_within_a_second_and_loses_nothing() -> None:
    check_first_flow("sleeve" if NO_ESP else "fastdp", "secret", has_fastdp=True)


def test_unlisted_link_carries_encrypted_frames(monkeypatch) -> None:
    """Three routers are few enough for an emulated guest, whose kernel has ESP."""
    monkeypatch.setenv("WEAVE_TEST_SPARSE_ABOVE", "2")
    with cluster(fastdp=True) as testbed:
        for number in (1, 2, 3):
            testbed.start(number, [1][: number - 1], "--mesh-degree", "1", password="secret")
        await_settled_links(testbed.routers[1], 3)
        attached, path = containers(testbed), "sleeve" if NO_ESP else "fastdp"
        assert testbed.neighbours(3) == {1}
        with expect_no_loss(attached[3], 2, interval=0.2):
            wait_until("the flow is direct", lambda: is_direct(testbed, 2, 3, path), 30, 1)
        relayed = count_relayed(testbed)
        assert ping(attached[3], "10.32.0.2", count=5) and count_relayed(testbed) == relayed


def check_first_flow(path: str, password: str | None, *, has_fastdp: bool) -> None:
    with cluster(fastdp=has_fastdp) as testbed:
        one, other = start_sparse(testbed, password)
        attached, links = containers(testbed), seen_links(read_router(testbed, 1))
        with expect_no_loss(attached[other], one):
            wait_until("the flow is direct", lambda: is_direct(testbed, one, other, path), 30)
            time.sleep(1)
        # Each relay has counted both the request and the reply of a ping.
        relayed_s = count_relayed(testbed) / (2 * (count_hops(links, one, other) - 1)) * _INTERVAL_S
        print(f"relayed for {relayed_s:.2f} s")
        assert 0 < relayed_s < load_factor()
        assert seen_links(read_router(testbed, 1)) == links
        router = testbed.routers[other]
        assert f"host{other} to host{one}: direct" in router.weave("status", "mesh", f"host{other}", f"host{one}")
        assert "further links on demand" in router.weave("status", "mesh")
        assert "came back" in router.weave("ping", f"host{one}")
        assert not [row for row in read_router(testbed, other)["Connections"] if row["State"] != "established"]
        assert (peer_name(one), peer_name(other), True) not in links


def test_flow_between_two_nats_becomes_direct_within_five_seconds_and_loses_nothing() -> None:
    with create_wan() as wan:
        hub = wan.add_host("hub")
        wan.start(hub)
        for number in range(2, HOSTS + 2):
            wan.start(wan.add_host(f"host{number}", Nat.PORT_PRESERVING), [hub])
        await_settled_links(wan.routers[hub], len(wan.hosts))
        last = wan.hosts[-1]
        router = wan.routers[last]
        wait_until("it has all routes", lambda: len(router.report()["Router"]["UnicastRoutes"]) == len(wan.hosts), 30)
        connected, links = router.list_established_peers(), seen_links(router.report()["Router"])
        other = next(host for host in wan.hosts if peer_name(host.number) not in connected)
        assert other not in (hub, last)
        with expect_no_loss(wan.containers[last], other.number):
            relayed_s = wan.await_way(last, other, "direct", timeout=30)
        print(f"relayed for {relayed_s:.2f} s")
        assert relayed_s < 5 * load_factor()
        report = router.report()["Router"]
        assert {row["Peer"]: row["Kind"] for row in report["Paths"]}[peer_name(other.number)] == "punched"
        assert seen_links(report) == links


def count_hops(links: frozenset[tuple[str, str, bool]], one: int, other: int) -> int:
    reached, hops = {peer_name(one)}, 0
    while peer_name(other) not in reached:
        reached, hops = reached | {target for source, target, _ in links if source in reached}, hops + 1
    return hops


def test_unlisted_link_forwards_while_its_router_is_away() -> None:
    with cluster(fastdp=True) as testbed:
        one, other = start_sparse(testbed)
        attached = containers(testbed)
        with expect_no_loss(attached[one], other):
            for kill in (False, True):
                wait_until("the flow is direct", lambda: is_direct(testbed, one, other, "fastdp"), 30)
                testbed.routers[other].stop(kill=kill)
                time.sleep(4)
                # The ARP request is a flood, which must still be accepted from its tree.
                run(*inside(attached[other], "ip", "neigh", "flush", "dev", "ethwe"))
                time.sleep(2)
                testbed.start(other, [1])
            wait_until("the flow is direct", lambda: is_direct(testbed, one, other, "fastdp"), 30)


def test_blocked_unlisted_link_falls_back_to_relays_and_is_reported() -> None:
    with cluster(fastdp=True) as testbed:
        one, other = start_sparse(testbed)
        attached = containers(testbed)
        with expect_no_loss(attached[one], other):
            wait_until("the flow is direct", lambda: is_direct(testbed, one, other, "fastdp"), 30)
        testbed.underlay.block(one, other)
        wait_until("relays carry the flow", lambda: ping(attached[one], f"10.32.0.{other}", count=10), 30)
        with expect_no_loss(attached[one], other):
            await_finding(testbed, one, f"frames to host{other} are relayed", 10)
            testbed.underlay.block(one, other, "tcp")
            # A link whose echo has returned sends no more, so only a timeout ends it. Its peer is reported at the
            # second dial, and each dial waits for the kernel's next report of relayed frames.
            limit_s = TIMING.read_timeout + 2 * TIMING.demand_memory + TIMING.dial_timeout
            await_finding(testbed, one, f"no connection to {testbed.address(other)}", limit_s)


def await_finding(testbed: Cluster, number: int, text: str, limit_s: float) -> None:
    router = testbed.routers[number]
    wait_until(f"the doctor says: {text}", lambda: text in router.weave("doctor", check=False), limit_s, 2)


def test_host_without_ebpf_uses_sleeve_on_unlisted_links() -> None:
    with cluster(fastdp=True) as testbed:
        one, other = start_sparse(testbed, without=NO_BPF)
        attached = containers(testbed)
        assert ping(attached[one], f"10.32.0.{other}", count=10)
        wait_until("the flow is direct", lambda: is_direct(testbed, one, other, "sleeve"), 30)
        for asker, owner in ((one, other), (other, one)):
            run(*inside(attached[asker], "ip", "neigh", "flush", "dev", "ethwe"))
            assert ping(attached[asker], f"10.32.0.{owner}", count=10)


@pytest.mark.parametrize("password", [None, "secret"])
def test_change_to_sparse_and_back_loses_no_packet(password) -> None:
    with cluster(fastdp=True) as testbed, contextlib.ExitStack() as flows:
        testbed.start_all(HOSTS - 1, password=password)
        testbed.await_links(mesh_links(HOSTS - 1))
        attached = containers(testbed)
        testbed.await_routes()
        for one, other in itertools.combinations((1, 2, 3), 2):
            flows.enter_context(expect_no_loss(attached[one], other))
        testbed.start(HOSTS, [1], password=password)
        await_sparse(testbed)
        for number in range(4, HOSTS + 1):
            testbed.routers.pop(number).stop()
        wait_until("the mesh is full", lambda: len(seen_links(read_router(testbed, 1))) == 6, 60)
        testbed.await_routes()


def test_mesh_is_sparse_only_while_no_host_runs_the_latest_release() -> None:
    earlier = require_release(LATEST_RELEASE)
    with cluster(fastdp=True) as testbed:
        for number in range(1, HOSTS + 1):
            testbed.start(number, [1][: number - 1], build=earlier if number <= 2 else None)
        testbed.await_links(mesh_links(HOSTS))
        attached = containers(testbed)
        testbed.await_routes()

        def replace(number: int, build) -> None:
            testbed.routers[number].stop()
            testbed.start(number, [3], build=build)

        with expect_no_loss(attached[1], 2), expect_no_loss(attached[2], HOSTS):
            replace(1, None)
            testbed.await_links(mesh_links(HOSTS))
            testbed.await_routes()
            assert len(seen_links(read_router(testbed, 3))) == HOSTS * (HOSTS - 1)
            replace(2, None)
            await_sparse(testbed)
            replace(2, earlier)
            wait_until("the mesh is full", lambda: len(seen_links(read_router(testbed, 3))) == HOSTS * (HOSTS - 1), 60)
