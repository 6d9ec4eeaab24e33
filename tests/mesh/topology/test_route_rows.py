"""Routes that are updated entry by entry equal those made from nothing, also if listed peers go and return."""

from random import Random

import pytest

from bench.topology import Peers, encoded, fresh
from mesh.topology.routes import Routes


@pytest.mark.parametrize("seed", range(20))
def test_incremental_routes_equal_fresh_ones_for_entries_in_any_order(seed):
    rng = Random(seed)
    peers = Peers(30, 4, rng)
    topology = fresh(peers)
    routes = Routes(topology)
    for peer in rng.sample(list(peers.said.values()), len(peers.said)):
        topology.merge(encoded([peer]))
        if rng.random() < 0.5:
            routes.recalculate()
        # A newcomer is spared, but not the peers that only it lists.
        topology.remove_unreachable(set(filter(topology.has_entry, peers.said)))
        routes.recalculate()
    whole = fresh(peers)
    whole.merge(encoded(list(peers.said.values())))
    expected = Routes(whole)
    expected.recalculate()
    assert (routes.unicast, routes.unicast_all) == (expected.unicast, expected.unicast_all)
