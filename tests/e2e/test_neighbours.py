"""ARP and neighbour discovery reach every host, and containers follow an address that moves."""

import socket
import time
from collections.abc import Collection
from ipaddress import ip_address

import pytest

from fastdp import anti_spoofing as guard
from lab.net import inside, run
from lab.router import peer_name, socket_in, wait_until, weave
from lab.traffic import ping
from linux import netns
from linux.netlink.links import list_links
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.fast_links import all_fast
from tests.e2e.neighbours import (
    await_bindings,
    cached,
    change,
    forget,
    mac_of,
    pin_neighbour_cache,
    watch_solicitations,
)
from weave_py.router.addresses.problems import find_duplicate_addresses
from weave_py.router.bridge.ports.discovery import is_container_port
from weave_py.router.bridge.ports.pod_port import PodPort
from weave_py.shared.runtime.check import CheckedHost

_IPV4 = 0x0800


def start_three_hosts(
    testbed: Cluster, slow: Collection[int] = (), unprivileged: Collection[int] = ()
) -> tuple[str, ...]:
    """Start three hosts with a container each. `slow` hosts use only sleeve; `unprivileged` hosts lack
    CAP_NET_BROADCAST.
    """
    for number in (1, 2, 3):
        flags = ["--no-fastdp", "--mtu", "1376"] if number in slow else []
        testbed.start(number, range(1, number), *flags, without=["net_broadcast"] * (number in unprivileged))
    testbed.await_links(mesh_links(3))
    containers = tuple(testbed.container(number) for number in (1, 2, 3))
    testbed.await_routes()
    for number, container in enumerate(containers, 1):
        run("ip", "-n", container, "addr", "add", f"fd32::{number}/64", "dev", "ethwe", "nodad")
    wait_until("the kernel carries the frames", lambda: bool(slow) or all_fast(testbed), 60)
    await_bindings(testbed, 2 * (3 - len(unprivileged)))
    return containers


def put_in_cache(container: str, address: str, mac: str) -> None:
    run("ip", "-n", container, "neigh", "replace", address, "lladdr", mac, "dev", "ethwe", "nud", "reachable")


LAYOUTS = pytest.mark.parametrize("slow", [(), (2,), (1, 2, 3)], ids=["kernel", "one by sleeve", "sleeve"])


@LAYOUTS
def test_every_host_receives_an_arp_request_once(slow: tuple[int, ...]) -> None:
    with cluster(fastdp=True) as testbed:
        one, two, other = start_three_hosts(testbed, slow)
        for address in ("10.32.0.2", "fd32::2"):
            with (
                watch_solicitations(one, one, address) as count_sent,
                watch_solicitations(two, one, address) as count_at_owner,
                watch_solicitations(other, one, address) as count_at_bystander,
            ):
                # The second request is for an address that the routers have seen in use.
                for _ in range(2):
                    forget(one)
                    assert ping(one, address)
                wait_until(
                    "the requests arrive", lambda: min(count_at_owner(), count_at_bystander()) >= count_sent(), 30
                )
                time.sleep(0.3)  # for copies
                assert count_at_owner() == count_at_bystander() == count_sent() >= 2, address
        run("ip", "-n", other, "addr", "add", "fd32::2/64", "dev", "ethwe")
        wait_until(
            "duplicate address detection fails",
            lambda: "dadfailed" in run("ip", "-n", other, "addr", "show", "ethwe"),
            30,
        )


def test_arp_gets_no_answer_for_a_host_that_is_cut_off() -> None:
    with cluster(fastdp=True) as testbed:
        one, _, _ = start_three_hosts(testbed)
        assert ping(one, "10.32.0.2", count=1)
        testbed.underlay.cut(2)
        forget(one)
        run(*inside(one, "ping", "-c", "1", "-W", "1", "10.32.0.2"), check=False)
        assert "lladdr" not in cached(one, "10.32.0.2")


@LAYOUTS
def test_unannounced_address_move_updates_neighbour_caches(slow: tuple[int, ...]) -> None:
    with cluster(fastdp=True) as testbed:
        one, two, other = start_three_hosts(testbed, slow)
        pin_neighbour_cache(one)
        for address in ("10.32.0.77", "fd32::77"):
            change(two, "add", address)
            assert ping(one, address, count=1)
            change(two, "del", address)
            change(other, "add", address)
            wait_until("the cache has the new MAC", lambda at=address: mac_of(other) in cached(one, at), 30)
            assert ping(one, address, count=1)


