"""Containers that bypass the bridge have full connectivity, whatever happens to the router."""

import pytest

from lab.net import inside, run
from lab.router import wait_until, weave
from lab.traffic import ping, tcp
from tests.clusters import Cluster, cluster
from tests.e2e.test_fastdp import fastdp, none_fast, restart, started, while_a_flow_lives
from tests.traffic import arp_is_answered_anew, everything_passes
from weave_py.host.bridge.bypass import MARK


def past(made: Cluster, number: int, which: int) -> str:
    """A container that passes by the bridge, on host `number`, with the address of `which`."""
    name = made.underlay.container(which)
    host = made.underlay.host(number)
    assert weave(host, "attach", "--bypass", f"10.32.0.{which}/12", name).split() == [f"10.32.0.{which}"]
    return name


def passed(made: Cluster, number: int) -> int:
    """Frames that went into containers past the bridge."""
    return int(fastdp(made, number)["Counts"].get("bypassed", 0))


def forbid(made: Cluster, number: int) -> None:
    """A packet rule of the host's against all that the bridge forwards."""
    host = made.underlay.host(number).namespace
    run(*inside(host, "sysctl", "-q", "-w", "net.bridge.bridge-nf-call-iptables=1"))
    chain = "add chain ip lab every { type filter hook forward priority 0 ; }"
    script = f"add table ip lab\n{chain}\nadd rule ip lab every drop\n"
    run(*inside(host, "nft", "-f", "-"), stdin=script)


def test_everything_passes_and_packet_rules_see_nothing() -> None:
    with cluster(fastdp=True) as made:
        attached = started(made, 2)
        # One more on the first host, and one there that keeps to the bridge.
        attached |= {5: past(made, 1, 5), 6: past(made, 1, 6), 7: past(made, 2, 7)}
        everything_passes(attached, 3_000_000)
        arp_is_answered_anew(attached)
        assert passed(made, 1) > 100 and passed(made, 2) > 100
        shown = weave(made.underlay.host(1), "status", "fastdp")
        assert shown.count("vethwepl") == 2 and "past the bridge: vethwepl" in shown
        forbid(made, 1)
        assert ping(attached[5], "10.32.0.7", count=3) and ping(attached[5], "10.32.0.6", count=3)
        assert not ping(attached[1], "10.32.0.7", count=1)
        assert not ping(attached[5], "10.32.0.1", count=1), "who keeps to the bridge is behind its rules"


def test_it_outlives_the_router() -> None:
    with cluster(fastdp=True) as made:
        started(made, 2)
        five, seven = past(made, 1, 5), past(made, 2, 7)

        assert while_a_flow_lives(made, lambda: restart(made, kill=True)) < 2.0
        before = passed(made, 1)
        tcp(five, seven, "10.32.0.7", 1_000_000)
        tcp(seven, five, "10.32.0.5", 1_000_000)
        assert passed(made, 1) > before and fastdp(made, 1)["Bypass"]


def test_a_router_without_the_fast_path_has_them_on_the_bridge() -> None:
    with cluster(fastdp=True) as made:
        started(made, 2)
        five, seven = past(made, 1, 5), past(made, 2, 7)
        assert ping(five, "10.32.0.7")
        made.routers[1].stop()
        made.start(1, [2], "--no-fastdp", "--mtu", "1376")
        wait_until("over sleeve", lambda: made.neighbours(1) == {2} and none_fast(made), 30)
        wait_until("a ping", lambda: ping(five, "10.32.0.7"), 15)
        tcp(seven, five, "10.32.0.5", 1_000_000)
        eight = made.underlay.container(8)
        host = made.underlay.host(1)
        # It is attached all the same, and somebody is told.
        assert weave(host, "attach", "--bypass", "10.32.0.8/12", eight) == "10.32.0.8\n"
        assert ping(eight, "10.32.0.5")


@pytest.mark.parametrize("again", [True, False], ids=["past the bridge", "on the bridge"])
def test_an_address_moves(again: bool) -> None:
    """To another container of the host with the same MAC, which passes by the bridge as well, or does not."""
    with cluster(fastdp=True) as made:
        started(made, 2)
        five, seven = past(made, 1, 5), past(made, 2, 7)
        assert ping(seven, "10.32.0.5") and ping(five, "10.32.0.7")
        mac = run(*inside(five, "cat", "/sys/class/net/ethwe/address")).strip()
        host = made.underlay.host(1)
        weave(host, "detach", five)
        six = made.underlay.container(6)
        weave(host, "attach", *(["--bypass"] if again else []), "10.32.0.5/12", six)
        run("ip", "-n", six, "link", "set", "ethwe", "address", mac)
        run(*inside(six, "arping", "-U", "-c", "1", "-I", "ethwe", "10.32.0.5"), check=False)
        assert ping(six, "10.32.0.7", count=3) and ping(seven, "10.32.0.5", count=3)
        marked = MARK in run("ip", "-n", host.namespace, "link", "show", "type", "veth")
        assert marked == again
