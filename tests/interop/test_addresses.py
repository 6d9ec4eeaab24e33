"""Weave Net's routers and ours share one ring and one DNS table, with each kind in every role."""

import os

import pytest

from lab.router import RANGE, Router, peer_name, wait_until
from lab.traffic import ping
from tests import workflows
from tests.clusters import Cluster, cluster, mesh_links
from tests.rings import (
    GOSSIP,
    assert_unique_addresses,
    await_each,
    await_gone,
    await_names,
    await_one_ring,
    await_ready,
    list_allocated_addresses,
    owners,
    ring,
)

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = [
    pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver"),
    pytest.mark.timeout(600),
]

# Host 1 plays the role under test.
KINDS = [
    pytest.param([1], id="a-real-one"),
    pytest.param([2, 3], id="one-of-ours"),
    pytest.param([1, 2, 3], id="all-real"),
]


@pytest.mark.parametrize("foreign", KINDS)
def test_range_of_one_seed_is_exhausted_by_all_peers(foreign: list[int]) -> None:
    """Host 1 has the whole range; the others get theirs from it and from each other, to the last address."""
    with cluster(foreign, REAL, ipam="10.32.0.0/27") as testbed:
        testbed.start(1, [])
        testbed.routers[1].await_ring()
        assert owners(testbed.routers[1]) == {1: 32}
        for number in (2, 3):
            testbed.start(number, range(1, number), "--ipalloc-init", "observer")
        testbed.await_links(mesh_links(3))
        await_ready(testbed)
        for number in (3, 2, 1):
            testbed.routers[number].allocate("first")
        await_one_ring(testbed)
        assert set(owners(testbed.routers[1])) == {1, 2, 3}
        for number in (1, 2, 3):
            testbed.routers[number].request_ok("DELETE", "/ip/first")
        given = workflows.exhaust(testbed, 30)
        # The network and broadcast addresses may go to a peer that cannot use them, along with two usable ones.
        assert len(given) >= 26
        await_one_ring(testbed)


@pytest.mark.parametrize("foreign", KINDS)
def test_claim_in_another_peers_range_succeeds_unless_the_address_is_used(foreign: list[int]) -> None:
    """If the address is in use, the error names its owner."""
    with cluster(foreign, REAL, ipam=RANGE) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        used = {number: router.allocate("own") for number, router in testbed.routers.items()}
        await_one_ring(testbed)
        token = {owner: token for token, owner, _ in ring(testbed.routers[1])}
        for asks, of in ((1, 2), (2, 1), (3, 1), (1, 3)):
            parts = token[peer_name(of)].split(".")
            free = ".".join([*parts[:2], "77", str(asks)])
            testbed.routers[asks].claim("wants", f"{free}/12")
            answer = testbed.routers[asks].request("PUT", f"/ip/thief/{used[of]}", timeout=40)
            assert answer.status == 400
            expected = f"address {used[of]} is owned by other peer {peer_name(of)} (host{of})"
            assert answer.text.strip() == f"Unable to claim: {expected}"
        await_one_ring(testbed)
        assert_unique_addresses(testbed)


@pytest.mark.parametrize("how", ["reset", "killed-and-removed"])
@pytest.mark.parametrize("foreign", KINDS)
def test_removed_peer_rejoins_without_state_and_gets_new_ranges(foreign: list[int], how: str) -> None:
    with cluster(foreign, REAL, ipam=RANGE) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        first = workflows.attach_everywhere(testbed)[1]
        await_one_ring(testbed)
        if how == "reset":
            testbed.reset(1)
        else:
            router = testbed.routers.pop(1)
            router.stop(kill=True)
            router.reset_host()
            await_gone(testbed, 1)
            assert "IPs taken over" in testbed.routers[2].remove_peer("host1")
        await_each(testbed, "host 1 owns nothing", lambda router: set(owners(router)) == {2, 3})
        testbed.start(1, [2, 3])
        testbed.await_links(mesh_links(3))
        # Our router finds the running container and claims its address.
        held = {} if 1 in foreign else {first.namespace: [f"{first.address}/12"]}
        wait_until(
            "the range's new owner has granted its claim", lambda: testbed.routers[1].list_allocations() == held, 30
        )
        again = testbed.attach(1, container=11)
        assert_unique_addresses(testbed)
        await_one_ring(testbed)
        assert set(owners(testbed.routers[3])) == {1, 2, 3}
        testbed.await_routes()
        other = testbed.attach(2, container=12)
        assert ping(again.namespace, other.address, count=10)


