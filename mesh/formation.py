"""Tells whether a mesh with `--mesh-degree` is forming: many routers have just met, and most links do not exist yet.

Every announcement of every router reaches all others, so one round costs N². While a mesh forms, routers therefore wait
longer, and announce the outcome once. One router that joins a complete mesh waits for nothing, nor does a full mesh:
there routers decide by each other's entries which of two dials.
Source: docs/protocol/extensions.md, "Topology digests".
"""

from math import inf

from mesh.config import MeshConfig, Timing
from mesh.scheduler import counted
from mesh.topology import Topology

# A smaller mesh is complete before waiting would pay.
_LEAST_PEERS = 16
# Growth by this factor begins a formation, and this share of the expected links ends it.
_GROWTH, _COMPLETE = 1.5, 0.75


class Formation:
    """Follows the size of a topology. Times are the scheduler's, in seconds."""

    def __init__(self, topology: Topology, config: MeshConfig, timing: Timing) -> None:
        self._topology = topology
        self._config = config
        self._timing = timing
        # The number of peers at the last look, and the least one since the last formation began.
        self._peers = self._base = 1
        self._grew_at = self._ends_at = -inf

    def changed(self, now: float) -> None:
        """Peers may have come or gone."""
        peers = len(self._topology)
        if peers > self._peers:
            self._grew_at = now
        if peers >= self._base * _GROWTH:
            # Firewalls may prevent most links for good.
            self._base, self._ends_at = peers, now + peers * self._timing.formation_per_peer
        self._peers, self._base = peers, min(self._base, peers)

    def is_young(self, now: float) -> bool:
        """Whether this router has only just met many of its peers."""
        return now < self._ends_at and len(self._topology) >= _LEAST_PEERS

    def goes_on(self, now: float) -> bool:
        """Whether the mesh is forming."""
        peers, config = len(self._topology), self._config
        if not self.is_young(now) or not config.discovery or config.mesh_degree is None:
            return False
        degree = min(peers - 1, config.mesh_degree, config.conn_limit or peers)
        return self._topology.all_links < _COMPLETE * peers * degree

    def gains_peers(self, now: float) -> bool:
        """Whether the mesh is forming, and further peers are still being heard of."""
        if not self.goes_on(now):
            return False
        topology, timing = self._topology, self._timing
        # A neighbour that hundreds are calling may have no time to tell of them.
        admitting = any(entry.pending for entry in filter(None, map(topology.get, topology.ourself.links)))
        per_peer = timing.formation_admitting_per_peer if admitting else timing.formation_still_per_peer
        return now - self._grew_at < timing.formation_still + counted(len(topology)) * per_peer
