"""How many peers a router with `--mesh-degree` dials and accepts, and which."""

from unittest.mock import Mock

import pytest

from mesh.base.config import LIMITS
from mesh.base.names import PeerName
from mesh.peering import discovery
from tests.mesh.sim import Network, Node


def make_star(network: Network, leaf_count: int) -> tuple[Node, list[Node]]:
    """A hub and its leaves, which dial nobody else."""
    hub, *leaves = (network.add(number, discovery=False) for number in range(1, leaf_count + 2))
    hub.connect(leaves)
    assert network.clock.run(30, network.agree)
    return hub, leaves


def test_router_dials_reachable_direct_peers_only_up_to_its_degree() -> None:
    network = Network()
    _, leaves = make_star(network, 7)
    joiner = network.add(20, mesh_degree=4, discovery=False)
    joiner.connect(leaves[:1])
    assert network.clock.run(30, network.agree)
    joiner.connect(leaves[1:])
    network.clock.run(30)
    assert len(joiner.router.connections) == 4


@pytest.mark.parametrize(("leaf_count", "dialled"), [(5, True), (6, False)])
def test_router_dials_a_reachable_peer_only_if_it_has_room(leaf_count: int, dialled: bool) -> None:
    network = Network()
    hub, leaves = make_star(network, leaf_count)
    joiner = network.add(20, mesh_degree=4, discovery=False)
    joiner.connect(leaves[:1])
    network.clock.run(10)
    joiner.connect([hub])
    network.clock.run(30)
    assert (hub.router.ourself in joiner.router.connections) == dialled


def test_router_refuses_relayed_peers_beyond_twice_its_degree() -> None:
    network = Network()
    _, leaves = make_star(network, 3)
    limited = network.add(20, mesh_degree=1, discovery=False)
    for leaf in leaves:
        leaf.connect([limited])
        network.clock.run(10)
    assert set(limited.router.connections) == {PeerName(2), PeerName(3)}


def make_full_router(network: Network) -> tuple[Node, Node, list[Node]]:
    """Return a router with three neighbours and a limit of two, a hub that relays to them, and the hub's leaves.

    The last leaf is not a neighbour of the router.
    """
    limited, hub = network.add(20, mesh_degree=1, discovery=False), network.add(1, discovery=False)
    leaves = [network.add(number, discovery=False) for number in range(2, 6)]
    for leaf in leaves[:-1]:
        leaf.connect([limited])
    network.clock.run(10)
    hub.connect(leaves)
    network.clock.run(10)
    assert len(limited.router.connections) == 3
    return limited, hub, leaves


def test_full_router_readmits_a_lost_neighbour_whose_route_leads_over_a_dead_relay() -> None:
    network = Network()
    limited, hub, (leaf, *_) = make_full_router(network)
    hub.die(resets=False)
    for wire in list(leaf.wires):
        wire.ended()
    network.clock.run(0.8)
    assert limited.router.ourself in leaf.router.connections


@pytest.mark.parametrize("restarted", [False, True])
def test_full_router_admits_a_relayed_peer_only_after_its_restart(restarted: bool) -> None:
    network = Network()
    limited, _, (*_, leaf) = make_full_router(network)
    if restarted:
        leaf.die(resets=False)
        leaf = network.add(leaf.router.ourself, discovery=False)
    leaf.connect([limited])
    # The restarted peer needs no second attempt, and further attempts do not help the other one.
    network.clock.run(0.8 if restarted else 60)
    assert (leaf.router.ourself in limited.router.connections) == restarted


def test_router_decodes_no_links_while_its_undialled_direct_peers_stay_the_same(monkeypatch) -> None:
    network = Network()
    _, leaves = make_star(network, 7)
    joiner = network.add(20, mesh_degree=2, discovery=False)
    joiner.connect(leaves)
    network.clock.run(30)
    searches = Mock(wraps=discovery.links_to)
    monkeypatch.setattr(discovery, "links_to", searches)
    joiner.connect(leaves)
    network.clock.run(30)
    assert len(joiner.router.connections) < len(leaves) and not searches.called


def test_neighbours_that_relay_nothing_do_not_count_towards_the_degree() -> None:
    network = Network()
    hub, guests = make_star(network, 3)
    joiner = network.add(20, mesh_degree=3, discovery=False)
    for guest in guests:
        guest.connect([joiner])
    assert network.clock.run(30, lambda: len(joiner.router.neighbours) == 3 and network.agree())
    search, names = joiner.router.connection_maker.discovery, [node.router.ourself for node in (hub, *guests)]
    assert search.missing_neighbours() == 0 and all(map(search.has_room, names))
    joiner.router.routes.leaves = frozenset(names[1:])
    assert search.missing_neighbours() == 2 and list(filter(search.has_room, names)) == names[:1]


@pytest.mark.parametrize(("degree", "searches"), [(1, 1), (9, 3)])
def test_sparse_router_with_enough_neighbours_examines_its_targets_once_in_a_search_interval(degree, searches) -> None:
    network = Network(limits=LIMITS._replace(sparse_above=1))
    hub, _ = make_star(network, 2)
    joiner = network.add(20, mesh_degree=degree, discovery=False)
    joiner.connect([hub])
    network.clock.run(30)
    maker = joiner.router.connection_maker
    maker.book.search_addresses = Mock(return_value=set())
    for _ in range(3):
        maker.evaluate_targets()
    assert maker.book.search_addresses.call_count == searches
    network.clock.run(1)
    assert maker.book.search_addresses.call_count > 1
