"""Partitions of a mesh whose only direct peer is gone."""

import pytest

from mesh.base.config import Limits
from mesh.base.timing import TIMING
from tests.mesh.sim import Network

LONGEST_PAUSE_S = 560


def form_mesh_without_seed(count=4, **changes):
    network = Network(1)
    seed, *others = (network.add(number, **changes) for number in range(1, count + 2))
    for node in others:
        node.connect([seed])
    network.clock.run(60)
    seed.die()
    for node in others:
        node.router.connection_maker.remove_direct_peers([seed.address])
    assert network.clock.run(60, network.agree)
    return network


def isolate_dialled_peer(network):
    """Return a node, and one that it has dialled, once they have forgotten each other."""
    dialler, address = next(
        (node, link.address)
        for node in network.nodes.values()
        for link in node.router.connections.values()
        if link.outbound
    )
    network.partition([dialler.number])
    network.clock.run(120)
    assert len(dialler.router.topology) == 1
    return dialler, network.by_address[address]


@pytest.mark.parametrize("degree", [None, 3])
@pytest.mark.parametrize("side", [[2], [5], [2, 3]], ids=str)
@pytest.mark.parametrize(("duration", "healing"), [(90, 60), (3600, LONGEST_PAUSE_S)])
def test_partition_heals_without_a_direct_peer(duration, healing, side, degree):
    network = form_mesh_without_seed(mesh_degree=degree)
    network.partition(side)
    network.clock.run(duration)
    assert len(network.nodes[side[0]].router.topology) == len(side)
    assert not [row for node in network.nodes.values() for row in node.router.connection_maker.status_rows(str)]
    network.partition()
    assert network.clock.run(healing, network.agree)


def test_restarted_router_is_not_drawn_back_into_the_mesh():
    network = form_mesh_without_seed(2)
    dialler, peer = isolate_dialled_peer(network)
    peer.die(resets=False)
    restarted = network.add(peer.number)
    network.partition()
    network.clock.run(3 * LONGEST_PAUSE_S)
    assert len(dialler.router.topology) == len(restarted.router.topology) == 1
    assert dialler.router.connection_maker.book.addresses == {}


@pytest.mark.parametrize("end", ["forget", "expiry"])
def test_silent_peer_is_given_up(end):
    network = form_mesh_without_seed(2)
    dialler, peer = isolate_dialled_peer(network)
    maker = dialler.router.connection_maker
    assert set(maker.book.addresses) == {peer.address}
    if end == "forget":
        maker.remove_direct_peers([peer.address.rpartition(":")[0]])
    network.clock.run(10 if end == "forget" else TIMING.silent_peer_memory + LONGEST_PAUSE_S)
    assert maker.book.addresses == {}


def test_router_that_was_stopped_is_not_dialled():
    network = form_mesh_without_seed()
    for number in (2, 5):
        network.nodes[number].die()
    network.clock.run(30)
    assert [node.router.connection_maker.book.addresses for node in network.nodes.values()] == [{}, {}]


def test_number_of_silent_peers_is_bounded():
    network = form_mesh_without_seed(Limits().silent_peers + 4)
    network.partition(*([number] for number in network.nodes))
    network.clock.run(120)
    counts = [len(node.router.connection_maker.book.addresses) for node in network.nodes.values()]
    assert max(counts) == Limits().silent_peers
