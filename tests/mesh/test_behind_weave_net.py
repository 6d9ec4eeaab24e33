"""Simulated routers whose only path leads through a Weave Net router, which sends no digests."""

import pytest

from tests.mesh.sim import Network


@pytest.mark.parametrize("seed", range(4))
def test_restarted_peer_is_known_before_the_periodic_gossip(seed):
    network = Network(seed)
    first, middle, third, fourth = (network.add(number, discovery=False) for number in (1, 2, 3, 4))
    middle.is_older = True
    # Weave Net relays what is new to it, and never replies.
    gossip = middle.router._topology_gossip
    gossip.on_gossip = lambda connection, data: gossip._relay_announced(
        connection, gossip._merge_update(connection, data)
    )
    for node, other in ((first, middle), (third, middle), (fourth, third)):
        node.connect([other])
    network.clock.run(20)
    for _ in range(20):
        first.router.topology.set_nickname("raises the version")
    first.router._topology_gossip.announce()
    network.clock.run(20 + seed)

    first.die()
    network.add(1, discovery=False).connect([middle])
    network.clock.run(2)

    assert network.agree()