@pytest.mark.parametrize("foreign", [[2, 3], [2]], ids=["both-others-real", "another-of-ours"])
def test_our_removed_peer_returns_with_a_stale_ring_and_reports_the_dispute(foreign: list[int]) -> None:
    """It stays in the mesh, and allocates nothing from the ranges that it lost."""
    with cluster(foreign, REAL, ipam=RANGE) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        attached = workflows.attach_everywhere(testbed)
        await_one_ring(testbed)
        router = testbed.routers.pop(1)
        router.stop(kill=True)
        await_gone(testbed, 1)
        testbed.routers[2].remove_peer("host1")
        await_each(testbed, "host 1 owns nothing", lambda router: set(owners(router)) == {2, 3})
        testbed.start(1, [2, 3])
        testbed.await_links(mesh_links(3))
        old = attached[1]
        status = testbed.routers[1].get("/status")
        assert f"{peer_name(2)} claims it" in status and f"{old.address} ({old.namespace})" in status
        given = testbed.routers[1].allocate("new").partition("/")[0]
        assert list_allocated_addresses(testbed).count(given) == 1
        assert testbed.routers[1].list_allocations()[old.namespace] == [f"{old.address}/12"]
        testbed.await_links(mesh_links(3))
        # The suggested remedy works: after reattaching, the container has an undisputed address.
        testbed.routers[1].weave("detach", old.namespace)
        anew = testbed.attach(1)
        await_one_ring(testbed)
        assert "Dispute" not in testbed.routers[1].get("/status")
        assert_unique_addresses(testbed)
        testbed.await_routes()
        assert ping(anew.namespace, attached[3].address, count=10)


@pytest.mark.parametrize("used", [False, True], ids=["nothing-given-meanwhile", "some-given-meanwhile"])
def test_removed_weave_net_peer_returns_and_regains_unused_ranges(used: bool) -> None:
    """Weave Net would otherwise end every connection over the lost ranges. Used addresses are disputed."""
    with cluster([1], REAL, ipam=RANGE) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        attached = workflows.attach_everywhere(testbed)
        await_one_ring(testbed)
        testbed.routers.pop(1).stop(kill=True)
        await_gone(testbed, 1)
        testbed.routers[2].remove_peer("host1")
        await_each(testbed, "host 1 owns nothing", lambda router: set(owners(router)) == {2, 3})
        # The removed peer's container has the lowest address, so that address is allocated again first.
        given = testbed.routers[2].allocate("meanwhile").partition("/")[0] if used else ""
        testbed.start(1, [2, 3])
        if given == attached[1].address:
            what = "host 2 reports the dispute"
            await_each(testbed, what, lambda router: "Dispute" in router.get("/status"), among=[2])
            testbed.routers[2].request_ok("DELETE", "/ip/meanwhile")
        testbed.await_links(mesh_links(3), timeout=180)
        await_one_ring(testbed)
        assert_unique_addresses(testbed)
        assert testbed.routers[1].list_allocations()[attached[1].namespace] == [f"{attached[1].address}/12"]
        assert not any("Dispute" in testbed.routers[number].get("/status") for number in (2, 3))


def test_mixed_mesh_recovers_after_peers_leave_and_die() -> None:
    """Three real and two of ours: one of each leaves, one of each dies, all come back, and traffic passes."""
    with cluster([1, 3, 4], REAL, ipam=RANGE) as testbed:
        testbed.start_all(5)
        testbed.await_links(mesh_links(5))
        attached = workflows.attach_everywhere(testbed)
        workflows.await_full_connectivity(testbed, attached)
        await_one_ring(testbed)
        for number in (1, 2):
            testbed.reset(number)
            await_each(
                testbed, f"host {number} owns nothing", lambda router: len(owners(router)) == len(testbed.routers)
            )
        for dies, executor in ((3, 5), (5, 4)):
            router = testbed.routers.pop(dies)
            router.stop(kill=True)
            router.reset_host()
            await_gone(testbed, dies)
            assert "IPs taken over" in testbed.routers[executor].remove_peer(f"host{dies}")
            if dies == 3:
                await_one_ring(testbed)
        assert owners(testbed.routers[4]) == {4: 1 << 20}
        for number in (1, 2, 3, 5):
            testbed.start(number, [other for other in range(1, 6) if other != number])
        testbed.await_links(mesh_links(5))
        back = {number: testbed.attach(number, container=10 + number) for number in testbed.routers}
        assert_unique_addresses(testbed)
        await_one_ring(testbed)
        assert set(owners(testbed.routers[4])) == {1, 2, 3, 4, 5}
        workflows.await_full_connectivity(testbed, back)


def _expose_host(router: Router) -> str:
    return router.weave("expose").strip()