def test_an_address_on_two_hosts_is_reported() -> None:
    with cluster(fastdp=True) as testbed:
        one, two, other = start_three_hosts(testbed)
        pin_neighbour_cache(one)
        change(other, "add", "10.32.0.2")
        both = {"10.32.0.2": [peer_name(2), peer_name(3)]}
        wait_until("the address is contested", lambda: testbed.routers[1].report()["Bindings"]["Contested"] == both, 30)
        put_in_cache(one, "10.32.0.2", mac_of(two))
        run("ip", "-n", two, "link", "del", "ethwe")
        wait_until("the remaining owner is announced", lambda: mac_of(other) in cached(one, "10.32.0.2"), 30)


def test_a_pod_cannot_have_its_host_claim_a_foreign_address() -> None:
    with cluster(fastdp=True) as testbed:
        one, two, spoofer = start_three_hosts(testbed)
        pin_neighbour_cache(one)
        assert ping(one, "10.32.0.2", count=1)
        mac = bytes.fromhex(mac_of(spoofer).replace(":", ""))

        def attach_filter() -> None:
            (port,) = filter(is_container_port, list_links())
            run("ip", "link", "set", port.name, "alias", PodPort("weave", "spoofer", "ethwe", "10.32.0.3/12").alias())
            guard.attach_filter(
                port.index, mac, [ip_address(text) for text in ("10.32.0.3", "fd32::3", "10.32.0.33")]
            ).close()

        netns.run_in_namespace(f"/run/netns/{testbed.routers[3].host.namespace}", attach_filter)
        for address in ("10.32.0.2", "10.32.0.33"):
            change(spoofer, "add", address)
        await_bindings(testbed, 7)
        assert testbed.routers[1].report()["Bindings"]["Contested"] == {}
        assert mac_of(two) in cached(one, "10.32.0.2")
        run("ip", "-n", spoofer, "link", "set", "ethwe", "address", mac_of(two))
        await_bindings(testbed, 4)
        assert ping(one, "10.32.0.2", count=1)


def test_a_router_without_the_capability_reports_it() -> None:
    with cluster(fastdp=True) as testbed:
        one, _, _ = start_three_hosts(testbed, unprivileged=(3,))
        assert "CAP_NET_BROADCAST" in testbed.routers[3].report()["Bindings"]["Problems"][0]
        assert ping(one, "10.32.0.3", count=1)


def doctor_findings(testbed: Cluster, number: int) -> list[str]:
    return [finding.what for finding in find_duplicate_addresses(CheckedHost(testbed.routers[number].report()))]


def test_lasting_duplicates_are_findings_and_are_not_announced() -> None:
    with cluster(fastdp=True) as testbed:
        one, two, other = start_three_hosts(testbed)
        beside = testbed.underlay.container(4)
        weave(testbed.underlay.host(3), "attach", "10.32.0.44/12", beside)
        pin_neighbour_cache(one)
        assert ping(one, "10.32.0.2", count=1)
        change(other, "add", "10.32.0.2")
        change(beside, "add", "fd32::3")
        assert doctor_findings(testbed, 3) == [], "a move looks the same at first"
        wait_until("both are findings", lambda: len(doctor_findings(testbed, 3)) == 2, 60)
        on_two, on_one = doctor_findings(testbed, 3)
        assert "10.32.0.2" in on_two and peer_name(2) in on_two and peer_name(3) in on_two
        assert "fd32::3" in on_one and peer_name(3) in on_one
        assert mac_of(two) in cached(one, "10.32.0.2")
        change(other, "del", "10.32.0.2")
        change(beside, "del", "fd32::3")
        wait_until("the findings end", lambda: not doctor_findings(testbed, 3), 30)


