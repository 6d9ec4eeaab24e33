"""Who has an address? The asker's host answers; if it cannot, the question goes to the owner, not to all hosts."""

import select
import signal
import socket
import time
from collections.abc import Collection, Iterator
from contextlib import ExitStack, contextmanager
from ipaddress import ip_address

import pytest

from fastdp import guard
from host import netns
from host.containers import is_container_port
from host.links import links
from lab.net import inside, run
from lab.router import Router, peer_name, socket_in, wait_until
from lab.traffic import ping
from tests.clusters import Cluster, cluster, mesh_links
from tests.e2e.test_fastdp import all_fast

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
    """Wait until all routers know so many addresses, and the kernel has them."""
    ours = [router for router in made.routers.values() if router.foreign is None]

    def known() -> bool:
        return all(router.report()["Bindings"]["Known"] == count for router in ours)

    def attached(router: Router) -> bool:
        return "hear" in run("tc", "-n", router.host.namespace, "filter", "show", "dev", "vethwe-sleeve", "ingress")

    wait_until(f"{count} addresses are known", known, 60)
    wait_until("the programs are attached", lambda: not count or all(map(attached, ours)), 30)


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


def answered_at_home(asker: str, address: str, owner: str, bystander: str) -> bool:
    """Whether a container finds an address without a question to either of the others."""
    forget(asker)
    with questions(owner, address) as asked, questions(bystander, address) as bothered:
        assert ping(asker, address, count=1), address
    return asked == bothered == [0]


LAYOUTS = pytest.mark.parametrize("slow", [(), (2,), (1, 2, 3)], ids=["kernel", "one by sleeve", "sleeve"])


@LAYOUTS
def test_the_askers_host_answers(slow: tuple[int, ...]) -> None:
    with cluster(fastdp=True) as made:
        one, two, other = three(made, slow)
        for address in ("10.32.0.2", "fd32::2"):
            assert answered_at_home(one, address, two, other), address
            assert mac_of(two) in cached(one, address)
        assert answered_at_home(two, "10.32.0.3", other, one)
        with questions(two, "10.32.0.99") as asked, questions(other, "10.32.0.99") as bothered:
            run(*inside(one, "ping", "-c", "1", "-W", "1", "10.32.0.99"), check=False)
        assert asked[0] >= 1 and bothered[0] >= 1, "nobody is known to have it: all are asked"
        run("ip", "-n", other, "addr", "add", "fd32::2/64", "dev", "ethwe")
        wait_until("the owner objects", lambda: "dadfailed" in run("ip", "-n", other, "addr", "show", "ethwe"), 30)


@LAYOUTS
def test_frames_for_a_silent_container_reach_nobody_else(slow: tuple[int, ...]) -> None:
    """Bridges and routers learn where it is without a frame of it. A neighbour on the same bridge answers by itself."""
    with cluster(fastdp=True) as made, ExitStack() as stack:
        one, two, other = three(made, slow)
        beside = [made.attach(number, f"10.32.0.1{number}/12", container=10 + number).namespace for number in (1, 2)]
        await_bindings(made, 8)
        made.routers[3].stop()
        for router in made.routers.values():
            run("ip", "-n", router.host.namespace, "link", "set", "weave", "type", "bridge", "fdb_flush")
        made.start(3, [1, 2], *(["--no-fastdp", "--mtu", "1376"] if 3 in slow else []))
        made.await_links(mesh_links(3))
        made.await_routes()
        await_bindings(made, 8)
        ears = [stack.enter_context(socket_in(name, socket.SOCK_RAW, socket.AF_PACKET)) for name in (one, *beside)]
        for ear in ears:
            ear.bind(("ethwe", _IPV4))
        with socket_in(two, socket.SOCK_DGRAM) as receiver, socket_in(other, socket.SOCK_DGRAM) as sender:
            receiver.bind(("", 5011))
            receiver.settimeout(20)
            sender.sendto(b"for you alone", ("10.32.0.2", 5011))
            assert receiver.recv(100) == b"for you alone"
        assert select.select(ears, [], [], 0.3)[0] == []
        assert answered_at_home(one, "10.32.0.11", two, other)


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
            wait_until("the new place is answered", lambda at=address: answered_at_home(one, at, other, two), 30)


