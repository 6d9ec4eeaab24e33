"""Containers that bypass the bridge have full connectivity, whatever happens to the router."""

import pytest

from lab.net import inside, load_factor, run
from lab.router import wait_until, weave
from lab.traffic import ping, send_tcp_stream
from tests.clusters import Cluster, cluster
from tests.e2e.fast_links import attach_bypassing, fastdp, measure_stall, none_fast, restart, started
from tests.traffic import assert_all_traffic_passes, assert_arp_resolves_again
from weave_py.router.bridge.bypass import MARK


def count_bypassed(testbed: Cluster, number: int) -> int:
    """Return the number of frames that were delivered to containers without crossing the bridge."""
    return int(fastdp(testbed, number)["Counts"].get("bypassed", 0))


def drop_bridged_traffic(testbed: Cluster, number: int) -> None:
    """Add a netfilter rule that drops everything that the host's bridge forwards."""
    host = testbed.underlay.host(number).namespace
    run(*inside(host, "sysctl", "-q", "-w", "net.bridge.bridge-nf-call-iptables=1"))
    chain = "add chain ip lab every { type filter hook forward priority 0 ; }"
    script = f"add table ip lab\n{chain}\nadd rule ip lab every drop\n"
    run(*inside(host, "nft", "-f", "-"), stdin=script)


def test_bypass_carries_all_traffic_and_skips_netfilter() -> None:
    with cluster(fastdp=True) as testbed:
        attached = started(testbed, 2)
        # Containers 1 and 2 stay on the bridge.
        attached |= {
            5: attach_bypassing(testbed, 1, 5),
            6: attach_bypassing(testbed, 1, 6),
            7: attach_bypassing(testbed, 2, 7),
        }
        assert_all_traffic_passes(attached, 3_000_000)
        assert_arp_resolves_again(attached)
        assert count_bypassed(testbed, 1) > 100 and count_bypassed(testbed, 2) > 100
        shown = weave(testbed.underlay.host(1), "status", "fastdp")
        assert shown.count("vethwepl") == 2 and "past the bridge: vethwepl" in shown
        drop_bridged_traffic(testbed, 1)
        assert ping(attached[5], "10.32.0.7", count=3) and ping(attached[5], "10.32.0.6", count=3)
        assert not ping(attached[1], "10.32.0.7", count=1)
        assert not ping(attached[5], "10.32.0.1", count=1), "netfilter still applies to a container on the bridge"


def test_bypass_survives_a_killed_router() -> None:
    with cluster(fastdp=True) as testbed:
        started(testbed, 2)
        five, seven = attach_bypassing(testbed, 1, 5), attach_bypassing(testbed, 2, 7)

        assert measure_stall(testbed, lambda: restart(testbed, kill=True)) < 2.0 * load_factor()
        before = count_bypassed(testbed, 1)
        send_tcp_stream(five, seven, "10.32.0.7", 1_000_000)
        send_tcp_stream(seven, five, "10.32.0.5", 1_000_000)
        assert count_bypassed(testbed, 1) > before and fastdp(testbed, 1)["Bypass"]


def test_bypass_containers_use_the_bridge_without_fastdp() -> None:
    with cluster(fastdp=True) as testbed:
        started(testbed, 2)
        five, seven = attach_bypassing(testbed, 1, 5), attach_bypassing(testbed, 2, 7)
        assert ping(five, "10.32.0.7")
        testbed.routers[1].stop()
        testbed.start(1, [2], "--no-fastdp", "--mtu", "1376")
        wait_until("over sleeve", lambda: testbed.neighbours(1) == {2} and none_fast(testbed), 30)
        wait_until("a ping", lambda: ping(five, "10.32.0.7"), 15)
        send_tcp_stream(seven, five, "10.32.0.5", 1_000_000)
        eight = testbed.underlay.container(8)
        host = testbed.underlay.host(1)
        # The container is attached anyway, with a warning.
        assert weave(host, "attach", "--bypass", "10.32.0.8/12", eight) == "10.32.0.8\n"
        assert ping(eight, "10.32.0.5")


@pytest.mark.parametrize("again", [True, False], ids=["past the bridge", "on the bridge"])
def test_mac_moves_from_a_bypass_container_to_another_container(again: bool) -> None:
    """The new container is on the same host, with or without --bypass."""
    with cluster(fastdp=True) as testbed:
        started(testbed, 2)
        five, seven = attach_bypassing(testbed, 1, 5), attach_bypassing(testbed, 2, 7)
        assert ping(seven, "10.32.0.5") and ping(five, "10.32.0.7")
        mac = run(*inside(five, "cat", "/sys/class/net/ethwe/address")).strip()
        host = testbed.underlay.host(1)
        weave(host, "detach", five)
        six = testbed.underlay.container(6)
        weave(host, "attach", *(["--bypass"] if again else []), "10.32.0.5/12", six)
        run("ip", "-n", six, "link", "set", "ethwe", "address", mac)
        run(*inside(six, "arping", "-U", "-c", "1", "-I", "ethwe", "10.32.0.5"), check=False)
        assert ping(six, "10.32.0.7", count=3) and ping(seven, "10.32.0.5", count=3)
        marked = MARK in run("ip", "-n", host.namespace, "link", "show", "type", "veth")
        assert marked == again
