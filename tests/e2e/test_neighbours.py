"""ARP and neighbour discovery reach every host, and containers follow an address that moves."""

import socket
import time
from collections.abc import Collection, Iterator
from contextlib import contextmanager
from ipaddress import ip_address

import pytest

from fastdp import anti_spoofing as guard
from lab.net import inside, run
from lab.router import peer_name, socket_in, wait_until, weave
from lab.traffic import ping
from linux import netns
from linux.netlink.links import links
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.test_fastdp import all_fast
from weave_py.doctor.check import Host
from weave_py.doctor.mesh import duplicate_addresses
from weave_py.host.containers.discovery import is_container_port

_ALL, _IPV4, _OUTGOING = 3, 0x0800, 4
_ASK4, _ASK6 = b"\x08\x06", b"\x86\xdd"


@contextmanager
def questions(container: str, address: str) -> Iterator[list[int]]:
    """How many ARP requests or neighbour solicitations for an address reach a container meanwhile."""
    ear = socket_in(container, socket.SOCK_RAW, socket.AF_PACKET)
    ear.bind(("ethwe", _ALL))
    wanted = ip_address(address).packed
    heard: list[int] = []
    try:
        yield heard
        time.sleep(0.3)
        ear.setblocking(False)
        count = 0
        while True:
            try:
                data, (_, _, kind, _, _) = ear.recvfrom(2048)
            except BlockingIOError:
                break
            arp = data[12:14] == _ASK4 and data[20:22] == b"\0\1" and data[38:42] == wanted
            solicitation = data[12:14] == _ASK6 and data[20] == 58 and data[54] == 135 and data[62:78] == wanted
            count += kind != _OUTGOING and (arp or solicitation)
        heard.append(count)
    finally:
        ear.close()


def forget(container: str) -> None:
    run("ip", "-n", container, "neigh", "flush", "dev", "ethwe")


def three(made: Cluster, slow: Collection[int] = (), deaf: Collection[int] = ()) -> tuple[str, ...]:
    """A container on each host. `slow` hosts use sleeve alone; `deaf` ones do not see their containers' addresses."""
    for number in (1, 2, 3):
        flags = ["--no-fastdp", "--mtu", "1376"] if number in slow else []
        made.start(number, range(1, number), *flags, without=["net_broadcast"] * (number in deaf))
    made.await_links(mesh_links(3))
    containers = tuple(made.container(number) for number in (1, 2, 3))
    made.await_routes()
    for number, container in enumerate(containers, 1):
        run("ip", "-n", container, "addr", "add", f"fd32::{number}/64", "dev", "ethwe", "nodad")
    wait_until("the kernel carries the frames", lambda: bool(slow) or all_fast(made), 60)
    await_bindings(made, 2 * (3 - len(deaf)))
    return containers


def await_bindings(made: Cluster, count: int) -> None:
    """Wait until all routers know so many addresses."""
    ours = [router for router in made.routers.values() if router.foreign is None]

    def known() -> bool:
        return all(router.report()["Bindings"]["Known"] == count for router in ours)

    wait_until(f"{count} addresses are known", known, 60)


def change(container: str, verb: str, address: str) -> None:
    """Add or delete an address, without an announcement."""
    more = [f"{address}/64", "nodad"] if ":" in address else [f"{address}/12"]
    run("ip", "-n", container, "addr", verb, *more, "dev", "ethwe")


def mac_of(container: str) -> str:
    return run(*inside(container, "cat", "/sys/class/net/ethwe/address")).strip()


def cached(container: str, address: str) -> str:
    """The container's entry for a neighbour."""
    return run("ip", "-n", container, "neigh", "show", address, "dev", "ethwe")


def put_in_cache(container: str, address: str, mac: str) -> None:
    run("ip", "-n", container, "neigh", "replace", address, "lladdr", mac, "dev", "ethwe", "nud", "reachable")