def test_an_address_that_its_container_does_not_answer_for_stays_with_its_owner() -> None:
    """A real server behind a direct-routing balancer; the balancer's host advertises no bindings."""
    with cluster(fastdp=True) as testbed:
        one, balancer, server = start_three_hosts(testbed, unprivileged=(2,))
        pin_neighbour_cache(one)
        shared = ("10.32.0.80", "fd32::80")
        rules = (
            "table arp quiet { chain in { type filter hook input priority 0; arp daddr ip 10.32.0.80 drop; }; }\n"
            "table ip6 quiet { chain in { type filter hook input priority 0; ip6 daddr ff02::1:ff00:80 drop; }; }"
        )
        run(*inside(server, "nft", rules.replace("\n", "; ")))
        for address in shared:
            change(balancer, "add", address)
            assert ping(one, address, count=1)
            change(server, "add", address)
        await_announcement(one, server, "10.32.0.81")
        assert testbed.routers[3].report()["Bindings"]["Own"] == 3
        assert all(mac_of(balancer) in cached(one, address) for address in shared)

        run(*inside(server, "nft", "flush ruleset"))
        await_bindings(testbed, 7)
        await_announcement(one, server, "10.32.0.82")
        assert all(mac_of(balancer) in cached(one, address) for address in shared), "two owners answer"


def await_announcement(observer: str, container: str, address: str) -> None:
    """Add an address and wait for its announcement, which follows those of all earlier addresses."""
    put_in_cache(observer, address, "02:00:00:00:00:99")
    change(container, "add", address)
    wait_until(f"{address} is announced", lambda: mac_of(container) in cached(observer, address), 30)


def test_a_lost_announcement_of_a_move_is_repeated() -> None:
    with cluster(fastdp=True) as testbed:
        one, two, other = start_three_hosts(testbed)
        pin_neighbour_cache(one)
        moving = ("10.32.0.77", "fd32::77")
        for address in moving:
            change(two, "add", address)
            assert ping(one, address, count=1)
        await_bindings(testbed, 8)
        # Each rule drops the first announcement of its family.
        rules = (
            "table arp loss { chain in { type filter hook input priority 0; "
            "arp saddr ip 10.32.0.77 numgen inc mod 1000 0 counter drop; }; }; "
            "table ip6 loss { chain in { type filter hook input priority 0; "
            "ip6 saddr fd32::77 ip6 daddr ff02::1 numgen inc mod 1000 0 counter drop; }; }"
        )
        run(*inside(one, "nft", rules))
        for address in moving:
            change(two, "del", address)
            change(other, "add", address)
        wait_until("both have moved", lambda: all(mac_of(other) in cached(one, address) for address in moving), 30)
        assert run(*inside(one, "nft", "list ruleset")).count("counter packets 1 ") == 2


def test_interface_name_that_is_not_utf8_does_not_freeze_bindings() -> None:
    with cluster(fastdp=True) as testbed:
        _, two, _ = start_three_hosts(testbed)
        name = "e\udcff"
        run("ip", "-n", two, "link", "set", "ethwe", "down", "name", name)
        await_bindings(testbed, 4)
        run("ip", "-n", two, "link", "set", name, "up")
        await_bindings(testbed, 5)


def test_forwarding_container_is_known_as_a_router_and_allmulticast_needs_no_join() -> None:
    with cluster(fastdp=True) as testbed:
        one, two, _ = start_three_hosts(testbed)
        run(*inside(two, "sysctl", "-qw", "net.ipv6.conf.all.forwarding=1"))
        # The announcement of a new address updates an existing entry, and sets or clears its Router flag.
        put_in_cache(one, "fd32::22", "02:00:00:00:00:22")
        change(two, "add", "fd32::22")
        wait_until("the address is announced", lambda: mac_of(two) in cached(one, "fd32::22"), 60)
        assert "router" in cached(one, "fd32::22")
        forget(one)
        assert ping(one, "fd32::22", count=1)
        assert "router" in cached(one, "fd32::22")
        run("ip", "-n", two, "link", "set", "ethwe", "allmulticast", "on")
        receiver, sender = socket_in(two, socket.SOCK_DGRAM, socket.AF_PACKET), socket_in(one, socket.SOCK_DGRAM)
        with receiver, sender:
            receiver.bind(("ethwe", _IPV4))
            receiver.settimeout(30)
            sender.sendto(b"no member", ("239.1.1.1", 5007))
            assert any(receiver.recv(2048).endswith(b"no member") for _ in range(20))
