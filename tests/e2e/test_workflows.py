"""Operational workflows from start to end, with our routers.

Those that also apply to a mixed mesh with Weave Net are defined in `tests/workflows.py`, and are run with it by
`tests/interop/test_workflows.py`.
"""

import re
from pathlib import Path

import pytest

from lab.net import LabError, inside, run
from lab.router import RANGE, Router, wait_until
from lab.traffic import ping, pinging
from tests import workflows
from tests.clusters import cluster, mesh_links
from tests.e2e.builds import copy_build
from tests.rings import (
    GOSSIP,
    assert_unique_addresses,
    await_direct_routes,
    await_each,
    await_names,
    await_one_ring,
    await_ready,
    ring,
    section,
)

pytestmark = pytest.mark.timeout(300)


def test_w01_hosts_launched_in_turn_share_one_ring() -> None:
    """Hosts are launched one by one with the earlier ones as peers. `weave prime` returns, and there is one ring.

    Containers then get an address by `weave attach` and a name by `weave dns-add`, which other containers resolve.
    """
    with cluster(ipam=RANGE, dns=True, launched=True) as testbed:
        workflows.w01_interactive(testbed, 3)
        server = testbed.routers[1].await_dns_address()
        assert not ping(testbed.underlay.container(1), server), "the DNS address serves only DNS"
        attached = {number: testbed.attach(number, container=10 + number) for number in testbed.routers}
        for number, one in attached.items():
            testbed.routers[number].weave("dns-add", one.namespace, "-h", f"c{number}.weave.local")
        await_names(testbed, {"c1", "c2", "c3"})
        for number, one in attached.items():
            workflows.resolve(attached[1], server, f"c{number}.weave.local", [one.address])
            workflows.resolve(attached[1], server, one.address, [f"c{number}.weave.local."], kind="X")
            assert testbed.routers[2].weave("dns-lookup", f"c{number}") == f"{one.address}\n"


def test_w02_majority_of_a_fixed_peer_list_creates_the_ring() -> None:
    """All hosts start with the same peer list, which includes themselves."""
    with cluster(ipam=RANGE) as testbed:
        workflows.w02_uniform_fixed(testbed, 5)


def test_w03_named_seeds_create_the_same_ring_in_a_partition() -> None:
    """With named seeds, hosts may start at any time."""
    with cluster(ipam=RANGE) as testbed:
        workflows.w03_uniform_dynamic(testbed, 5)


def test_w04_observers_get_space_and_return_it_on_reset() -> None:
    """Observers wait for the seeds' ring and request space on demand."""
    with cluster(ipam=RANGE, launched=True) as testbed:
        workflows.w04_autoscaling(testbed, 4)


def test_w05_reset_peer_leaves_its_ranges_to_another() -> None:
    """After `weave reset` and `weave forget`, no range is unreachable.

    The host that left is clean afterwards.
    """
    with cluster(ipam=RANGE, launched=True) as testbed:
        workflows.w05_remove_peer(testbed, 3, leaves=2)
        host = testbed.underlay.host(2).namespace
        assert re.findall(r"weave|vethwe", run("ip", "-n", host, "-o", "link")) == []
        assert "weave" not in run(*inside(host, "nft", "list", "tables"))
        assert not list((testbed.directory / "h2").glob("weavedata*"))


@pytest.mark.gate("by-nickname")
@pytest.mark.parametrize("by_nickname", [True, False], ids=["by-nickname", "by-name"])
def test_w06_rmpeer_takes_over_the_ranges_of_a_dead_peer(by_nickname: bool) -> None:
    """Until then, the dead peer's ranges are shown as unreachable."""
    with cluster(ipam=RANGE) as testbed:
        workflows.w06_dead_peer(testbed, 3, dies=3, by_nickname=by_nickname)


