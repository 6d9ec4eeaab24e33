"""Conflicts about addresses affect allocation only: no connection ends."""

from random import Random
from unittest.mock import Mock

import pytest

from mesh.base.names import PeerName
from tests.effort import effort
from tests.weave_py.shared.ipam.world import IDENTS, SUBNETS, UNIVERSE, Peer, World
from weave_py.shared.ipam.merge import merge
from weave_py.shared.ipam.nicknames import Nicknames
from weave_py.shared.ipam.operations import AllocatorCommand
from weave_py.shared.ipam.ranges import Range
from weave_py.shared.ipam.ring import Ring, RingCopy, TokenEntry
from weave_py.shared.ipam.status import build_report


def together(inits: list[str], seed: int = 1) -> World:
    world = World(Random(seed), inits)
    world.settle()
    world.shares = True
    return world


def taken_over(world: World, victim: Peer, by: Peer) -> None:
    """An administrator believes that a peer is dead, which is only out of reach."""
    world.groups = {victim.number: 1}
    world.core(by).take_over(AllocatorCommand(), f"host{victim.number}")
    world.pump(by, commit=True)
    world.groups = {}


def settled(world: World, rounds: int = 6) -> None:
    """Deliver all messages, without requiring that the peers converge."""
    for _ in range(rounds):
        world.now += 5
        for peer in world.living():
            world.tick(peer)
            world.commit(peer)
        for peer in world.living():
            for other in world.living():
                if other is not peer:
                    world.gossip(peer, other)
        world.flush()
        for peer in world.living():
            world.check(peer)


def test_running_peer_gets_its_used_addresses_back_after_a_takeover() -> None:
    world = together(["seed=::1,::2"] * 2)
    one, two = world.peers[1], world.peers[2]
    world.allocate(one, "c1", UNIVERSE)
    world.commit(one)
    world.settle()
    taken_over(world, one, two)
    assert world.core(two).ledger.ring.ranges_of(one.name) == []
    world.settle()
    assert not any(world.core(peer).ledger.disputes() for peer in world.living())
    assert world.held_by(one, "c1")
    assert world.core(two).ledger.ring.owner(UNIVERSE.start + 1) == one.name


def both_use_it(number: int = 1) -> tuple[World, Peer, Peer]:
    """The first half is one peer's by its own word, the other's by an administrator's; both have given out of it.

    The first one address 1, the other address `number`.
    """
    world = together(["seed=::1,::2"] * 2)
    one, two = world.peers[1], world.peers[2]
    world.allocate(one, "c1", UNIVERSE)
    world.commit(one)
    world.settle()
    taken_over(world, one, two)
    world.groups = {1: 1}
    world.claim(two, "x", number, lenient=False)
    world.commit(two)
    world.groups = {}
    settled(world)
    return world, one, two


def test_both_sides_of_a_takeover_keep_their_used_addresses() -> None:
    world, one, two = both_use_it(9)
    world.shares = False
    world.settle()
    assert not any(world.core(peer).ledger.disputes() for peer in (one, two))
    assert world.held_by(one, "c1")
    assert world.held_by(two, "x")
    ring = world.core(one).ledger.ring
    assert [ring.owner(UNIVERSE.start + number) for number in (1, 9)] == [one.name, two.name]


def test_address_used_by_both_sides_stays_disputed_and_its_range_withheld() -> None:
    world, one, two = both_use_it()
    for peer, other, used in ((one, two, "10.0.0.1 (c1)"), (two, one, "10.0.0.1 (x)")):
        ledger = world.core(peer).ledger
        (dispute,) = ledger.disputes()
        assert ledger.explain(dispute) == (
            f"10.0.0.0-10.0.0.31 belongs to this host, but 00:00:00:00:00:0{other.number} claims it: no address of it"
            f" is allocated. In use here: {used}; restart these containers, so that they get other addresses"
        )
        assert ledger.space.withheld.size == 31
    world.claim(two, "y", 10, lenient=False)
    assert not world.held_by(two, "y")
    assert "is disputed" in world.refusals[-1]


@pytest.mark.parametrize(("number", "ident"), [(1, "c1"), (2, "x")])
def test_freeing_the_address_on_either_side_settles_the_dispute(number: int, ident: str) -> None:
    world, _, _ = both_use_it()
    peer = world.peers[number]
    world.give_back(peer, ident, whole=True)
    world.allocate(peer, ident, UNIVERSE)
    world.commit(peer)
    world.settle()
    assert not any(world.core(each).ledger.disputes() for each in world.living())
    assert world.held_by(peer, ident)
    world.shares = False
    world.check_all()


def test_peer_without_used_addresses_accepts_a_takeover() -> None:
    world = together(["seed=::1,::2"] * 2)
    one, two = world.peers[1], world.peers[2]
    taken_over(world, one, two)
    world.settle()
    assert not world.core(one).ledger.disputes()
    assert world.core(one).ledger.ring.ranges_of(one.name) == []
    world.allocate(one, "c1", UNIVERSE)
    world.settle()
    assert world.held_by(one, "c1")


