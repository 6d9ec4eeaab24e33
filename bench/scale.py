"""Measures what a join, the failure of 10 % of the peers and a partition cost one router of a large simulated mesh.

    script/bench scale --nodes 1000                every peer is a router
    script/bench scale --nodes 10000 --modelled    only its neighbours are (`bench.modelled_mesh`)

Only the topology is gossiped. Time is virtual, with a latency of 10 ms between peers. An event is over when all routers
that reach each other have the same entries and routes to all. CPU time and received bytes are those of one router.
"""

import argparse
import gc
from collections.abc import Callable, Sequence
from typing import Protocol

from bench.metered_node import MeteredNode
from bench.modelled_mesh import ModelledMesh
from bench.tables import Table, Value, report_tables
from mesh.base.config import LIMITS
from tests.mesh.sim import Network

# The number of seed peers, one of which each router is given at its start.
_SEEDS = 64
_TIMEOUT_S, _SETTLE_S, _IDLE_S = 600.0, 70.0, 60.0


class Mesh(Protocol):
    """A mesh whose peers are numbered from 1. The last of the initial peers is `metered`."""

    metered: MeteredNode

    def join(self, number: int) -> None: ...
    def kill(self, numbers: Sequence[int]) -> None: ...
    def partition(self, *groups: Sequence[int]) -> None: ...

    def settled(self) -> bool:
        """Whether all updates from modelled peers have been delivered."""


class WholeMesh:
    """Every peer is a router; all start at once."""

    def __init__(self, network: Network, count: int, degree: int) -> None:
        self._network = network
        self._options = {"mesh_degree": degree, "conn_limit": 0}
        nodes = [network.add(number, **self._options) for number in range(1, count)]
        self.metered = network.add_as(MeteredNode, count, **self._options)
        for before, node in enumerate([*nodes[1:], self.metered], 1):
            node.connect([network.rng.choice(nodes[: min(before, _SEEDS)])])

    def join(self, number: int) -> None:
        self._network.add(number, **self._options).connect([self._network.nodes[1]])

    def kill(self, numbers: Sequence[int]) -> None:
        for number in numbers:
            self._network.nodes[number].die()

    def partition(self, *groups: Sequence[int]) -> None:
        self._network.partition(*groups)

    def settled(self) -> bool:
        return True


def make_convergence_test(network: Network, group: Sequence[int]) -> Callable[[], bool]:
    """Return a test of whether the routers among these peers have converged: same topology, and routes to all."""
    routers = [network.nodes[number].router for number in group if number in network.nodes]
    return lambda: all(
        len(router.topology) == len(router.routes.unicast) == len(group)
        and router.topology.digest == routers[0].topology.digest
        for router in routers
    )


def measure(count: int, degree: int, *, modelled: bool) -> Table:
    """Return the table of one mesh."""
    # A garbage collection visits the objects of all routers, but would be charged to one.
    gc.disable()
    network = Network(5, limits=LIMITS._replace(peers=max(LIMITS.peers, 2 * count), members=2 * count))
    mesh: Mesh = (ModelledMesh if modelled else WholeMesh)(network, count, degree)
    metered, clock = mesh.metered, network.clock
    rows: list[Sequence[Value]] = []

    def measure_event(event: str, *groups: Sequence[int]) -> None:
        """Run until each group has converged, and record the cost. Without groups, measure an idle period."""
        started, cpu_s, received = clock.now(), metered.cpu_s, metered.received_bytes
        tests = [mesh.settled, *(make_convergence_test(network, group) for group in groups)]
        done = clock.run(_TIMEOUT_S, lambda: all(test() for test in tests), 0.1) if groups else clock.run(_IDLE_S)
        cost = (metered.cpu_s - cpu_s) * 1e3, (metered.received_bytes - received) / 1e3
        rows.append((event, clock.now() - started if done else "never", *cost))
        clock.run(_SETTLE_S)

    alive = list(range(1, count + 1))
    measure_event("this router joins" if modelled else "all routers start", alive)
    measure_event("an idle minute")
    alive.append(count + 1)
    mesh.join(count + 1)
    measure_event("another router joins", alive)
    dead = network.rng.sample(range(1, count), count // 10)
    alive = sorted(set(alive).difference(dead))
    mesh.kill(dead)
    measure_event("a tenth of the routers fail", alive)
    mesh.partition(alive[::2], alive[1::2])
    measure_event("a partition into halves", alive[::2], alive[1::2])
    mesh.partition()
    measure_event("the partition heals", alive)
    title = f"{count:,} routers of degree {degree}{', modelled' if modelled else ''}"
    return Table("scale", (title, "virtual time, s", "CPU time, ms", "received, kB"), rows)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    parser.add_argument("--nodes", type=int, default=1000)
    parser.add_argument("--degree", type=int, default=16, help="the number of neighbours (--mesh-degree)")
    parser.add_argument("--modelled", action="store_true", help="run only one router and its neighbours")
    options = parser.parse_args()
    report_tables(measure(options.nodes, options.degree, modelled=options.modelled))


if __name__ == "__main__":
    main()