def test_w07_relaunched_router_keeps_addresses_and_peers() -> None:
    """The router is launched once with a peer list and once with --resume."""
    with cluster(ipam=RANGE, launched=True) as testbed:
        workflows.w07_stop_and_launch(testbed, stops=2)


@pytest.mark.gate
def test_w08_crashed_router_resumes_without_duplicate_addresses() -> None:
    """The restarted router uses its stored peer list."""
    with cluster(ipam=RANGE) as testbed:
        workflows.w08_crash_and_restart(testbed, crashes=3)


def test_w09_rolling_upgrade_keeps_state_and_traffic(tmp_path: Path) -> None:
    """One node after another is stopped and started with another build, and then back, while all others go on.

    Each keeps its name, its addresses and its part of the ring; the containers of the two others notice nothing.
    """
    with cluster(ipam=RANGE) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        attached = workflows.attach_everywhere(testbed)
        await_one_ring(testbed)
        before = ring(testbed.routers[1])
        for version in ("9.9.9", None):
            build = copy_build(tmp_path, version) if version else None
            for number in (1, 2, 3):
                leases = testbed.routers[number].list_allocations()
                one, other = others = [other for other in (1, 2, 3) if other != number]
                # Routes lag behind connections. Until they settle, the next router to stop may be a relay.
                await_direct_routes(testbed)
                workflows.await_full_connectivity(testbed, attached)
                with pinging(attached[one].namespace, attached[other].address):
                    testbed.routers[number].stop()
                    testbed.await_links({one: {other}, other: {one}})
                    router = testbed.start(number, others, build=build)
                    testbed.await_links(mesh_links(3))
                assert version is None or f"Version: {version} " in router.get("/status")
                assert router.list_allocations() == leases
                router.allocate(f"with-{version}")
            await_one_ring(testbed)
            assert ring(testbed.routers[1]) == before
        workflows.await_full_connectivity(testbed, attached)
        assert_unique_addresses(testbed)


def test_w10_only_links_in_trusted_subnets_are_unencrypted() -> None:
    """All hosts have the password, and two trust the network between them."""
    with cluster(ipam=RANGE) as testbed:
        workflows.w10_encryption(testbed)


@pytest.mark.gate
def test_w11_router_joins_only_with_the_right_password() -> None:
    """A wrong or missing password is reported, and does not affect the other peers."""
    with cluster(ipam=RANGE) as testbed:
        workflows.w11_wrong_password(testbed, wrong=3)


def test_w12_mesh_recovers_from_a_partition() -> None:
    """Heartbeats detect the partition, and names are withdrawn. Names, ring and traffic return when it heals."""
    with cluster(ipam=RANGE, dns=True) as testbed:
        workflows.w12_partition(testbed, alone=3, seconds=90)


def test_w13_host_behind_a_firewall_joins_by_dialling_out() -> None:
    """It dials one peer and discovers the others from there."""
    with cluster(ipam=RANGE) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        testbed.underlay.block_inbound(3)
        testbed.start(3, [])
        testbed.routers[1].weave("connect", testbed.address(3))
        await_each(
            testbed,
            "host 1 dials host 3",
            lambda router: f"-> {testbed.address(3)}:6783" in _connection_status(router),
            among=[1],
        )
        assert testbed.neighbours(1) == {2}
        testbed.routers[3].weave("connect", testbed.address(1))
        testbed.await_links(mesh_links(3))
        workflows.await_full_connectivity(testbed, workflows.attach_everywhere(testbed))
        await_one_ring(testbed)


def _connection_status(router: Router) -> str:
    return router.weave("status", "connections")


