"""Fastdp in other topologies and under faults: a star, an IP router, jumbo frames, a deleted device, an upgrade."""

import struct
import time
from pathlib import Path

import pytest

from lab.net import inside, load_factor, run
from lab.router import wait_until
from lab.traffic import ping, send_tcp_stream
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.builds import copy_build
from tests.e2e.fast_links import (
    BACK,
    all_fast,
    await_link_mtus,
    containers,
    fastdp,
    measure_stall,
    none_fast,
    paths,
    reason,
    route_via_third_host,
    started,
)
from tests.frames import assert_floods_arrive_once
from tests.traffic import assert_all_traffic_passes


def start_pair(testbed: Cluster, *flags: str) -> dict[int, str]:
    """Start two routers that use fastdp, and return their containers."""
    return started(testbed, 2, *flags, within=15)


@pytest.mark.parametrize("slow", [(), (4,)], ids=["all fast", "a slow spoke"])
def test_hub_of_a_star_relays_and_floods(slow: tuple[int, ...]) -> None:
    """Spokes connect only to the hub, which relays in the kernel where both links use fastdp."""
    with cluster(fastdp=True) as testbed:
        for number in (1, 2, 3, 4):
            flags = ["--no-fastdp", "--mtu", "1376"] if number in slow else []
            testbed.start(number, [1] if number > 1 else [], "--no-discovery", *flags)
        testbed.await_links({1: {2, 3, 4}, 2: {1}, 3: {1}, 4: {1}})
        attached = containers(testbed)
        testbed.await_routes()
        wanted = {f"host{number}": "sleeve" if number in slow else "fastdp" for number in (2, 3, 4)}
        wait_until("paths", lambda: paths(testbed, 1) == wanted, 20)
        assert_all_traffic_passes(attached, 1_000_000)
        assert_floods_arrive_once(attached)
        counts = fastdp(testbed, 1)["Counts"]
        assert counts["relayed"] > 100 and counts["flooded-on"] > 0 and (slow or counts.get("to-daemon", 0) < 30)


def test_icmp_from_an_ip_router_sets_the_path_mtu() -> None:
    """The hosts' own interfaces are large enough, so only ICMP reveals the smaller MTU."""
    with cluster(fastdp=True) as testbed:
        route_via_third_host(testbed, None)
        attached = start_pair(testbed)
        route_via_third_host(testbed, 1400)
        await_link_mtus(testbed, {1: [1350], 2: [1350]})
        for one, other, address in ((1, 2, "10.32.0.2"), (2, 1, "10.32.0.1")):
            send_tcp_stream(attached[one], attached[other], address, 1_000_000)
        route_via_third_host(testbed, None)
        await_link_mtus(testbed, {1: [1376], 2: [1376]})
        for number, address in ((1, "10.32.0.2"), (2, "10.32.0.1")):
            run(*inside(attached[number], "ip", "route", "flush", "cache"))
            assert ping(attached[number], address, size=1348, df=True)


def test_link_uses_sleeve_while_its_route_has_a_small_mtu() -> None:
    """The path itself carries the heartbeats, but the kernel drops the VXLAN device's packets of that size."""
    with cluster(fastdp=True) as testbed:
        attached = start_pair(testbed)
        route = ("ip", "-n", testbed.underlay.host(1).namespace, "route", "replace", testbed.address(2), "dev", "eth0")
        run(*route, "mtu", "1320")
        wait_until("the route's MTU is reported", lambda: "path MTU 1320 < 1426" in reason(testbed, 1), BACK)
        send_tcp_stream(attached[1], attached[2], "10.32.0.2", 1_000_000)
        run(*route)
        wait_until("the link returns to fastdp", lambda: all_fast(testbed), BACK)


def test_flow_survives_a_shrinking_path_mtu() -> None:
    """A stream of full segments gets through while its path becomes smaller, and recovers."""
    with cluster(fastdp=True) as testbed:
        route_via_third_host(testbed, None)
        attached = start_pair(testbed)

        def change() -> None:
            route_via_third_host(testbed, 1320)
            wait_until("both ends leave fastdp", lambda: none_fast(testbed), BACK)
            send_tcp_stream(attached[2], attached[1], "10.32.0.1", 1_000_000)
            route_via_third_host(testbed, None)
            wait_until("both ends return to fastdp", lambda: all_fast(testbed), BACK)
            send_tcp_stream(attached[2], attached[1], "10.32.0.1", 1_000_000)

        measure_stall(testbed, change)


