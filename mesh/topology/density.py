"""Decides whether the mesh is *sparse*: whether routers list only a few links, and open the others on demand. Sans-IO.

A mesh becomes sparse above `Limits.sparse_above` peers, and stays so until it has shrunk by a quarter. Weave Net and
0.4.0 dial every peer, and would become the relays of a sparse mesh. A router that such a peer has connected to
therefore keeps the full mesh, up to twice that size.

Each router decides by its own topology, so routers may disagree for a while. Every rule must tolerate that.
Source: docs/protocol/extensions.md, "Unlisted links".
"""

from collections.abc import Callable, Collection
from math import inf

from mesh.base.context import Context
from mesh.base.extensions import SPARSE_FEATURE, UNLISTED_FEATURE
from mesh.base.names import PeerName
from mesh.session.features import Features
from mesh.topology.peers import Topology


class Density:
    """Whether one router's mesh is sparse. `is_kept(name)` returns whether a peer is present or restarting."""

    def __init__(
        self,
        topology: Topology,
        connected: Collection[PeerName],
        mesh_degree: int | None,
        is_kept: Callable[[PeerName], bool],
        context: Context,
    ) -> None:
        self._topology, self._connected, self._mesh_degree, self._is_kept = topology, connected, mesh_degree, is_kept
        self._scheduler, _, self._timing, self._limits, self._log = context
        self.is_sparse = False
        # Called after each change of `is_sparse`.
        self.observers: list[Callable[[], None]] = []
        # The peers whose last handshake lacked `SPARSE_FEATURE`, each with the UID of that incarnation.
        self.older_peers: dict[PeerName, int] = {}
        self._is_large = self._is_too_large_for_older = False
        # Until this time, the word of our first neighbour counts instead of the topology.
        self._trusted_until = -inf

    @property
    def degree(self) -> int | None:
        """The number of links to list, or None for all. The tests' lower threshold lowers it too."""
        default = min(self._limits.sparse_degree, max(2, self._limits.sparse_above // 2))
        return self._mesh_degree or (default if self.is_sparse else None)

    def on_connected(self, features: Features) -> None:
        """Take note of a peer's handshake, before its connection is added."""
        if SPARSE_FEATURE in features.raw:
            self.older_peers.pop(features.name, None)
        else:
            self.older_peers[features.name] = features.uid
        if not self._connected and UNLISTED_FEATURE in features.raw:
            # Otherwise a starting router would dial all its direct peers while the topology arrives.
            self._trusted_until = self._scheduler.now() + self._timing.restart_grace
            self.review()

    def review(self) -> None:
        """Decide again, because the topology or the neighbours have changed."""
        self.older_peers = {name: uid for name, uid in self.older_peers.items() if self._is_still_older(name, uid)}
        threshold = self._limits.sparse_above
        self._is_large = self._exceeds(threshold, has_exceeded=self._is_large)
        self._is_large |= self._scheduler.now() < self._trusted_until
        self._is_too_large_for_older = self._exceeds(2 * threshold - 1, has_exceeded=self._is_too_large_for_older)
        is_sparse = self._is_too_large_for_older if self.older_peers else self._is_large
        if is_sparse != self.is_sparse:
            self.is_sparse = is_sparse
            self._log.info("The mesh is now %s", "sparse" if is_sparse else "full")
            for on_changed in self.observers:
                on_changed()

    def _exceeds(self, peers: int, *, has_exceeded: bool) -> bool:
        return len(self._topology) > (peers * 3 // 4 if has_exceeded else peers)

    def _is_still_older(self, name: PeerName, uid: int) -> bool:
        """Whether no other incarnation of the peer has appeared. While it restarts, the mesh must not change twice."""
        entry = self._topology.get(name)
        # The entry of a peer that has just connected may still be that of its predecessor.
        return name in self._connected or (self._is_kept(name) and (entry is None or entry.uid in (0, uid)))
