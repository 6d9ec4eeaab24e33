"""Ranges of absent owners are taken over once, by the majority, and only if enabled."""

import logging
from random import Random

import pytest

from mesh.base.names import PeerName
from tests.effort import effort
from tests.weave_py.shared.ipam.world import IDENTS, UNIVERSE, World, advance_time
from weave_py.shared.ipam.operations import AllocatorCommand
from weave_py.shared.ipam.reclaim import TakeoverPolicy

FIVE = ["seed=::1,::2,::3,::4,::5"] * 5
AFTER = 60.0


def begun(reclaim: float | None = AFTER, inits: list[str] = FIVE, seed: int = 1) -> World:
    world = World(Random(seed), inits, reclaim=reclaim)
    world.settle()
    return world


def owned(world: World, seen_by: int, owner: int) -> int:
    ring = world.core(world.peers[seen_by]).ledger.ring
    return sum(each.size for each in ring.ranges_of(PeerName(owner)))


def takers(world: World) -> list[int]:
    """Who owns more than in the beginning."""
    first = begun(None)
    return [n for n in world.peers if owned(world, 2, n) > owned(first, 2, n)]


def heal(world: World) -> None:
    """Everybody gives back what it has: then nothing is disputed, and all is well."""
    world.groups = {}
    for peer in world.peers.values():
        if peer.allocator is None:
            world.start(peer)
    for _ in range(3):
        gossip(world)
        advance_time(world, 10)
    for peer in world.living():
        for ident in list(world.core(peer).ledger.leases.owned):
            world.give_back(peer, ident, whole=True)
        world.commit(peer)
    world.settle()
    assert not any(world.core(peer).ledger.disputes() for peer in world.living())


def gossip(world: World) -> None:
    for peer in world.living():
        for other in world.living():
            if other is not peer:
                world.gossip(peer, other)
    world.flush()


def test_lowest_peer_takes_over_once_and_logs_it(
    caplog: pytest.LogCaptureFixture, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("tests.weave_py.shared.ipam.world.LOG", logging.getLogger("reclaim"))
    world = begun()
    lost = owned(world, 2, 3)
    world.wipe(world.peers[3])
    advance_time(world, AFTER)
    assert owned(world, 2, 3) == lost
    advance_time(world, 15)
    assert owned(world, 2, 3) == 0
    assert takers(world) == [1]
    advance_time(world, 4 * AFTER)
    messages = [each.getMessage() for each in caplog.records if each.levelno >= logging.WARNING]
    assert messages == [f"Took over {lost} addresses of 00:00:00:00:00:03(host3), out of reach for 65 seconds"]
    world.start(world.peers[3])
    world.settle()


def test_next_peer_takes_over_when_the_lowest_is_gone() -> None:
    world = begun()
    world.die(world.peers[1])
    advance_time(world, 2 * AFTER)
    assert takers(world) == [2]


def test_automatic_takeover_is_off_by_default() -> None:
    world = begun(None)
    world.die(world.peers[3])
    advance_time(world, 100 * AFTER)
    assert takers(world) == []


def test_minority_of_a_partition_takes_nothing_over() -> None:
    world = begun()
    world.groups = {1: 1, 2: 1}
    advance_time(world, 2 * AFTER)
    assert [owned(world, 1, number) for number in (3, 4, 5)] == [owned(begun(None), 1, n) for n in (3, 4, 5)]
    assert [owned(world, 3, number) for number in (1, 2)] == [0, 0]
    world.settle()
    assert takers(world) == [3]


def test_half_of_the_owners_take_nothing_over() -> None:
    world = begun(inits=["seed=::1,::2"] * 2)
    world.die(world.peers[2])
    advance_time(world, 10 * AFTER)
    assert owned(world, 1, 2) > 0


def test_time_in_the_minority_does_not_count_as_absence_of_others() -> None:
    world = begun()
    world.groups = {1: 1, 2: 2, 3: 3, 4: 4, 5: 5}
    advance_time(world, 4 * AFTER)
    world.groups = {5: 1}
    advance_time(world, AFTER)
    assert owned(world, 1, 5) > 0
    world.groups = {}
    world.settle()
    assert takers(world) == []


def test_suspended_router_does_not_take_over_peers() -> None:
    owners = {PeerName(n) for n in (1, 2, 3)}
    reclaim = TakeoverPolicy(PeerName(1), 60.0)
    assert reclaim.select_owners(owners, [], 0.0) == []
    assert reclaim.select_owners(owners, [(PeerName(3), 3600.0)], 3600.0) == []
    for seconds in range(5, 65, 5):
        assert reclaim.select_owners(owners, [(PeerName(3), 3600.0 + seconds)], 3600.0 + seconds) == []
    assert reclaim.select_owners(owners, [(PeerName(3), 3665.0)], 3665.0) == [(PeerName(3), 3665.0)]


def test_peer_that_left_the_ring_takes_nothing_over() -> None:
    world = begun()
    world.core(world.peers[1]).shut_down(AllocatorCommand())
    world.pump(world.peers[1], commit=True)
    world.die(world.peers[3])
    advance_time(world, 2 * AFTER)
    assert [owned(world, 2, number) for number in (1, 3)] == [0, 0]


def test_returning_peer_keeps_its_used_addresses() -> None:
    world = begun()
    world.shares = True
    three = world.peers[3]
    world.allocate(three, "c", UNIVERSE)
    world.commit(three)
    world.die(three)
    advance_time(world, 2 * AFTER)
    assert owned(world, 1, 3) == 0
    world.start(three)
    assert world.held_by(three, "c")
    world.settle()
    assert world.held_by(three, "c")
    assert not any(world.core(peer).ledger.disputes() for peer in world.living())
    world.shares = False
    world.check_all()


def crashes(world: World, rng: Random) -> None:
    """Somebody is away for long, dead or alone."""
    peer = rng.choice(list(world.peers.values()))
    if rng.random() < 0.5:
        world.die(peer)
    else:
        world.groups = {peer.number: 1}
    advance_time(world, 2 * AFTER)
    world.groups = {}
    if peer.allocator is None:
        world.start(peer)


@pytest.mark.release
@pytest.mark.parametrize("seed", range(effort(8, 2)))
def test_random_simulation_with_takeovers_keeps_the_invariants(seed: int) -> None:
    """Random events, and owners that are away for long: no peer loses what it uses, and it ends well."""
    world = begun(seed=seed)
    world.shares = True
    for _ in range(3):
        for _ in range(150):
            world.step()
        world.groups = {}
        crashes(world, world.rng)
    heal(world)
    for peer in world.living():
        world.allocate(peer, IDENTS[0], UNIVERSE)
    world.settle()