def test_dispute_is_detected_again_after_a_restart() -> None:
    world, one, two = both_use_it()
    for peer, ident in ((one, "c1"), (two, "x")):
        world.die(peer)
        world.start(peer)
        assert world.held_by(peer, ident)
    settled(world)
    assert [len(world.core(peer).ledger.disputes()) for peer in (one, two)] == [1, 1]


def test_second_takeover_ends_a_dispute_with_a_dead_peer() -> None:
    world, one, two = both_use_it()
    world.wipe(one)
    world.core(two).take_over(AllocatorCommand(), "00:00:00:00:00:01")
    world.pump(two, commit=True)
    assert not world.core(two).ledger.disputes()
    assert world.core(two).ledger.space.withheld.size == 0


def test_concurrent_takeovers_converge_on_one_owner() -> None:
    world = together(["seed=::1,::2,::3"] * 3)
    one, two, three = world.peers.values()
    world.groups = {1: 1, 2: 2, 3: 3}
    for peer in (two, three):
        world.core(peer).take_over(AllocatorCommand(), "host1", force=True)
        world.pump(peer, commit=True)
    world.wipe(one)
    world.groups = {}
    world.settle()
    assert not any(world.core(peer).ledger.disputes() for peer in world.living())


@pytest.mark.parametrize("seed", range(effort(12, 3)))
def test_random_takeovers_of_running_peers_keep_the_invariants(seed: int) -> None:
    """Random events before and after: no peer loses what it uses, and when all are gone the rings are one again."""
    rng = Random(seed)
    world = World(rng, ["seed=::1,::2,::3"] * 3)
    world.shares = True
    for _ in range(150):
        world.step()
    world.settle()
    victim, by = rng.sample(list(world.peers.values()), 2)
    taken_over(world, victim, by)
    for _ in range(300):
        world.step()
    settled(world)
    for peer in world.living():
        for ident in list(world.core(peer).ledger.leases.owned):
            world.give_back(peer, ident, whole=True)
        world.commit(peer)
    world.settle()
    assert not any(world.core(peer).ledger.disputes() for peer in world.living())
    for peer in world.living():
        world.allocate(peer, IDENTS[0], SUBNETS[0])
    world.settle()


ONE, TWO, THREE = map(PeerName, (1, 2, 3))


@pytest.mark.parametrize(("peer", "granted"), [(TWO, True), (THREE, False)])
def test_free_address_of_a_disputed_range_is_granted_only_to_the_rival(peer: PeerName, granted: bool) -> None:
    world, one, _ = both_use_it()
    assert world.core(one).ledger.donate(Range(UNIVERSE.start + 9, UNIVERSE.start + 10), peer) == granted


def test_report_lists_disputes_and_orphans() -> None:
    world, one, _ = both_use_it()
    world.core(one).orphans = ["c1", "released"]
    report = build_report(world.core(one), UNIVERSE)
    assert ["In use here: 10.0.0.1 (c1)" in text for text in report["Disputes"]] == [True]
    assert report["Orphans"] == ["c1"]


@pytest.mark.parametrize(("holder", "owner"), [(TWO, ONE), (THREE, TWO)])
def test_donated_range_returns_at_an_equal_version_only_from_its_new_owner(holder: PeerName, owner: PeerName) -> None:
    ours = Ring(UNIVERSE, (TokenEntry(UNIVERSE.start, TWO, 5, 0),), (ONE,))
    theirs = RingCopy(UNIVERSE.range, holder, (TokenEntry(UNIVERSE.start, ONE, 5, 0),), (ONE,))
    assert merge(ours, theirs, ONE, lambda part: ()).ring.owner(UNIVERSE.start) == owner


@pytest.mark.parametrize("peer", ["00:00:00:00:00:01", "nobody"])
def test_takeover_of_ourselves_or_of_an_unknown_peer_changes_nothing(peer: str) -> None:
    world = together(["seed=::1,::2"] * 2)
    allocator = world.core(world.peers[1])
    ring = allocator.ledger.ring
    assert (allocator.take_over(AllocatorCommand(), peer), allocator.ledger.ring) == (0, ring)


def make_nicknames(others: dict[PeerName, str]) -> Nicknames:
    """The nicknames at a peer that reaches no other."""
    mesh = Mock(knows=lambda name: False, names=tuple, nickname=lambda name: "")
    nicknames = Nicknames(ONE, "one", mesh)
    nicknames.learn(others)
    return nicknames


def test_unreachable_peer_keeps_its_nickname_only_while_it_owns_ranges() -> None:
    nicknames = make_nicknames({TWO: "two", THREE: "three"})
    nicknames.prune({TWO})
    assert nicknames.all() == {ONE: "one", TWO: "two"}


@pytest.mark.parametrize(("others", "owners"), [({TWO: "db", THREE: "db"}, {TWO}), ({TWO: "db"}, set())])
def test_nickname_means_an_owner_and_otherwise_any_peer(others: dict[PeerName, str], owners: set[PeerName]) -> None:
    assert make_nicknames(others).find("db", owners) == TWO


def test_departed_peer_is_found_by_its_nickname_but_no_longer_listed() -> None:
    nicknames = make_nicknames({TWO: "two"})
    nicknames.forget(TWO)
    assert (nicknames.find("two", set()), nicknames.all()) == (TWO, {ONE: "one"})