@pytest.mark.gate
def test_w14_frames_addresses_and_names_cross_a_relay() -> None:
    """Two hosts that cannot reach each other exchange frames, addresses and names by way of a third."""
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.underlay.partition([1], [3])
        for number, peers in ((2, []), (1, [2]), (3, [2])):
            testbed.start(number, peers)
        links = {1: {2}, 2: {1, 3}, 3: {2}}
        testbed.await_links(links)
        attached = workflows.attach_everywhere(testbed)
        workflows.await_full_connectivity(testbed, attached)
        await_one_ring(testbed)
        tree = testbed.routers[1].weave("status", "peers")
        assert len(re.findall(r"^\S+\(host[123]\)$", tree, re.MULTILINE)) == 3
        assert re.search(r"\(host3\)\n   -> \S+ +\S+\(host2\) +established\n", tree)
        assert not re.search(r"\(host1\)\n(   .*\n)*   .*\(host3\)", tree)
        testbed.routers[3].add_name("far.weave.local", attached[3].namespace, attached[3].address)
        await_names(testbed, {"far"})
        assert {number: testbed.neighbours(number) for number in links} == links


def test_w15_subnets_isolate_containers() -> None:
    """Containers in different subnets do not reach each other, wherever they run; one in both reaches all."""
    one, two = "10.32.1.0/24", "10.32.2.0/24"
    with cluster(ipam=RANGE) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        here = {
            subnet: testbed.attach(1, f"net:{subnet}", container=10 + index) for index, subnet in enumerate((one, two))
        }
        there = {
            subnet: testbed.attach(2, f"net:{subnet}", container=20 + index) for index, subnet in enumerate((one, two))
        }
        both = testbed.attach(2, f"net:{one}", f"net:{two}", container=30)
        testbed.await_routes()
        for subnet in (one, two):
            other = two if subnet == one else one
            assert here[subnet].address.startswith(subnet.removesuffix("0/24"))
            assert ping(here[subnet].namespace, there[subnet].address, count=10)
            assert not ping(here[subnet].namespace, there[other].address)
            assert not ping(here[subnet].namespace, here[other].address)
        assert [address.rpartition(".")[0] for address in both.addresses] == ["10.32.1", "10.32.2"]
        assert all(ping(here[subnet].namespace, both.addresses[index]) for index, subnet in enumerate((one, two)))
        assert_unique_addresses(testbed)


def _list_rules(host: str) -> str:
    return run(*inside(host, "nft", "list", "ruleset"))


def test_w16_exposed_host_reaches_and_routes_to_containers() -> None:
    """An exposed host has a DNS name and routes for other hosts with NAT. `weave hide` undoes both."""
    subnet = "10.33.9.0/24"
    with cluster(ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2, "--ipalloc-default-subnet", "10.32.0.0/16", "--route-from", f"{testbed.address(3)}/32")
        testbed.await_links(mesh_links(2))
        router, host = testbed.routers[1], testbed.underlay.host(1).namespace
        far = testbed.attach(2)
        testbed.await_routes()
        address = router.weave("expose", "-h", "host1.weave.local").strip()
        assert router.weave("expose").strip() == address, "a repeated expose returns the same address"
        assert ping(host, far.address, count=10)
        assert ping(far.namespace, address)
        await_names(testbed, {"host1"})
        workflows.resolve(far, address, "host1.weave.local", [address])
        in_subnet = testbed.attach(2, f"net:{subnet}", container=20)
        second = router.weave("expose", f"net:{subnet}").strip()
        assert ping(host, in_subnet.address, count=10)
        third = testbed.underlay.host(3).namespace
        run(*inside(host, "sysctl", "-q", "-w", "net.ipv4.ip_forward=1"))
        run("ip", "-n", third, "route", "add", RANGE, "via", testbed.address(1))
        assert ping(third, far.address, count=5)
        assert ping(third, in_subnet.address, count=5)
        assert "masquerade" in _list_rules(host)
        assert router.weave("hide", f"net:{subnet}").strip() == second
        assert not ping(host, in_subnet.address)
        assert ping(host, far.address)
        assert router.weave("hide").strip() == address
        assert not ping(third, far.address)
        # The bridge keeps only the DNS address, which serves nothing else.
        assert not re.search(r"10\.33\.|masquerade", _list_rules(host)), "no rule of a hidden subnet stays"
        await_names(testbed, set())
        assert router.weave("hide") == "\n"


