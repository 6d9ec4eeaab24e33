"""Frames carried by the kernel between routers: full mesh, relays, mixed links, failures and recovery."""

import time
from ipaddress import IPv6Address

import pytest

from fastdp.ipsec import find_esp_problem
from fastdp.maps import MAX_MTU, pack_host
from lab.net import inside, load_factor, run
from lab.router import wait_until, weave
from lab.traffic import ping, run_echo_session, send_tcp_stream
from tests.clusters import Cluster, chain_links, cluster, mesh_links
from tests.e2e.fast_links import (
    BACK,
    all_fast,
    containers,
    drop_vxlan_of_devices,
    fastdp,
    filter_vxlan,
    forge_broadcast,
    has_forged_mac,
    measure_stall,
    none_fast,
    paths,
    reason,
    restart,
    started,
)
from tests.frames import assert_floods_arrive_once
from tests.traffic import assert_all_traffic_passes
from weave_py.router.bridge.device import MAX_TAP_MTU


def test_full_mesh_carries_and_counts_all_traffic_in_the_kernel() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 3)
        assert_all_traffic_passes(attached, 10_000_000)
        assert ping(attached[1], "10.32.0.2", size=1348, df=True)
        text = weave(testbed.underlay.host(1), "status", "connections")
        assert text.count("established fastdp") == 2 and text.count("mtu=1376\n") == 2
        shown = weave(testbed.underlay.host(1), "status", "fastdp")
        assert "UDP port 6784, MTU 1376" in shown and shown.count("works") == 2 and "dropped:" in shown
        metrics = testbed.routers[1].get("/metrics")
        assert 'weave_fastdp_events_total{event="out-unicast"}' in metrics
        assert 'weave_fastdp_drops_total{reason="bad-source"}' in metrics
        assert_counters_agree(testbed, 10_000_000)
        # Sleeve carried only floods, whose number grows with the test's duration. Each stream had 7,000 frames.
        links = testbed.routers[1].report()["Router"]["Sleeve"]["Links"]
        assert max(link["Counts"].get("frames-out", 0) for link in links) < 350


def assert_counters_agree(testbed: Cluster, size: int) -> None:
    """Assert that each connection counted a stream of `size` bytes each way, and that both ends agree."""
    by_link: dict[tuple[str, str], dict[str, int]] = {}
    for router in testbed.routers.values():
        report = router.report()["Router"]
        for row in report["Connections"]:
            by_link[report["Name"], row["Counters"]["Peer"]] = row["Counters"]
    for (one, other), counters in by_link.items():
        back = by_link[other, one]
        for what in ("Bytes", "Frames", "Packets"):
            assert counters[f"{what}Out"] == pytest.approx(back[f"{what}In"], rel=0.02), what
        # A busy machine's TCP sends some segments again.
        assert size < counters["BytesOut"] < 10 * size
        # Frames are counted as they appear on the wire, not as GSO packets. Sleeve, which carries the first frames,
        # packs several of them into one datagram.
        assert counters["BytesOut"] / 1390 < counters["PacketsOut"] <= counters["FramesOut"]
        assert counters["FramesOut"] == pytest.approx(counters["PacketsOut"], rel=0.02)


def test_chain_relays_frames_in_the_kernel() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 3, chain=True)
        assert_all_traffic_passes(attached, 10_000_000)
        counts = fastdp(testbed, 2)["Counts"]
        assert counts["relayed"] > 100 and counts["flooded-on"] > 0
        assert counts.get("to-daemon", 0) < 20


@pytest.mark.gate("sleeve first")
@pytest.mark.parametrize("slow", [1, 3], ids=["sleeve first", "sleeve last"])
def test_chain_of_fastdp_and_sleeve_links_carries_all_traffic(slow: int) -> None:
    with cluster(fastdp=True) as testbed:
        for number, peers in ((1, []), (2, [1]), (3, [2])):
            flags = ["--no-fastdp", "--mtu", "1376"] if number == slow else []
            testbed.start(number, peers, "--no-discovery", *flags)
        testbed.await_links(chain_links(3))
        attached = containers(testbed)
        testbed.await_routes()
        wait_until(
            "the relay uses both data paths", lambda: sorted(paths(testbed, 2).values()) == ["fastdp", "sleeve"], 10
        )
        assert_all_traffic_passes(attached, 1_000_000)
        assert "does not speak fastdp" in "".join(
            str(row["Attrs"].get("reason")) for row in testbed.routers[2].report()["Router"]["Connections"]
        )


