"""A whole sparse mesh with the default limits, in which every peer is a simulated router."""

import gc
from collections import Counter
from contextlib import ExitStack
from itertools import pairwise
from unittest import mock

import pytest

from mesh.base.config import LIMITS
from mesh.base.names import PeerName
from mesh.topology.gossip import TopologyGossip
from mesh.topology.short_ids import ShortIds
from tests.mesh.hosts import HostNetwork


def do_nothing(*arguments: object, **options: object) -> None:
    """A mock would record millions of calls."""


def form_mesh(count: int) -> HostNetwork:
    """Link the routers at random, and hand each the entries of all. Their gossip would take an hour of CPU time."""
    network = HostNetwork(5)
    network.checks_every_event = False
    with ExitStack() as patches:
        patches.enter_context(mock.patch.object(ShortIds, "choose", side_effect=range(count)))
        for method in ("flush", "_send_early_entries", "_send_summary", "_send_digest"):
            patches.enter_context(mock.patch.object(TopologyGossip, method, do_nothing))
        hosts = [network.add(number) for number in range(1, count + 1)]
        # Each random ring gives every router two links. A few links occur twice.
        for _ in range(LIMITS.sparse_degree // 2 + 1):
            ring = network.rng.sample(hosts, count)
            for host, following in pairwise((*ring, ring[0])):
                host.connect([following])
        network.clock.run(4)
    entries = [host.router.topology.ourself for host in hosts]
    for host in hosts:
        host.frames._marks_floods = lambda neighbour: True
        for entry in entries:
            if entry.name != host.number:
                host.router.topology._store_entry(entry)
        host.router.request_routes()
    network.clock.run(0.5)
    return network


@pytest.mark.release
@pytest.mark.timeout(3600)
@pytest.mark.parametrize("count", [300, 2000])
def test_mesh_converges_without_loops_after_a_crash_and_a_join(count: int) -> None:
    gc.disable()
    try:
        network = form_mesh(count)
        assert network.clock.run(30, network.agree, check=2) and all(
            node.router.density.is_sparse for node in network.nodes.values()
        )
        network.nodes[count].die()
        joiner = network.add(count + 1)
        joiner.connect([network.nodes[1]])
        flows = [network.rng.sample(range(1, count), 2) for _ in range(20)]
        for one, other in flows:
            network.nodes[one].router.demands.on_relayed(PeerName(other))

        def has_converged() -> bool:
            # These raise an error if a frame crosses a link twice, however the routers' views differ.
            for source in (1, count + 1, flows[0][0]):
                assert max(network.flood(source).values(), default=0) <= 1
            for one, other in flows:
                assert network.unicast(one, other)[other] <= 1
            routers = [node.router for node in network.nodes.values()]
            digests = {router.topology.digest for router in routers}
            is_linked = len(joiner.router.neighbours) >= LIMITS.sparse_degree
            return is_linked and len(digests) == 1 and network.agree()

        network.clock.run(1)
        assert all(network.nodes[one].router.unicast(PeerName(other)) == other for one, other in flows)
        assert network.clock.run(30, has_converged, check=3.0)
        for source in (1, count + 1, *flows[0]):
            assert network.flood(source) == Counter(network.nodes.keys() - {source})
        assert all(network.unicast(one, other) == {other: 1} for one, other in [*flows, (2, count + 1)])
    finally:
        gc.enable()
