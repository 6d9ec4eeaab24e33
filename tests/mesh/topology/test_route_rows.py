"""Routes that are updated entry by entry equal those made from nothing, also if listed peers go and return."""

from random import Random

import pytest

from bench.topology import RandomMesh, create_topology, encode_entries
from mesh.topology.routes import Routes


@pytest.mark.parametrize("seed", range(20))
def test_incremental_routes_equal_fresh_ones_for_entries_in_any_order(seed):
    rng = Random(seed)
    peers = RandomMesh(30, 4, rng)
    topology = create_topology(peers)
    routes = Routes(topology)
    for peer in rng.sample(list(peers.entries.values()), len(peers.entries)):
        topology.merge(encode_entries([peer]))
        if rng.random() < 0.5:
            routes.recalculate()
        # A newcomer is spared, but not the peers that only it lists.
        topology.remove_unreachable(set(filter(topology.has_entry, peers.entries)))
        routes.recalculate()
    whole = create_topology(peers)
    whole.merge(encode_entries(list(peers.entries.values())))
    expected = Routes(whole)
    expected.recalculate()
    assert (routes.unicast, routes.unicast_all) == (expected.unicast, expected.unicast_all)