def test_auto_mtu_carries_jumbo_frames() -> None:
    """`--mtu auto` follows the underlay's MTU, and full-size frames pass unfragmented."""
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            testbed.underlay.host(number)
            testbed.underlay.set_mtu(number, 9000)
        run("ip", "-n", testbed.underlay.switch, "link", "set", "br0", "mtu", "9000")
        attached = start_pair(testbed, "--mtu", "auto")
        assert fastdp(testbed, 1)["MTU"] == 8950 and "mtu 8950" in run("ip", "-n", attached[1], "link", "show", "ethwe")
        assert ping(attached[1], "10.32.0.2", size=8922, df=True)
        assert not ping(attached[1], "10.32.0.2", size=8923, df=True, count=1)
        assert_all_traffic_passes(attached, 10_000_000)
        # An underlay that shrinks afterwards is noticed like any other.
        testbed.underlay.set_mtu(1, 1500)
        await_link_mtus(testbed, {1: [1376], 2: [1376]})
        send_tcp_stream(attached[1], attached[2], "10.32.0.2", 1_000_000)


@pytest.mark.parametrize("port", [None, 7000], ids=["the usual port", "another port too"])
def test_deleted_vxlan_device_is_recreated(port: int | None) -> None:
    """The router needs no restart, and flows continue."""
    with cluster(fastdp=True) as testbed:
        if port is None:
            start_pair(testbed)
        else:
            testbed.start(1, [], "--no-discovery", "--port", str(port))
            testbed.start(2, [f"{testbed.address(1)}:{port}"], "--no-discovery")
            testbed.await_links(mesh_links(2))
            containers(testbed)
            testbed.await_routes()
            wait_until("all links use fastdp", lambda: all_fast(testbed), 15)
        host = testbed.underlay.host(2).namespace
        devices = ["vxlan-6784"] if port is None else [f"vxlan-{port + 1}", "vxlan-6784"]

        def remove() -> None:
            for device in devices:
                run("ip", "-n", host, "link", "del", device)
            wait_until(
                "the devices are recreated", lambda: all(one in run("ip", "-n", host, "link") for one in devices), 5
            )
            time.sleep(load_factor())

        assert measure_stall(testbed, remove) < 3.0 * load_factor()
        wait_until(
            "the repair is logged", lambda: all_fast(testbed) and "has been recreated" in testbed.routers[2].log, BACK
        )
        assert ping(testbed.underlay.container(1), "10.32.0.2", count=3)


def build_with_changed_map(directory: Path) -> Path:
    """Create a build whose eBPF object differs from the running one in the size of one map."""
    build = copy_build(directory, "9.9.9")
    path = build / "fastdp/fastdp.bpf.o"
    content = path.read_bytes()
    remotes, fewer = (struct.pack("<5I", 9, 8, 16, entries, 0) for entries in (65536, 32768))
    assert content.count(remotes) == 1
    path.write_bytes(content.replace(remotes, fewer))
    return build


def test_flow_survives_an_upgrade_that_changes_a_map(tmp_path: Path) -> None:
    with cluster(fastdp=True) as testbed:
        start_pair(testbed)
        build = build_with_changed_map(tmp_path)

        def upgrade() -> None:
            for number in (1, 2):
                testbed.routers[number].stop()
                testbed.start(number, [3 - number], build=build)
                wait_until("all links use fastdp", lambda: testbed.neighbours(1) == {2} and all_fast(testbed), 30)

        assert measure_stall(testbed, upgrade) < 2.0 * load_factor()
        assert all(fastdp(testbed, number)["Adopted"] for number in (1, 2))


def test_loss_and_reordering_do_not_flap_the_link() -> None:
    """The underlay loses 3 % of the packets and delays a quarter of them."""
    with cluster(fastdp=True) as testbed:
        attached = start_pair(testbed)
        for number in (1, 2):
            host = testbed.underlay.host(number).namespace
            netem = ("netem", "delay", "5ms", "reorder", "75%", "loss", "3%")
            run("tc", "-n", host, "qdisc", "add", "dev", "eth0", "root", *netem, check=False)
            if "netem" not in run("tc", "-n", host, "qdisc", "show", "dev", "eth0"):
                pytest.skip("this kernel has no netem: script/test-guest tests/e2e/test_fastdp_paths.py")
        for one, other, address in ((1, 2, "10.32.0.2"), (2, 1, "10.32.0.1")):
            send_tcp_stream(attached[one], attached[other], address, 1_000_000)
        time.sleep(30)
        assert all_fast(testbed)
        assert sum(link["Changes"] for number in (1, 2) for link in fastdp(testbed, number)["Links"]) == 0
        send_tcp_stream(attached[1], attached[2], "10.32.0.2", 1_000_000)
