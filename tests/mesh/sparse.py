"""A simulated mesh that is sparse above a dozen hosts, and whose streams open links on demand."""

from mesh.base.config import LIMITS
from mesh.base.names import PeerName
from mesh.router import Router
from tests.mesh.failover.probed import ProbedMesh
from tests.mesh.faults import Shape
from tests.mesh.hosts import Host

THRESHOLD, DEGREE = 12, 4


class SparseMesh(ProbedMesh):
    """Hosts that were all given the first one."""

    mesh_limits = LIMITS._replace(sparse_above=THRESHOLD, sparse_degree=DEGREE)

    def __init__(self, size: int, seed: int = 1, **options: object) -> None:
        super().__init__(Shape.FULL, size, seed, **options)  # type: ignore[arg-type]

    def add(self, number: int, **changes: object) -> Host:
        self.checks_every_event = False
        host = super().add(number, **changes)
        host.frames._marks_floods = lambda neighbour: True
        # The frames with which the invariants are checked are no traffic.
        host.frames.on_demand = lambda peer: host.router.demands.on_relayed(peer) if self.streaming else None
        host.router.listing.on_direct_changed = lambda peer: host.tables_changed()
        return host

    def router(self, number: int) -> Router:
        return self.nodes[number].router

    def is_complete(self) -> bool:
        routers = [node.router for node in self.nodes.values()]
        if not any(router.density.is_sparse for router in routers):
            return super().is_complete()
        return not any(router.topology.ourself.pending for router in routers) and self.is_converged()

    def settle(self, seconds: float = 30) -> None:
        self.clock.run(seconds)
        assert self.clock.run(90, self.is_complete)

    def close_unlisted_links(self) -> None:
        self.settle(self.timing.unlisted_idle + self.timing.periodic_gossip + self.timing.unlisted_linger)

    def find_unconnected(self) -> tuple[int, int]:
        """Two hosts without a connection, the lower number first."""
        routers = {number: self.router(number) for number in sorted(self.nodes)}
        return next((one, other) for one in routers for other in routers if _lacks_link(routers[one], other))

    def list_degrees(self) -> list[int]:
        return sorted(len(node.router.topology.ourself.links) for node in self.nodes.values())


def _lacks_link(router: Router, other: int) -> bool:
    return other > router.ourself and PeerName(other) not in router.connections