def test_blocked_vxlan_port_falls_back_to_sleeve_and_recovers() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2)
        assert ping(attached[1], "10.32.0.2")
        ended = testbed.routers[1].report()["Router"]["TerminationCount"]
        for number in (1, 2):
            filter_vxlan(testbed, number, "drop")
        wait_until("both ends leave fastdp", lambda: none_fast(testbed), BACK)
        wait_until("the reason is reported", lambda: "nothing is received on UDP port 6784" in reason(testbed, 1), BACK)
        assert "(no fastdp: nothing is received on UDP port 6784" in testbed.routers[1].get("/status/connections")
        assert_all_traffic_passes(attached, 1_000_000)
        for number in (1, 2):
            filter_vxlan(testbed, number)
        wait_until("both ends return to fastdp", lambda: all_fast(testbed), BACK)
        assert_all_traffic_passes(attached, 1_000_000)
        assert testbed.routers[1].report()["Router"]["TerminationCount"] == ended


def test_port_blocked_at_start_uses_sleeve_until_it_opens() -> None:
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            testbed.underlay.host(number)
            filter_vxlan(testbed, number, "drop")
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        attached = containers(testbed)
        testbed.await_routes()
        assert none_fast(testbed)
        assert ping(attached[1], "10.32.0.2")
        for number in (1, 2):
            filter_vxlan(testbed, number)
        wait_until("both ends use fastdp", lambda: all_fast(testbed), BACK)
        assert_all_traffic_passes(attached, 1_000_000)


@pytest.mark.skipif(not find_esp_problem(), reason="this kernel has ESP: a kernel without CONFIG_INET_ESP")
def test_kernel_without_esp_is_reported_as_the_reason_for_sleeve() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start_all(2, password="secret")
        testbed.await_links(mesh_links(2))
        assert set(paths(testbed, 1).values()) == {"sleeve"}
        assert reason(testbed, 1).startswith("no fastdp: encrypted without ESP: unable to")
        assert "(no fastdp: encrypted without ESP" in testbed.routers[1].get("/status/connections")


def test_one_way_loss_moves_both_ends_to_sleeve() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        attached = containers(testbed)
        wait_until("all links use fastdp", lambda: all_fast(testbed), 10)
        filter_vxlan(testbed, 2, "drop")
        wait_until("both ends leave fastdp", lambda: none_fast(testbed), BACK)
        wait_until("the sender names the direction", lambda: "the peer receives nothing" in reason(testbed, 1), BACK)
        assert "nothing is received" in reason(testbed, 2)
        assert ping(attached[1], "10.32.0.2")
        filter_vxlan(testbed, 2)
        wait_until("both ends return to fastdp", lambda: all_fast(testbed), BACK)


def test_partial_heartbeat_loss_does_not_flap_the_link() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        wait_until("all links use fastdp", lambda: all_fast(testbed), 10)
        for number in (1, 2):
            filter_vxlan(testbed, number, "numgen random mod 100 < 30 drop")
        time.sleep(40)
        assert sum(link["Changes"] for number in (1, 2) for link in fastdp(testbed, number)["Links"]) <= 2


def test_small_path_mtu_falls_back_to_sleeve_and_recovers() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2)
        testbed.underlay.set_mtu(1, 1320)
        wait_until("both ends leave fastdp", lambda: none_fast(testbed), BACK)
        assert "path MTU 1320 < 1426" in reason(testbed, 1)
        send_tcp_stream(attached[1], attached[2], "10.32.0.2", 1_000_000)
        send_tcp_stream(attached[2], attached[1], "10.32.0.1", 1_000_000)
        testbed.underlay.set_mtu(1, 1500)
        wait_until("both ends return to fastdp", lambda: all_fast(testbed), BACK)
        for number, address in ((1, "10.32.0.2"), (2, "10.32.0.1")):
            # The container has cached the smaller path MTU that sleeve reported.
            run(*inside(attached[number], "ip", "route", "flush", "cache"))
            assert ping(attached[number], address, size=1348, df=True)


def test_moved_mac_is_relearned_from_its_first_frame() -> None:
    """The same MAC address appears on one host after another."""
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 3)
        mac = "02:aa:bb:cc:dd:ee"
        for number in (2, 3, 1, 2):
            run(
                "ip", "-n", attached[number], "link", "add", "mv0", "link", "ethwe", "type", "macvlan", "mode", "bridge"
            )
            run("ip", "-n", attached[number], "link", "set", "mv0", "address", mac)
            run("ip", "-n", attached[number], "addr", "add", "10.32.1.1/12", "dev", "mv0")
            run("ip", "-n", attached[number], "link", "set", "mv0", "up")
            time.sleep(0.6)
            command = inside(attached[number], "ping", "-I", "mv0", "-c", "1", "-W", "2", "10.32.0.99")
            run(*command, check=False)
            for other in {1, 2, 3} - {number}:
                run("ip", "-n", attached[other], "neigh", "replace", "10.32.1.1", "lladdr", mac, "dev", "ethwe")
                assert ping(attached[other], "10.32.1.1", count=3), f"{other} -> {number}"
            run("ip", "-n", attached[number], "link", "del", "mv0")


