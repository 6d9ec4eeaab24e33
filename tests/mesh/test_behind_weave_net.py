"""Simulated routers whose only path leads through a Weave Net router, which sends no digests."""

from unittest import mock

import pytest

from mesh.base.extensions import EXTENSION_FEATURES
from tests.mesh.sim import Network, Node

_WEAVE_NET = 2


class _MixedNode(Node):
    def _add_stream(self, wire, local, remote, attempt):
        is_plain = _WEAVE_NET in (self.number, wire.other.owner.number)
        with mock.patch("mesh.handshakes.EXTENSION_FEATURES", {} if is_plain else EXTENSION_FEATURES):
            super()._add_stream(wire, local, remote, attempt)


@pytest.mark.parametrize("seed", range(4))
def test_restarted_peer_is_known_before_the_periodic_gossip(seed):
    network = Network(seed)
    first, middle, third, fourth = (network.add_as(_MixedNode, number, discovery=False) for number in (1, 2, 3, 4))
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
    network.add_as(_MixedNode, 1, discovery=False).connect([middle])
    network.clock.run(2)

    assert network.agree()
