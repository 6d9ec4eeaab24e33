"""Which requests a container's death cancels, which ranges are returned, and the limits of IPv6 prefixes."""

from random import Random

import pytest

from mesh.base.names import PeerName
from tests.weave_py.ipam.world import UNIVERSE, World
from weave_py.ipam.inet6 import parse_prefix
from weave_py.ipam.interfaces import IpamError
from weave_py.ipam.operations import Allocate
from weave_py.ipam.ranges import Range
from weave_py.ipam.rebalance import Rebalancer
from weave_py.ipam.ring import Ring, TokenEntry
from weave_py.ipam.space import AddressSpace
from weave_py.ipam.timing import TIMING

OURSELF, OTHER = PeerName(1), PeerName(2)


def test_death_of_a_container_leaves_requests_of_others_pending() -> None:
    # Requests wait for a ring, since no message is delivered.
    world = World(Random(1), ["consensus=2"] * 2)
    allocator = world.core(world.peers[1])
    for ident in ("dying", "running"):
        allocator.allocate(Allocate(ident, UNIVERSE, True))
    allocator.container_died("dying", 1.0)
    assert [operation.ident for operation in allocator.allocates] == ["running"]


def test_empty_range_is_returned_to_the_owner_of_the_first_range() -> None:
    start = UNIVERSE.start
    owners = {0: OTHER, 20: OURSELF, 24: PeerName(3), 26: OURSELF}
    ring = Ring(UNIVERSE, tuple(TokenEntry(start + offset, peer, 0, 0) for offset, peer in owners.items()), (OURSELF,))
    space, rebalancer = AddressSpace(), Rebalancer(OURSELF)
    space.update(ring.ranges_of(OURSELF))
    assert rebalancer.select_donation(ring, space, lambda name: True, 0.0) is None
    donation = rebalancer.select_donation(ring, space, lambda name: True, TIMING.rebalance_empty_s)
    assert donation == (Range(start + 20, start + 24), OTHER)


@pytest.mark.parametrize(("valid", "invalid"), [(48, 47), (96, 97)])
def test_ipv6_prefix_is_accepted_up_to_each_end_of_its_lengths(valid: int, invalid: int) -> None:
    assert parse_prefix(f"fd00::/{valid}").prefixlen == valid
    with pytest.raises(IpamError, match="its length is 48 to 96"):
        parse_prefix(f"fd00::/{invalid}")