@pytest.mark.gate("killed")
@pytest.mark.parametrize("kill", [True, False], ids=["killed", "stopped"])
def test_flow_survives_a_router_restart(kill: bool) -> None:
    with cluster(fastdp=True) as testbed:
        started(testbed, 2)
        before = testbed.routers[1].report()["Router"]["Peers"]

        # The limit is the pause in `restart`, so a flow that waited for the router would exceed it.
        assert measure_stall(testbed, lambda: restart(testbed, kill=kill)) < 2.0 * load_factor()
        assert fastdp(testbed, 1)["Adopted"]
        ids = {peer["Name"]: peer["ShortID"] for peer in before}
        assert {p["Name"]: p["ShortID"] for p in testbed.routers[1].report()["Router"]["Peers"]} == ids
        assert ping(testbed.underlay.container(2), "10.32.0.1")


@pytest.mark.parametrize(
    ("count", "victim", "ends"), [(3, 2, (2, 3)), (4, 3, (1, 4)), (4, 4, (1, 4))], ids=["mesh", "relay", "far end"]
)
def test_killed_router_does_not_stall_flows(count: int, victim: int, ends: tuple[int, int]) -> None:
    """In a full mesh, the other peers briefly still advertise a link to the dead router. In a chain, they do not."""
    chain = count > 3
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, count, chain=chain)
        with run_echo_session(attached[ends[0]], attached[ends[1]], f"10.32.0.{ends[1]}") as talk:
            wait_until("the flow runs", lambda: talk.has_exchanged(20), 20)
            testbed.routers[victim].stop(kill=True)
            time.sleep(5 * load_factor())
            links = chain_links(count) if chain else mesh_links(count)
            testbed.start(victim, sorted(links[victim]), *(["--no-discovery"] if chain else []))
            testbed.await_links(links)
            wait_until("all links use fastdp again", lambda: all_fast(testbed), 20)
            wanted = talk.exchanges + 20
            wait_until("the flow continues", lambda: talk.has_exchanged(wanted), 20)
        assert talk.longest_gap < 2.0 * load_factor()


def test_chain_over_an_ipv6_underlay_relays_in_the_kernel() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [], "--no-discovery")
        testbed.start(2, [f"[{testbed.underlay.host(1).address6}]"], "--no-discovery")
        testbed.start(3, [f"[{testbed.underlay.host(2).address6}]"], "--no-discovery")
        testbed.await_links(chain_links(3))
        attached = containers(testbed)
        testbed.await_routes()
        wait_until("all links use fastdp", lambda: all_fast(testbed), 10)
        assert_all_traffic_passes(attached, 1_000_000)
        assert "fd99::2" in weave(testbed.underlay.host(1), "status", "fastdp")
        assert fastdp(testbed, 2)["Counts"]["relayed"] > 100


@pytest.mark.skipif(MAX_MTU > MAX_TAP_MTU, reason="pages are so large that eBPF carries every MTU: pages of 4 KB")
def test_underlay_beyond_the_limit_of_ebpf_gets_fastdp_by_mtu_auto_and_else_a_reason() -> None:
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            testbed.underlay.host(number)
            testbed.underlay.set_mtu(number, 65520)
        run("ip", "-n", testbed.underlay.switch, "link", "set", "br0", "mtu", "65520")
        attached = started(testbed, 2, "--mtu", "auto")
        assert ping(attached[1], "10.32.0.2", size=MAX_MTU - 28, df=True)
        testbed.routers[1].stop()
        testbed.start(1, [2], "--mtu", str(MAX_MTU + 1))
        testbed.await_links(mesh_links(2))
        assert f"exceeds {MAX_MTU}" in reason(testbed, 1)


def test_link_between_link_local_addresses_says_why_it_uses_sleeve() -> None:
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            host = testbed.underlay.host(number).namespace
            run("ip", "-n", host, "address", "add", f"fe80::{number}/64", "dev", "eth0", "nodad")
        testbed.start(1, [], wait=False)
        testbed.start(2, ["[fe80::1%eth0]"])
        wait_until("the link is established", lambda: testbed.neighbours(2) == {1}, 60)
        assert "link-local" in reason(testbed, 2)


def test_firewall_that_passes_only_the_routers_sockets_moves_the_link_to_sleeve() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2)
        host = testbed.underlay.host(1).namespace
        drop_vxlan_of_devices(host)
        wait_until("sleeve carries the frames", lambda: ping(attached[1], "10.32.0.2") and none_fast(testbed), BACK)
        assert ping(attached[2], "10.32.0.1", count=10) and none_fast(testbed)
        run(*inside(host, "nft", "delete table inet owner"))
        wait_until("the link uses fastdp again", lambda: all_fast(testbed), BACK)