def test_w17_invalid_range_or_mode_is_refused_in_one_line() -> None:
    with cluster() as testbed:
        refused = (
            (["--ipalloc-init", "observer"], "--ipalloc-init specified without --ipalloc-range."),
            (["--ipalloc-default-subnet", RANGE], "--ipalloc-default-subnet specified without --ipalloc-range."),
            (
                ["--ipalloc-range", RANGE, "--ipalloc-init", "maybe"],
                "Unable to parse --ipalloc-init: unknown mode: maybe",
            ),
            (
                ["--ipalloc-range", RANGE, "--ipalloc-init", "seed"],
                "Unable to parse --ipalloc-init: seed mode requires peer name list",
            ),
            (
                ["--ipalloc-range", RANGE, "--ipalloc-default-subnet", "10.64.0.0/16"],
                "IP address allocation default subnet 10.64.0.0/16 does not overlap with allocation range 10.32.0.0/12",
            ),
            (["--ipalloc-range", "10.32.0.1/12"], "invalid subnet - bits after network prefix are not all zero"),
            (["--ipalloc-range", "10.32.0.0/31"], "invalid subnet - smaller than minimum size 4"),
        )
        for flags, message in refused:
            router = testbed.start(1, [], *flags, wait=False)
            assert router.process is not None
            assert router.process.wait(120) == 1
            assert message in router.log.splitlines()[-1]
        testbed.routers.clear()


@pytest.mark.parametrize(
    ("flags", "message"),
    [
        (("--ipalloc-range", "10.48.0.0/12"), "Incompatible IP allocation ranges (received: "),
        (("--ipalloc-init", "seed=a::2"), "IP allocation was seeded by different peers (received: ["),
    ],
    ids=["range", "seeds"],
)
def test_w17_incompatible_rings_are_reported_and_not_merged(flags: tuple[str, ...], message: str) -> None:
    """Both routers name both sides of the conflict, and each keeps its own ring."""
    with cluster(ipam=RANGE) as testbed:
        testbed.start(1, [], "--ipalloc-init", "seed=a::1")
        testbed.routers[1].await_ring()
        testbed.start(2, [], "--ipalloc-init", "seed=a::1", *flags)
        testbed.routers[2].await_ring()
        rings = [ring(router) for router in testbed.routers.values()]
        testbed.routers[2].weave("connect", testbed.address(1))
        await_each(testbed, "both routers log the reason", lambda router: message in router.log)
        await_each(
            testbed,
            "the dialer's status shows the reason",
            lambda router: message in _connection_status(router),
            among=[2],
        )
        assert [ring(router) for router in testbed.routers.values()] == rings
        assert testbed.routers[1].allocate("still"), "allocation still works"


def test_w17_router_without_leases_rejoins_another_ring() -> None:
    """It discards its ring and its DNS address, and adopts the other ring even across a restart."""
    with cluster(ipam=RANGE, dns=True) as testbed:
        for number in (1, 2):
            testbed.start(number, [], "--ipalloc-init", f"seed=a::{number}")
            testbed.routers[number].await_ring()
        one, two = testbed.routers[1], testbed.routers[2]
        wait_until("names are served", lambda: bool(_names_address(one) and _names_address(two)), 30)
        assert _names_address(one) == _names_address(two)
        held = two.allocate("c")
        with pytest.raises(LabError, match=f"in use: {held.partition('/')[0]} \\(c\\)"):
            two.weave("rejoin")
        two.request("DELETE", "/ip/c")
        two.weave("rejoin")
        assert "discarded" in two.report()["State"]["Lost"]
        assert not _names_address(two)
        two.stop()
        two = testbed.start(2, [1], "--ipalloc-init", "seed=a::2")
        testbed.await_links(mesh_links(2))
        wait_until("the ring is known", lambda: two.report()["State"]["Lost"] is None, 30)
        wait_until("names are served again", lambda: bool(_names_address(two)), 30)
        assert _names_address(one) != _names_address(two)
        assert ring(two) == ring(one)


