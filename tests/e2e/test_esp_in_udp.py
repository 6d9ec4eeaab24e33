"""Encrypted links behind a firewall that drops IP protocol 50. Needs a kernel with ESP: `script/test-guest`."""

from collections.abc import Iterator
from contextlib import contextmanager

import pytest

from lab.capture import PacketCounts, capture_packets
from lab.net import LabError, inside, run
from lab.router import wait_until, weave
from lab.traffic import ping, send_tcp_stream
from tests.clusters import Cluster, cluster
from tests.e2e.esp import MARK, NO_ESP, send_marked
from tests.e2e.fast_links import all_fast, containers, fastdp, none_fast, reason

pytestmark = [
    pytest.mark.skipif(bool(NO_ESP), reason="this kernel has no ESP: a kernel with CONFIG_INET_ESP"),
]
# Emulation is slow, and a link returns to plain ESP after half a minute.
TIMEOUT_S = 60.0
XFRM_COUNTERS = "/proc/net/xfrm_stat"
DROP_ESP = "meta l4proto esp drop"
# What a cloud's firewall leaves open.
ONLY_MESH_PORTS = (DROP_ESP, "udp dport != 6783-6784 drop")


def set_firewall(testbed: Cluster, number: int, *rules: str) -> None:
    """Replace the rules for the packets that a host receives from the underlay."""
    script = "add table inet fw\nflush table inet fw\nadd chain inet fw in { type filter hook input priority 10 ; }\n"
    script += "".join(f"add rule inet fw in iifname eth0 {rule}\n" for rule in rules)
    run(*inside(testbed.underlay.host(number).namespace, "nft", "-f", "-"), stdin=script)


def await_fastdp(testbed: Cluster, *, in_udp: set[int]) -> None:
    """Wait until both hosts use fastdp, and exactly these receive ESP in UDP."""

    def is_reached() -> bool:
        ends = [link["ESP"] for number in (1, 2) for link in fastdp(testbed, number)["Links"] or ()]
        expected = [(1 in in_udp, 2 in in_udp), (2 in in_udp, 1 in in_udp)]
        return [(end["ReceivesInUDP"], end["SendsInUDP"]) for end in ends] == expected and all_fast(testbed)

    try:
        wait_until(f"fastdp is used, and hosts {in_udp} receive ESP in UDP", is_reached, TIMEOUT_S, 1.0)
    except LabError:
        for number, router in testbed.routers.items():
            counters = run(
                *inside(testbed.underlay.host(number).namespace, "grep", "-vw", "0", XFRM_COUNTERS), check=False
            )
            print(fastdp(testbed, number)["Links"], counters, router.log[-2000:], sep="\n")
        raise


def exchange_traffic(attached: dict[int, str]) -> None:
    assert ping(attached[1], "10.32.0.2", size=1348, df=True)
    for one, other in ((1, 2), (2, 1)):
        send_marked(attached[one], attached[other], f"10.32.0.{other}")
    send_tcp_stream(attached[1], attached[2], "10.32.0.2", 300_000)


@contextmanager
def capture_ciphertext(testbed: Cluster) -> Iterator[PacketCounts]:
    with capture_packets(testbed.underlay, 1, MARK) as wire:
        yield wire
    assert wire.clear == 0 and wire.marked == 0, wire.first


def test_blocked_esp_moves_to_udp_and_survives_rekeying_and_a_killed_router() -> None:
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            set_firewall(testbed, number, *ONLY_MESH_PORTS)
        host = testbed.underlay.host(1)
        with capture_ciphertext(testbed) as wire:
            testbed.start_all(2, password="secret")
            attached = containers(testbed)
            await_fastdp(testbed, in_udp={1, 2})
            exchange_traffic(attached)
            assert "ESP in UDP: IP protocol 50 is blocked from and to the peer" in weave(host, "status", "fastdp")
            assert fastdp(testbed, 1)["Links"][0]["Needs"] == 1468

            def list_spis() -> set[str]:
                return {fastdp(testbed, 1)["Links"][0]["ESP"][end]["SPI"] for end in ("In", "Out")}

            before = list_spis()
            testbed.routers[1].rotate_password()
            wait_until("both SPIs have changed", lambda: not list_spis() & before, TIMEOUT_S, 1.0)
            assert all(spi.startswith("00") for spi in list_spis()), "the new keys are for UDP too"
            exchange_traffic(attached)

            testbed.routers[1].stop(kill=True)
            assert not ping(attached[1], "10.32.0.2"), "the socket for ESP in UDP has ended with its router"
            for one, other in ((1, 2), (2, 1)):
                send_marked(attached[one], attached[other], f"10.32.0.{other}")
            testbed.start(1, [2], password="secret")
            await_fastdp(testbed, in_udp={1, 2})
            exchange_traffic(attached)
        assert wire.esp_in_udp > 500 and "1468" in wire.sizes
        assert not any(fastdp(testbed, 2)["Drops"][name] for name in ("clear-in", "clear-out"))


def test_esp_blocked_later_in_one_direction_over_ipv6_moves_to_udp_and_back() -> None:
    with cluster(fastdp=True) as testbed:
        first = testbed.underlay.host(1)
        with capture_ciphertext(testbed) as wire:
            testbed.start(1, [], password="secret")
            testbed.start(2, [f"[{first.address6}]"], password="secret")
            attached = containers(testbed)
            await_fastdp(testbed, in_udp=set())
            set_firewall(testbed, 1, *ONLY_MESH_PORTS)
            await_fastdp(testbed, in_udp={1})
            exchange_traffic(attached)

            testbed.routers[1].stop(kill=True)
            send_marked(attached[2], attached[1], "10.32.0.1")
            testbed.start(1, [], password="secret")
            await_fastdp(testbed, in_udp={1})
            exchange_traffic(attached)

            set_firewall(testbed, 1)
            await_fastdp(testbed, in_udp=set())
            exchange_traffic(attached)
        assert wire.esp_in_udp > 20 and {"1480", "1488"} <= set(wire.sizes)


def test_reason_tells_a_path_too_narrow_for_udp_from_a_path_that_is_down() -> None:
    with cluster(fastdp=True) as testbed:
        for number in (1, 2):
            set_firewall(testbed, number, DROP_ESP)
            testbed.underlay.set_mtu(number, 1460)
        with capture_ciphertext(testbed):
            testbed.start_all(2, "--mtu", "1376", password="secret")
            attached = containers(testbed)
            testbed.await_links({1: {2}, 2: {1}})
            narrow = "ESP in UDP does not fit the path: it needs --mtu 1368"
            wait_until("both encapsulations have failed", lambda: narrow in reason(testbed, 1), TIMEOUT_S, 1.0)
            assert none_fast(testbed) and ping(attached[1], "10.32.0.2")
            send_marked(attached[1], attached[2], "10.32.0.2")
            for number in (1, 2):
                testbed.underlay.set_mtu(number, 1468)
            await_fastdp(testbed, in_udp={1, 2})
            set_firewall(testbed, 1, "drop")
            down = "not even on the control connection: is the path down?"
            wait_until("the path counts as down", lambda: down in reason(testbed, 1), TIMEOUT_S, 1.0)