def remember_long(container: str) -> None:
    """Keep the container from checking its neighbours by itself."""
    for family in ("ipv4", "ipv6"):
        run(*inside(container, "sysctl", "-qw", f"net.{family}.neigh.ethwe.base_reachable_time_ms=600000"))


LAYOUTS = pytest.mark.parametrize("slow", [(), (2,), (1, 2, 3)], ids=["kernel", "one by sleeve", "sleeve"])


@LAYOUTS
def test_every_host_receives_a_request_once(slow: tuple[int, ...]) -> None:
    with cluster(fastdp=True) as made:
        one, two, other = three(made, slow)
        for address in ("10.32.0.2", "fd32::2"):
            assert ping(one, address, count=1)
            forget(one)
            with questions(two, address) as at_owner, questions(other, address) as at_bystander:
                assert ping(one, address, count=1)
            assert at_owner == at_bystander != [0], address
        run("ip", "-n", other, "addr", "add", "fd32::2/64", "dev", "ethwe")
        wait_until("the owner objects", lambda: "dadfailed" in run("ip", "-n", other, "addr", "show", "ethwe"), 30)


def test_nobody_answers_for_a_host_that_is_cut_off() -> None:
    with cluster(fastdp=True) as made:
        one, _, _ = three(made)
        assert ping(one, "10.32.0.2", count=1)
        made.underlay.cut(2)
        forget(one)
        run(*inside(one, "ping", "-c", "1", "-W", "1", "10.32.0.2"), check=False)
        assert "lladdr" not in cached(one, "10.32.0.2")


@LAYOUTS
def test_containers_hear_of_an_address_that_moves_in_silence(slow: tuple[int, ...]) -> None:
    with cluster(fastdp=True) as made:
        one, two, other = three(made, slow)
        remember_long(one)
        for address in ("10.32.0.77", "fd32::77"):
            change(two, "add", address)
            assert ping(one, address, count=1)
            change(two, "del", address)
            change(other, "add", address)
            wait_until("its new place is known", lambda at=address: mac_of(other) in cached(one, at), 30)
            assert ping(one, address, count=1)


def test_an_address_on_two_hosts_is_reported() -> None:
    with cluster(fastdp=True) as made:
        one, two, other = three(made)
        remember_long(one)
        change(other, "add", "10.32.0.2")
        both = {"10.32.0.2": [peer_name(2), peer_name(3)]}
        wait_until("it is contested", lambda: made.routers[1].report()["Bindings"]["Contested"] == both, 30)
        put_in_cache(one, "10.32.0.2", mac_of(two))
        run("ip", "-n", two, "link", "del", "ethwe")
        wait_until("the one that is left is announced", lambda: mac_of(other) in cached(one, "10.32.0.2"), 30)


def test_a_pod_cannot_have_its_host_claim_a_foreign_address() -> None:
    with cluster(fastdp=True) as made:
        one, two, thief = three(made)
        remember_long(one)
        assert ping(one, "10.32.0.2", count=1)
        mac = bytes.fromhex(mac_of(thief).replace(":", ""))

        def put_guard() -> None:
            (port,) = filter(is_container_port, links())
            guard.put(port.index, mac, [ip_address(text) for text in ("10.32.0.3", "fd32::3", "10.32.0.33")]).close()

        netns.inside(f"/run/netns/{made.routers[3].host.namespace}", put_guard)
        for address in ("10.32.0.2", "10.32.0.33"):
            change(thief, "add", address)
        await_bindings(made, 7)
        assert made.routers[1].report()["Bindings"]["Contested"] == {}
        assert mac_of(two) in cached(one, "10.32.0.2")
        run("ip", "-n", thief, "link", "set", "ethwe", "address", mac_of(two))
        await_bindings(made, 4)
        assert ping(one, "10.32.0.2", count=1)


def test_a_router_without_the_capability_reports_it() -> None:
    with cluster(fastdp=True) as made:
        one, _, _ = three(made, deaf=(3,))
        assert "CAP_NET_BROADCAST" in made.routers[3].report()["Bindings"]["Problems"][0]
        assert ping(one, "10.32.0.3", count=1)