def _names_address(router: Router) -> str:
    return str(router.report()["Exposure"]["NamesAddress"])


def test_w18_flushed_firewall_rules_are_restored() -> None:
    """The rules of an exposed host are back within 20 seconds."""
    with cluster(ipam=RANGE) as testbed:
        testbed.start_all(2, "--route-from", f"{testbed.address(3)}/32")
        testbed.await_links(mesh_links(2))
        host, far = testbed.underlay.host(1).namespace, testbed.attach(2)
        testbed.await_routes()
        testbed.routers[1].weave("expose")
        third = testbed.underlay.host(3).namespace
        run(*inside(host, "sysctl", "-q", "-w", "net.ipv4.ip_forward=1"))
        run("ip", "-n", third, "route", "add", RANGE, "via", testbed.address(1))
        assert ping(third, far.address, count=10)
        before = _list_rules(host)
        run(*inside(host, "nft", "flush", "ruleset"))
        wait_until(
            "the rules are restored", lambda: _normalize_rules(_list_rules(host)) == _normalize_rules(before), 21
        )
        assert ping(third, far.address, count=5)


def _normalize_rules(rules: str) -> list[str]:
    """Return the rules sorted and without their counters."""
    return sorted(re.sub(r"counter packets \d+ bytes \d+", "", rules).splitlines())


def test_concurrent_allocation_exhausts_the_range_without_duplicates() -> None:
    with cluster(ipam="10.32.0.0/28") as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        given = workflows.exhaust(testbed, 14)
        assert len(given) >= 12, "only a network or broadcast address may remain unused"
        assert_unique_addresses(testbed)


@pytest.mark.gate
def test_detach_frees_address_and_names_and_claims_are_exclusive() -> None:
    with cluster(ipam=RANGE, dns=True) as testbed:
        router = testbed.start(1, [], "--dns-listen-address", "127.0.0.1:53")
        one = testbed.attach(1)
        router.weave("dns-add", one.namespace, "-h", "one.weave.local")
        assert router.list_allocations() == {one.namespace: [f"{one.address}/12"]}
        assert router.weave("detach", one.namespace).split() == one.addresses
        assert router.list_allocations() == {}
        await_names(testbed, set())
        fixed = testbed.attach(1, "ip:10.32.0.2/12", container=2)
        assert fixed.addresses == ["10.32.0.2"]
        with pytest.raises(LabError, match="already owned by"):
            testbed.attach(1, "ip:10.32.0.2/12", container=3)
        others = {testbed.attach(1, container=number).address for number in (4, 5)}
        assert "10.32.0.2" not in others and len(others) == 2
        assert section(router, "ipam")["Range"] == RANGE
        await_ready(testbed)


def test_container_that_ended_during_router_downtime_is_cleaned_up() -> None:
    """Its address and name are released. Names that belong to no container stay."""
    with cluster(ipam=RANGE, dns=True) as testbed:
        flags = ("--dns-listen-address", "127.0.0.1:53")
        router = testbed.start(1, [], *flags)
        stays, ends = testbed.attach(1), testbed.attach(1, container=2)
        for one, name in ((stays, "stays"), (ends, "ends")):
            router.weave("dns-add", one.namespace, "-h", f"{name}.weave.local")
        router.weave("dns-add", "192.0.2.7", "-h", "outside.weave.local")
        router.stop(kill=True)
        run("ip", "netns", "del", ends.namespace)
        router = testbed.start(1, [], *flags)
        await_names(testbed, {"stays", "outside"})
        wait_until(
            "its address is free",
            lambda: router.list_allocations() == {stays.namespace: [f"{stays.address}/12"]},
            GOSSIP,
        )
        assert router.weave("dns-lookup", "outside") == "192.0.2.7\n"