def test_a_new_address_is_answered_before_its_router_has_seen_it() -> None:
    """The target has the address in its cache with a MAC address that is gone. Only the question can correct that."""
    with cluster(fastdp=True) as made:
        one, two, other = three(made)
        remember_long(two)
        put_in_cache(two, "10.32.0.77", mac_of(other))
        assert ping(one, "10.32.0.2")
        forget(one)
        made.routers[1].process.send_signal(signal.SIGSTOP)
        change(one, "del", "10.32.0.1")
        change(one, "add", "10.32.0.77")
        with questions(two, "10.32.0.2") as asked, questions(other, "10.32.0.2") as bothered:
            assert ping(one, "10.32.0.2", count=1)
        assert (asked, bothered) == ([1], [0])


def test_an_address_on_two_hosts_is_not_answered() -> None:
    with cluster(fastdp=True) as made:
        one, two, other = three(made)
        remember_long(one)
        change(other, "add", "10.32.0.2")
        both = {"10.32.0.2": [peer_name(2), peer_name(3)]}
        wait_until("it is contested", lambda: made.routers[1].report()["Bindings"]["Contested"] == both, 30)
        assert not answered_at_home(one, "10.32.0.2", two, other)
        put_in_cache(one, "10.32.0.2", mac_of(two))
        run("ip", "-n", two, "link", "del", "ethwe")
        wait_until("the one that is left is announced", lambda: mac_of(other) in cached(one, "10.32.0.2"), 30)


@pytest.mark.slow
def test_an_outdated_answer_does_not_last() -> None:
    """The address moves to a host that tells nothing, while its former host's router is held up."""
    with cluster(fastdp=True) as made:
        one, two, other = three(made, deaf=(3,))
        assert "CAP_NET_BROADCAST" in made.routers[3].report()["Bindings"]["Problems"][0]
        made.routers[2].process.send_signal(signal.SIGSTOP)
        change(two, "del", "10.32.0.2")
        change(other, "add", "10.32.0.2")
        forget(one)
        remember_long(one)
        assert not ping(one, "10.32.0.2", count=1) and mac_of(two) in cached(one, "10.32.0.2")
        # Its next packet makes the container check its entry.
        run("ip", "-n", one, "neigh", "change", "10.32.0.2", "dev", "ethwe", "nud", "stale")
        wait_until("it is found", lambda: ping(one, "10.32.0.2", count=1), 40)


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


def test_without_bindings_a_question_goes_to_the_owner_alone() -> None:
    with cluster(fastdp=True) as made:
        one, two, other = three(made, deaf=(1, 2, 3))
        for address in ("10.32.0.2", "fd32::2"):
            assert ping(one, address, count=2)
            forget(one)
            forget(two)
            with questions(two, address) as asked, questions(other, address) as bothered:
                assert ping(one, address, count=1)
            assert (asked, bothered) == ([1], [0]), address


def test_without_bindings_an_address_that_moves_in_silence_is_found_again() -> None:
    """The first question goes to its former place, the second, a second later, to everybody."""
    with cluster(fastdp=True) as made:
        one, two, other = three(made, deaf=(1, 2, 3))
        assert ping(one, "10.32.0.2", count=2)
        change(two, "del", "10.32.0.2")
        change(other, "add", "10.32.0.2")
        forget(one)
        with questions(other, "10.32.0.2") as asked:
            assert run(*inside(one, "ping", "-c", "1", "-W", "3", "10.32.0.2"))
        assert asked == [1], "the repeated one"
