"""Many routers with a limited number of neighbours: how fast changes spread, on virtual time."""

from random import Random
from types import SimpleNamespace

import pytest

from bench.modelled_mesh import ModelledMesh
from bench.scale import make_convergence_test
from mesh.base.config import LIMITS, MeshConfig
from mesh.base.context import Context
from mesh.base.timing import TIMING
from mesh.peering.discovery import Discovery
from mesh.topology.links import ListedLink
from mesh.topology.peers import PeerEntry, Topology
from tests.mesh.sim import Network

DEGREE = 16
ROUTED_WITHIN_S = 5.0
# After a change, routers add their missing links in rounds of about two seconds, and each round changes entries again.
SETTLED_WITHIN_S = 30.0


def formed(count: int) -> Network:
    """A mesh of nodes that were each given one that was there before."""
    network = Network(5)
    nodes = [network.add(number, mesh_degree=DEGREE, conn_limit=0) for number in range(1, count + 1)]
    for before, node in enumerate(nodes[1:], 1):
        node.connect([network.rng.choice(nodes[: min(before, 64)])])
    assert network.clock.run(120, network.agree, check=2.0)
    # A whole round of digests: no gossip is pending after it.
    network.clock.run(40)
    assert network.agree()
    return network


def check_convergence(network: Network) -> None:
    """Every router soon knows exactly the running peers and has routes to them, and later all topologies are equal."""
    names, routers = network.nodes.keys(), [node.router for node in network.nodes.values()]

    def is_routed() -> bool:
        return all(router.topology.names() == names == router.routes.unicast.keys() for router in routers)

    assert network.clock.run(ROUTED_WITHIN_S, is_routed)
    network.clock.run(SETTLED_WITHIN_S - ROUTED_WITHIN_S)
    assert network.agree()


# The larger mesh is sparse. Forming one of 1,000 routers would take most of the time that a part of the tier has.
@pytest.mark.release
@pytest.mark.timeout(1800)
@pytest.mark.parametrize("count", [150, 600])
def test_join_and_loss_of_a_tenth_of_peers_reach_every_router(count: int) -> None:
    network = formed(count)
    degrees = [len(node.router.connections) for node in network.nodes.values()]
    assert min(degrees) >= DEGREE - 2
    assert sorted(degrees)[count // 2] <= 2 * DEGREE
    network.add(count + 1, mesh_degree=DEGREE, conn_limit=0).connect([network.nodes[1]])
    check_convergence(network)
    for number in network.rng.sample(sorted(network.nodes), count // 10):
        network.nodes[number].die()
    check_convergence(network)


@pytest.mark.release
def test_routers_that_start_together_make_few_excess_links() -> None:
    network = Network(5)
    first, *others = (network.add(number, mesh_degree=8) for number in range(1, 81))
    for node in others:
        node.connect([first])
    network.clock.run(30)
    assert network.agree()
    degrees = [len(node.router.connections) for node in others]
    assert min(degrees) >= 8
    assert sum(degrees) < 1.4 * 8 * len(others)


@pytest.mark.parametrize(("links", "listed"), [(0, 0), (20, 0), (1, 20), (20, 20)])
def test_one_of_two_routers_dials_however_stale_their_entries_are(links, listed):
    """Each has this many links, and knows an entry of the other that lists another number."""

    def dials(ourself, other):
        topology = Topology(ourself, "", 1, rng=Random(1))
        topology._store_entry(
            PeerEntry(other, uid=2, links={name: ListedLink(name, "", True, True) for name in range(10, 10 + listed)})
        )
        router = SimpleNamespace(
            awaited=SimpleNamespace(expects_link=lambda name: False),
            connections=dict.fromkeys(range(10, 10 + links)),
            neighbours=dict.fromkeys(range(10, 10 + links)),
            density=None,
            routes=None,
            topology=topology,
            config=MeshConfig(ourself, ""),
        )
        discovery = Discovery(router, Context(None, None, TIMING, LIMITS, None))
        return discovery._inbound_wait(other) <= TIMING.inbound_wait.base

    assert dials(1, 2)
    assert dials(2, 1) == (links < listed), "only a newcomer dials peers with lower names"


@pytest.mark.release
def test_routes_follow_within_seconds_among_thousands() -> None:
    network, count = Network(5, limits=LIMITS._replace(members=4000)), 3000
    mesh = ModelledMesh(network, count, 6)
    assert network.clock.run(5, make_convergence_test(network, range(1, count + 1)))
    network.clock.run(50)
    mesh.kill(range(101, 401))
    assert network.clock.run(15, make_convergence_test(network, [*range(1, 101), *range(401, count + 1)]))
