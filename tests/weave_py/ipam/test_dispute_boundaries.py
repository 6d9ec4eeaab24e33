"""Who gets addresses of a disputed or donated range, and whose ranges `weave rmpeer` takes over."""

from unittest.mock import Mock

import pytest

from mesh.base.names import PeerName
from tests.weave_py.ipam.test_disputes import both_use_it, together
from tests.weave_py.ipam.world import UNIVERSE
from weave_py.ipam.merge import merge
from weave_py.ipam.nicknames import Nicknames
from weave_py.ipam.operations import AllocatorCommand
from weave_py.ipam.ranges import Range
from weave_py.ipam.ring import Ring, RingCopy, TokenEntry
from weave_py.ipam.status import build_report

ONE, TWO, THREE = map(PeerName, (1, 2, 3))


@pytest.mark.parametrize(("peer", "granted"), [(TWO, True), (THREE, False)])
def test_free_address_of_a_disputed_range_is_granted_only_to_the_rival(peer: PeerName, granted: bool) -> None:
    world, one, _ = both_use_it()
    assert world.core(one).ledger.donate(Range(UNIVERSE.start + 9, UNIVERSE.start + 10), peer) == granted


def test_report_lists_disputes_and_orphans() -> None:
    world, one, _ = both_use_it()
    for now in (1.0, 2.0):
        world.core(one).containers.reconcile({}, now)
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