def doctor_findings(made: Cluster, number: int) -> list[str]:
    return [finding.what for finding in duplicate_addresses(Host(made.routers[number].report()))]


@pytest.mark.slow
def test_lasting_duplicates_are_findings_and_are_not_announced() -> None:
    with cluster(fastdp=True) as made:
        one, two, other = three(made)
        beside = made.underlay.container(4)
        weave(made.underlay.host(3), "attach", "10.32.0.44/12", beside)
        remember_long(one)
        assert ping(one, "10.32.0.2", count=1)
        change(other, "add", "10.32.0.2")
        change(beside, "add", "fd32::3")
        assert doctor_findings(made, 3) == [], "a move looks the same at first"
        wait_until("both are findings", lambda: len(doctor_findings(made, 3)) == 2, 60)
        on_two, on_one = doctor_findings(made, 3)
        assert "10.32.0.2" in on_two and peer_name(2) in on_two and peer_name(3) in on_two
        assert "fd32::3" in on_one and peer_name(3) in on_one
        assert mac_of(two) in cached(one, "10.32.0.2")
        change(other, "del", "10.32.0.2")
        change(beside, "del", "fd32::3")
        wait_until("the findings end", lambda: not doctor_findings(made, 3), 30)


def test_an_address_that_its_container_does_not_answer_for_stays_with_its_owner() -> None:
    """A real server behind a direct-routing balancer; the balancer's host advertises no bindings."""
    with cluster(fastdp=True) as made:
        one, balancer, server = three(made, deaf=(2,))
        remember_long(one)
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
        assert made.routers[3].report()["Bindings"]["Own"] == 3
        assert all(mac_of(balancer) in cached(one, address) for address in shared)

        run(*inside(server, "nft", "flush ruleset"))
        await_bindings(made, 7)
        await_announcement(one, server, "10.32.0.82")
        assert all(mac_of(balancer) in cached(one, address) for address in shared), "two owners answer"


def await_announcement(observer: str, container: str, address: str) -> None:
    """Add an address and wait for its announcement, which follows those of all earlier addresses."""
    put_in_cache(observer, address, "02:00:00:00:00:99")
    change(container, "add", address)
    wait_until(f"{address} is announced", lambda: mac_of(container) in cached(observer, address), 30)


def test_a_lost_announcement_of_a_move_is_repeated() -> None:
    with cluster(fastdp=True) as made:
        one, two, other = three(made)
        remember_long(one)
        moving = ("10.32.0.77", "fd32::77")
        for address in moving:
            change(two, "add", address)
            assert ping(one, address, count=1)
        await_bindings(made, 8)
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
    with cluster(fastdp=True) as made:
        _, two, _ = three(made)
        name = "e\udcff"
        run("ip", "-n", two, "link", "set", "ethwe", "down", "name", name)
        await_bindings(made, 4)
        run("ip", "-n", two, "link", "set", name, "up")
        await_bindings(made, 5)


def test_forwarding_container_is_known_as_a_router_and_allmulticast_needs_no_join() -> None:
    with cluster(fastdp=True) as made:
        one, two, _ = three(made)
        run(*inside(two, "sysctl", "-qw", "net.ipv6.conf.all.forwarding=1"))
        forget(one)
        assert ping(one, "fd32::2", count=1)
        assert "router" in cached(one, "fd32::2")
        run("ip", "-n", two, "link", "set", "ethwe", "allmulticast", "on")
        receiver, sender = socket_in(two, socket.SOCK_DGRAM, socket.AF_PACKET), socket_in(one, socket.SOCK_DGRAM)
        with receiver, sender:
            receiver.bind(("ethwe", _IPV4))
            receiver.settimeout(30)
            sender.sendto(b"no member", ("239.1.1.1", 5007))
            assert any(receiver.recv(2048).endswith(b"no member") for _ in range(20))
