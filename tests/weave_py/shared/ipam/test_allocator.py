"""When requests are cancelled or passed on, which ranges are returned, and the limits of IPv6 prefixes."""

from ipaddress import ip_address, ip_interface
from random import Random

import pytest

from mesh.base.names import PeerName
from tests.weave_py.shared.ipam.world import UNIVERSE, World
from weave_py.shared.ipam.gossip import receive_state
from weave_py.shared.ipam.inet6 import Families, FamilyConfig, parse_prefix
from weave_py.shared.ipam.interfaces import IpamError
from weave_py.shared.ipam.operations import Allocate, Broadcast, Unicast
from weave_py.shared.ipam.ranges import Range, RangeSet
from weave_py.shared.ipam.rebalance import REBALANCE_EMPTY_S, Rebalancer
from weave_py.shared.ipam.ring import Ring, TokenEntry
from weave_py.shared.ipam.space import AddressSpace
from weave_py.shared.ipam.status import build_report, count_free_addresses

OURSELF, OTHER = PeerName(1), PeerName(2)


def test_death_of_a_container_leaves_requests_of_others_pending() -> None:
    # Requests wait for a ring, since no message is delivered.
    world = World(Random(1), ["consensus=2"] * 2)
    allocator = world.core(world.peers[1])
    for ident in ("dying", "running"):
        allocator.allocate(Allocate(ident, UNIVERSE, True))
    allocator.cancel_requests("dying")
    assert [operation.ident for operation in allocator.allocates] == ["running"]


def test_denied_request_for_space_goes_to_another_peer_at_once() -> None:
    world = World(Random(1), ["seed=::2,::3"] * 3)
    world.settle()
    allocator = world.core(world.peers[1])
    allocator.allocate(Allocate("c1", UNIVERSE, True))
    allocator.on_request_denied(UNIVERSE.range, allocator.effects[0].peer)
    assert sorted(effect.peer for effect in allocator.effects if isinstance(effect, Unicast)) == [2, 3]


def test_free_addresses_are_counted_apart_for_reachable_and_unreachable_peers() -> None:
    world = World(Random(1), ["seed=::1,::2"] * 2)
    world.settle()
    allocator = world.core(world.peers[1])
    assert count_free_addresses(allocator, UNIVERSE) == (62, 0)
    assert count_free_addresses(allocator, UNIVERSE, enough=1) == (31, 0)
    world.die(world.peers[2])
    assert count_free_addresses(allocator, UNIVERSE) == (31, 31)


def test_addresses_are_plentiful_while_reachable_hosts_have_a_quarter_of_a_small_subnet() -> None:
    world = World(Random(1), ["seed=::1,::2,::3,::4,::5"] * 5)
    world.settle()
    allocator = world.core(world.peers[1])
    for number in (2, 3, 4):
        world.die(world.peers[number])
    assert build_report(allocator, UNIVERSE)["Plentiful"]
    world.die(world.peers[5])
    assert not build_report(allocator, UNIVERSE)["Plentiful"]


def test_pending_request_asks_for_the_ring_again_after_it_could_not_be_stored() -> None:
    world = World(Random(1), ["observer", "seed=::2"])
    world.commit(world.peers[2])
    allocator = world.core(world.peers[1])
    allocator.allocate(Allocate("c1", UNIVERSE, True))
    receive_state(allocator, OTHER, world.core(world.peers[2]).encode_state(0))
    allocator.roll_back(allocator.take_changes()[1], "no space left on device")
    allocator.tick(1.0)
    assert allocator.effects == [Broadcast()]


def test_periodic_gossip_of_an_idle_observer_starts_no_consensus() -> None:
    world = World(Random(1), ["consensus=1", "observer"])
    world.gossip(world.peers[2], world.peers[1])
    world.flush()
    assert not world.core(world.peers[1]).ledger.ring


def test_range_sets_are_equal_only_with_the_same_starts_and_ends() -> None:
    others = [RangeSet([Range(*ends)]) for ends in ((1, 5), (2, 5), (1, 6))]
    assert [other == RangeSet([Range(1, 5)]) for other in others] == [True, False, False]


def test_empty_range_is_returned_to_the_owner_of_the_first_range() -> None:
    start = UNIVERSE.start
    owners = {0: OTHER, 20: OURSELF, 24: PeerName(3), 26: OURSELF}
    ring = Ring(UNIVERSE, tuple(TokenEntry(start + offset, peer, 0, 0) for offset, peer in owners.items()), (OURSELF,))
    space, rebalancer = AddressSpace(), Rebalancer(OURSELF)
    space.update(ring.ranges_of(OURSELF))
    assert rebalancer.select_donation(ring, space, lambda name: True, 0.0) is None
    donation = rebalancer.select_donation(ring, space, lambda name: True, REBALANCE_EMPTY_S)
    assert donation == (Range(start + 20, start + 24), OTHER)


@pytest.mark.parametrize(("valid", "invalid"), [(48, 47), (96, 97)])
def test_ipv6_prefix_is_accepted_up_to_each_end_of_its_lengths(valid: int, invalid: int) -> None:
    assert parse_prefix(f"fd00::/{valid}").prefixlen == valid
    with pytest.raises(IpamError, match="its length is 48 to 96"):
        parse_prefix(f"fd00::/{invalid}")


@pytest.mark.parametrize(("length", "bits"), [(96, 12), (97, 1)])
def test_ipv6_address_with_the_length_of_the_prefix_gets_the_default_subnet(length: int, bits: int) -> None:
    families = Families(parse_prefix("fd00::/96"), (4, 6))
    assert str(families.ring_interface(ip_interface(f"fd00::a20:1/{length}"), 12)) == f"10.32.0.1/{bits}"


def test_ipv4_as_the_only_family_turns_a_configured_prefix_off() -> None:
    families = FamilyConfig.parse("fd00::/96", "4").resolve_families(UNIVERSE, None)
    assert families.derive_ipv6(ip_interface("10.32.0.1/12")) is None
    assert families.ring_address(ip_address("fd00::a20:1")) == ip_address("fd00::a20:1")


def test_idle_peer_starts_no_consensus_after_a_received_ring_could_not_be_stored() -> None:
    world = World(Random(1), ["consensus=2", "seed=::2"])
    world.commit(world.peers[2])
    allocator = world.core(world.peers[1])
    receive_state(allocator, OTHER, world.core(world.peers[2]).encode_state(0))
    allocator.roll_back(allocator.take_changes()[1], "no space left on device")
    allocator.tick(1.0)
    assert not allocator.bootstrap.waiting
    assert allocator.effects == []