def test_dialer_adds_a_vxlan_device_for_the_acceptors_port() -> None:
    """The acceptor of a connection determines its VXLAN port."""
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [], "--no-discovery", "--port", "7000")
        testbed.start(2, [f"{testbed.address(1)}:7000"], "--no-discovery")
        testbed.start(3, [2], "--no-discovery")
        testbed.await_links(chain_links(3))
        attached = containers(testbed)
        testbed.await_routes()
        wait_until("all links use fastdp", lambda: all_fast(testbed), 10)
        assert [fastdp(testbed, number)["Ports"] for number in (1, 2, 3)] == [[7001], [6784, 7001], [6784]]
        assert_all_traffic_passes(attached, 1_000_000)
        assert_floods_arrive_once(attached)


def test_vxlan_packet_with_a_spoofed_source_is_dropped() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        wait_until("all links use fastdp", lambda: all_fast(testbed), 10)
        # The peer's first heartbeats may have come before the connection was known.
        before = fastdp(testbed, 1)["Drops"]["bad-source"]
        forge_broadcast(testbed, testbed.address(3), testbed.address(1))
        # The kernel's tunnel key has the same bytes for this address as for the peer's IPv4 address.
        forge_broadcast(testbed, str(IPv6Address(pack_host(testbed.address(2)))), testbed.underlay.host(1).address6)
        wait_until("the drops are counted", lambda: fastdp(testbed, 1)["Drops"]["bad-source"] == before + 2, 10)
        assert not has_forged_mac(testbed)


def test_vxlan_device_for_another_port_is_adopted_and_guarded_without_a_link() -> None:
    with cluster(fastdp=True) as testbed:
        testbed.start(2, [], "--port", "7000")
        testbed.start(1, [f"{testbed.address(2)}:7000"])
        testbed.await_links(mesh_links(2))
        for router in testbed.routers.values():
            router.stop()
        testbed.start(1, [])
        assert fastdp(testbed, 1)["Ports"] == [6784, 7001]


def test_no_fastdp_and_reset_remove_the_vxlan_device() -> None:
    """A plain stop leaves the device in place."""
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [])
        host = testbed.underlay.host(1).namespace
        assert "vxlan-6784" in run("ip", "-n", host, "link")
        testbed.routers[1].stop()
        assert "vxlan-6784" in run("ip", "-n", host, "link")
        testbed.start(1, [], "--no-fastdp")
        assert "vxlan-6784" not in run("ip", "-n", host, "link")
        testbed.routers[1].stop()
        testbed.start(1, [])
        testbed.routers[1].stop()
        weave(testbed.underlay.host(1), "reset", "--force")
        links = run("ip", "-n", host, "link")
        assert "vxlan-6784" not in links and "vethwe" not in links and "weave" not in links


@pytest.mark.parametrize("slow", [(), (3,), (2,)], ids=["all fast", "last slow", "middle slow"])
def test_flooded_frames_arrive_exactly_once(slow: tuple[int, ...]) -> None:
    """Covers broadcast, multicast and unknown unicast."""
    with cluster(fastdp=True) as testbed:
        for number in (1, 2, 3):
            flags = ["--no-fastdp", "--mtu", "1376"] if number in slow else []
            testbed.start(number, [other for other in (1, 2, 3) if other < number], *flags)
        testbed.await_links(mesh_links(3))
        attached = containers(testbed)
        testbed.await_routes()
        wait_until(
            "the paths are chosen",
            lambda: all(
                path == ("sleeve" if {number, int(peer[-1])} & set(slow) else "fastdp")
                for number in testbed.routers
                for peer, path in paths(testbed, number).items()
            ),
            15,
        )
        assert_floods_arrive_once(attached)


def test_mesh_of_five_delivers_unicast_and_floods() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 5, within=20)
        for one, namespace in attached.items():
            for other in attached.keys() - {one}:
                assert ping(namespace, f"10.32.0.{other}"), f"{one} -> {other}"
        assert_floods_arrive_once(attached)


def test_chain_of_four_recovers_from_a_cut_link() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 4, chain=True, within=20)
        for one, other in ((1, 4), (4, 1), (2, 4), (1, 3)):
            assert ping(attached[one], f"10.32.0.{other}"), f"{one} -> {other}"
        send_tcp_stream(attached[1], attached[4], "10.32.0.4", 50_000_000)
        assert_floods_arrive_once(attached)
        # The cable in the middle is pulled, and plugged in again.
        testbed.underlay.cut(3)
        wait_until("the link leaves fastdp", lambda: "fastdp" not in paths(testbed, 2).get("host3", ""), BACK)
        testbed.underlay.cut(3, down=False)
        wait_until("the far end is reachable again", lambda: ping(attached[1], "10.32.0.4", count=1), BACK)