@pytest.mark.parametrize("foreign", KINDS)
def test_names_resolve_on_both_kinds_of_router(foreign: list[int]) -> None:
    """Every host answers forward and reverse queries for a name, until the name or its host is removed."""
    with cluster(foreign, REAL, ipam=RANGE, dns=True) as testbed:
        testbed.start_all(3)
        testbed.await_links(mesh_links(3))
        attached = workflows.attach_everywhere(testbed)
        testbed.await_routes()
        servers = {number: _expose_host(router) for number, router in testbed.routers.items()}
        for number, one in attached.items():
            testbed.routers[number].add_name(f"c{number}.weave.local", one.namespace, one.address)
            testbed.routers[number].add_name("Service.Weave.Local", one.namespace, one.address)
        await_each(testbed, "all names are known", lambda router: len(router.get("/status/dns").splitlines()) == 6)
        every = [one.address for one in attached.values()]
        for number, one in attached.items():
            for other in attached:
                workflows.resolve(one, servers[number], f"c{other}.weave.local", [attached[other].address])
                reverse = [f"c{other}.weave.local."]
                workflows.resolve(one, servers[number], attached[other].address, reverse, kind="X")
            workflows.resolve(one, servers[number], "SERVICE.weave.local", every)
            workflows.resolve(one, servers[number], "nobody.weave.local", [])
        testbed.routers[1].request_ok(
            "DELETE", f"/name/{attached[1].namespace}/{attached[1].address}?fqdn=c1.weave.local"
        )
        await_names(testbed, {"c2", "c3", "Service.Weave.Local."})
        testbed.routers.pop(1).stop(kill=True)
        await_gone(testbed, 1)
        await_each(testbed, "its names are gone", lambda router: len(router.get("/status/dns").splitlines()) == 4)
        workflows.resolve(attached[2], servers[2], "service.weave.local", every[1:])


def test_static_names_survive_a_restart_of_our_router() -> None:
    """Weave Net's routers learn the names again, too."""
    with cluster([1], REAL, ipam=RANGE, dns=True) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        testbed.routers[2].add_name("outside.weave.local", "weave:extern", "192.0.2.7")
        testbed.routers[1].add_name("real.weave.local", "weave:extern", "192.0.2.8")
        await_names(testbed, {"outside", "real"})
        for kill in (False, True):
            testbed.routers[2].stop(kill=kill)
            await_names(testbed, {"real"}, among=[1])
            testbed.start(2, [1])
            testbed.await_links(mesh_links(2))
            await_names(testbed, {"outside", "real"})
        testbed.routers[2].request_ok("DELETE", "/name/weave:extern/192.0.2.7")
        await_names(testbed, {"real"})


def _all_linked(testbed: Cluster, numbers: tuple[int, ...]) -> None:
    testbed.await_links({number: set(numbers) - {number} for number in numbers}, timeout=GOSSIP)


def test_a_password_is_rotated_without_a_partition() -> None:
    """Our routers accept both passwords while the Weave Net routers switch, so no outage exceeds a restart.

    Hosts 1 and 3 run Weave Net. They lose their direct link while their passwords differ, and ours relay for them.
    """
    with cluster([1, 3], REAL, ipam=RANGE) as testbed:
        everybody = (1, 2, 3, 4)
        others = {number: [other for other in everybody if other != number] for number in everybody}
        for number in everybody:
            testbed.start(number, others[number], password="old")
        _all_linked(testbed, everybody)
        attached = workflows.attach_everywhere(testbed)
        workflows.await_full_connectivity(testbed, attached)
        file = testbed.directory / "passwords"
        for passwords in (("old", "new"), ("new", "old")):
            file.write_text("\n".join(passwords))
            for number in (2, 4):
                testbed.routers[number].stop()
                testbed.start(number, others[number], "--password-file", str(file))
                _all_linked(testbed, everybody)
        testbed.routers[1].stop()
        testbed.start(1, others[1], password="new")
        testbed.await_links({1: {2, 4}, 2: {1, 3, 4}, 3: {2, 4}, 4: {1, 2, 3}}, timeout=GOSSIP)
        workflows.await_full_connectivity(testbed, attached)
        testbed.routers[3].stop()
        testbed.start(3, others[3], password="new")
        _all_linked(testbed, everybody)
        for number in (2, 4):
            testbed.routers[number].stop()
            testbed.start(number, others[number], password="new")
            _all_linked(testbed, everybody)
        workflows.await_full_connectivity(testbed, attached)
        await_one_ring(testbed)


@pytest.mark.parametrize(("foreign", "granted"), [([1], 1 << 18), ([2], 256 + 512)], ids=["donor", "requester"])
def test_grants_follow_the_rule_of_the_donor(foreign: list[int], granted: int) -> None:
    with cluster(foreign, REAL, ipam=RANGE) as testbed:
        testbed.start(1, []).allocate("host")
        requester = testbed.start(2, [1], "--ipalloc-init", "observer")
        for number in range(300):
            requester.allocate(f"container{number}")
        await_one_ring(testbed)
        assert_unique_addresses(testbed)
        assert owners(requester)[2] == granted
