"""Empty parts return to the neighbour in the ring, without endless exchanges."""

from random import Random

from mesh.base.names import PeerName
from tests.weave_py.shared.ipam.world import UNIVERSE, World, advance_time
from weave_py.shared.ipam.ranges import Range
from weave_py.shared.ipam.rebalance import Rebalancer
from weave_py.shared.ipam.ring import Ring, TokenEntry
from weave_py.shared.ipam.space import AddressSpace

ME, LOWER, HIGHER = PeerName(5), PeerName(1), PeerName(9)
START = UNIVERSE.start


def ring(*parts: tuple[int, PeerName]) -> Ring:
    """Of pieces that begin so many addresses after the universe does."""
    return Ring(UNIVERSE, tuple(TokenEntry(START + at, peer, 0, 0) for at, peer in parts), (ME,))


def given(
    each: Ring, *, used: tuple[int, ...] = (), known: bool = True, after: float = 600.0
) -> tuple[Range, PeerName] | None:
    """What is given back when all was as it is for so long."""
    space, rebalancer = AddressSpace(), Rebalancer(ME)
    space.update(each.ranges_of(ME))
    for number in used:
        assert space.claim(START + number)
    assert rebalancer.select_donation(each, space, lambda _: known, 1000.0) is None
    return rebalancer.select_donation(each, space, lambda _: known, 1000.0 + after)


def test_small_empty_range_goes_to_the_larger_neighbour() -> None:
    crumbled = ring((0, ME), (40, LOWER), (46, ME), (50, HIGHER))
    assert given(crumbled) == (Range(START + 46, START + 50), HIGHER)
    assert given(crumbled, after=599) is None
    assert given(crumbled, known=False) is None
    assert given(crumbled, used=(47,)) is None


def test_adjacent_entries_of_one_owner_count_as_one_range() -> None:
    crumbled = ring((0, ME), (40, LOWER), (46, ME), (48, ME), (50, HIGHER), (52, HIGHER))
    assert given(crumbled) == (Range(START + 46, START + 50), HIGHER)


def test_large_or_only_range_is_kept() -> None:
    assert given(ring((0, ME), (20, LOWER), (44, ME))) is None
    assert given(ring((0, ME), (4, LOWER))) is None
    assert given(ring((0, ME), (20, LOWER), (40, ME), (44, LOWER)), used=tuple(range(10))) is None


def test_only_one_of_two_equal_neighbours_donates() -> None:
    assert given(ring((0, ME), (40, HIGHER), (44, ME), (48, HIGHER), (52, HIGHER)), used=()) is not None
    alike = ring((0, ME), (56, LOWER), (60, ME))
    assert given(alike) == (Range(START + 60, START + 64), LOWER)
    assert given(ring((0, ME), (56, HIGHER), (60, ME))) is None


def test_at_most_one_range_is_returned_per_minute() -> None:
    each = ring((0, ME), (40, LOWER), (44, ME), (46, LOWER), (50, ME), (52, LOWER))
    space, rebalancer = AddressSpace(), Rebalancer(ME)
    space.update(each.ranges_of(ME))
    due = [now for now in range(0, 800, 5) if rebalancer.select_donation(each, space, lambda _: True, float(now))]
    assert due == [600, 660, 720, 780]


def pieces(world: World) -> int:
    ring_of_one = world.core(world.peers[1]).ledger.ring
    owners = [entry.peer for entry in ring_of_one.entries]
    return sum(before != owner for before, owner in zip([None, *owners], owners, strict=False))


def test_fragmented_ring_is_consolidated_when_the_containers_are_gone() -> None:
    world = World(Random(3), ["seed=::1,::2,::3"] * 3)
    world.settle()
    for number in range(24, 64, 5):
        world.claim(world.peers[1], f"c{number}", number, lenient=False)
        advance_time(world, 5)
    crumbled = pieces(world)
    for peer in world.living():
        for ident in list(world.core(peer).ledger.leases.owned):
            world.give_back(peer, ident, whole=True)
    advance_time(world, 1800)
    healed = pieces(world)
    assert crumbled > 10 and healed == 3
    advance_time(world, 1800)
    assert pieces(world) == healed
    world.settle()
