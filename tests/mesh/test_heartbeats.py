"""Slow heartbeats in simulated meshes, in which three links count as many."""

import pytest

from mesh.base.config import LIMITS
from mesh.failover.status import LinkState
from tests.mesh.failover.probed import ProbedMesh
from tests.mesh.failover.test_failover import Notes
from tests.mesh.peering.test_degree import make_star
from tests.mesh.sim import Network

HUB = 1


class SmallLimitMesh(ProbedMesh):
    def add(self, number, **changes):
        self.limits = LIMITS._replace(many_links=3)
        return super().add(number, **changes)

    def list_slow_peers(self, number):
        return {name for name, link in self.nodes[number].router.connections.items() if link.has_slow_heartbeats}


def start_mesh(size):
    mesh = SmallLimitMesh(size=size)
    mesh.clock.run(65)
    return mesh


@pytest.mark.parametrize(("size", "slow"), [(3, set()), (4, {1, 3, 4})])
def test_only_routers_with_many_links_slow_down(size, slow):
    assert start_mesh(size).list_slow_peers(2) == slow


@pytest.mark.release
def test_link_stays_fast_unless_both_ends_offer():
    mesh = start_mesh(4)
    mesh.add(5, conn_limit=1).connect([mesh.nodes[HUB]])
    mesh.clock.run(65)
    assert 5 in mesh.nodes[HUB].router.connections and mesh.list_slow_peers(HUB) == {2, 3, 4}


def test_only_the_link_to_a_direct_peer_keeps_its_keepalives():
    mesh = start_mesh(4)
    newcomer = mesh.add(5)
    newcomer.connect([mesh.nodes[HUB]])
    mesh.clock.run(95)
    assert [name for name, link in newcomer.router.connections.items() if link.wire.has_keepalive] == [HUB]


def test_link_that_a_direct_peer_has_dialled_keeps_its_keepalives():
    mesh = start_mesh(4)
    acceptor = mesh.nodes[HUB]
    acceptor.connect([mesh.nodes[2]])
    mesh.clock.run(31)
    assert not acceptor.router.connections[2].outbound
    assert [name for name, link in acceptor.router.connections.items() if link.wire.has_keepalive] == [2]


@pytest.mark.release
def test_slow_link_is_left_in_two_seconds_once_it_carries_frames_and_then_is_no_longer_slow():
    mesh = start_mesh(4)
    mesh.udp_drops.add((2, 3))
    mesh.stream(2, 3)
    mesh.clock.run(2)
    assert mesh.read_status(2, 3).state is LinkState.WITHDRAWN
    mesh.clock.run(31)
    assert mesh.list_slow_peers(2) == mesh.list_slow_peers(3) == {1, 4}


@pytest.mark.release
@pytest.mark.parametrize("missed", ["probes", "heartbeat"])
def test_link_that_recovers_within_a_round_stays_fast_for_the_hold_time(missed):
    mesh = start_mesh(4)
    if missed == "probes":
        mesh.udp_drops.add((2, 3))
        mesh.stream(2, 3)
        mesh.clock.run(1)
        mesh.udp_drops.clear()
    else:
        mesh.nodes[2].router.failover._links[3].on_heartbeat_missed()
    mesh.clock.run(125)
    assert mesh.read_status(2, 3).state is LinkState.UP
    assert mesh.list_slow_peers(2) == mesh.list_slow_peers(3) == {1, 4}
    mesh.clock.run(540)
    assert mesh.list_slow_peers(2) == {1, 3, 4}
    mesh.nodes[2].router.failover._links[3].on_heartbeat_missed()
    mesh.clock.run(700)
    assert mesh.list_slow_peers(2) == {1, 4}, "the second hold is longer"


@pytest.mark.release
def test_periodic_gossip_goes_to_few_slow_neighbours_and_still_reaches_all():
    mesh = start_mesh(10)
    first, *others = (Notes(mesh, number) for number in mesh.nodes)
    first.received.append(b"note")
    mesh.clock.run(30, lambda: any(notes.received for notes in others))
    mesh.clock.run(0.2)
    assert sum(bool(notes.received) for notes in others) == LIMITS.slow_fanout
    assert mesh.clock.run(180, lambda: all(notes.received for notes in others))


@pytest.mark.parametrize(("older", "receivers"), [((), LIMITS.slow_fanout), (range(2, 7), 5)])
def test_periodic_gossip_of_a_sparse_mesh_goes_to_few_neighbours_and_to_all_older_ones(older, receivers):
    network = Network(limits=LIMITS._replace(sparse_above=1))
    hub, leaves = make_star(network, 5)
    hub.router.density.older_peers |= {name: hub.router.topology.get(name).uid for name in older}
    first, *others = (Notes(network, node.router.ourself) for node in (hub, *leaves))
    first.received.append(b"note")
    hub.router._gossip_periodically()
    network.clock.run(0.2)
    assert sum(bool(notes.received) for notes in others) == receivers
