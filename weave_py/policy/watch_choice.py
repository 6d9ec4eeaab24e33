"""Decides whose pods a node reads from the API server. Sans-IO.

A small cluster's nodes watch all pods. In a large one that would overload the API server, so each node watches its own,
and learns the others from their nodes' descriptions (`weave_py.policy.model.publications`). A node that is silent for
`TIMING.mesh_settles_after` gets a watch of its own, until its descriptions agree with that.
The watch of all pods resumes

    if                                                   after
    the cluster is no longer large                       no time
    our router is absent, or its mesh is not sparse      `TIMING.mesh_settles_after`
    a ready node does not describe its pods, as 0.4.0    a random delay, during which that node has its own watch
    more nodes need a watch than may have one            `TIMING.full_watch_delay` and that delay; none at the start

and it ends when none of that has held for `TIMING.full_watch_delay`. `weave_py.policy.pod_watches` does the I/O.
"""

import math
from collections.abc import Iterable
from random import Random

from weave_py.policy.model.publications import Publications
from weave_py.policy.timing import TIMING

# Each watch takes one of the client's 100 connections. Half of these are reserved for nodes with unknown pods.
MAX_NODE_WATCHES = 50


class WatchChoice:
    """The wanted watches. Create it once the Nodes are listed. Times are monotonic, in seconds."""

    def __init__(self, publications: Publications, own_node: str, sparse_above: float, rng: Random) -> None:
        self._publications = publications
        self._own = {own_node}
        self._sparse_above = sparse_above
        self._spread = rng.random() * TIMING.full_watch_spread
        self._silent_since: dict[str, float] = {}
        self._settled_at = -math.inf
        # When each present cause of a change of `wants_all` began.
        self._causes: dict[str, float] = {}
        absent = [name for name in publications.silent_nodes if not publications.is_describing(name)]
        self.wants_all = (
            not publications.is_large(sparse_above)
            or bool(publications.undescribing_nodes - self._own)
            or len(self._select_urgent(absent)) > MAX_NODE_WATCHES
        )
        # The other nodes that need a watch for as long as that of all pods does not count.
        self.nodes: set[str] = set()

    def list_awaited_nodes(self) -> set[str]:
        """Return the other nodes whose pods are not known without a watch, or which are to have one."""
        return self._select_urgent(self._publications.silent_nodes - self._own) | self.nodes

    def restart_delays(self, now: float) -> None:
        """Note that the API server is unreachable. All nodes are then silent, and must not list all pods afterwards."""
        self._silent_since, self._causes = {}, {}
        self._settled_at = now + TIMING.outage_settles_after

    def update(
        self, now: float, *, is_sparse: bool, has_all: bool, is_starting: bool, differing: Iterable[str] = ()
    ) -> None:
        """Decide again. `has_all`: the watch of all pods counts. `is_starting`: the first commit is still to come.

        The descriptions of the `differing` nodes contradict their watches.
        """
        publications = self._publications
        if not publications.is_large(self._sparse_above):
            self.wants_all, self._causes = True, {}
            return
        silent, older = publications.silent_nodes - self._own, publications.undescribing_nodes - self._own
        self._silent_since = {name: self._silent_since.get(name, now) for name in silent}
        self.nodes &= silent.union(differing)
        due = {
            name
            for name, since in self._silent_since.items()
            if now >= max(since + TIMING.mesh_settles_after, self._settled_at)
            or name in older
            or (is_starting and not publications.is_describing(name))
        }
        lacks_watches = not self._add_watches(due)
        spread = self._spread * len(publications.list_nodes())
        if self.wants_all:
            is_needless = is_sparse and not older and len(silent) <= MAX_NODE_WATCHES // 2
            delays = {"needless": TIMING.full_watch_delay} if is_needless else {}
        else:
            delays = {} if is_sparse else {"not sparse": TIMING.mesh_settles_after}
            delays |= {"older": 0.0 if lacks_watches else spread} if older else {}
            delays |= {"silent": 0.0 if is_starting else TIMING.full_watch_delay + spread} if lacks_watches else {}
        self._causes = {cause: self._causes.get(cause, now) for cause in delays}
        if any(now - self._causes[cause] >= delay for cause, delay in delays.items()):
            self.wants_all, self._causes = not self.wants_all, {}
        if has_all and not self.wants_all:
            # The last descriptions of these may be older than what the API server has shown.
            self.wants_all = len(silent) > MAX_NODE_WATCHES
            self.nodes = set() if self.wants_all else silent

    def _add_watches(self, due: set[str]) -> bool:
        """Add these nodes, as far as there is room. Returns False if one with unknown pods is left."""
        if len(self.nodes | due) <= MAX_NODE_WATCHES // 2:
            self.nodes |= due
        elif len(needed := self.nodes | self._select_urgent(due)) <= MAX_NODE_WATCHES:
            self.nodes = needed
        else:
            return False
        return True

    def _select_urgent(self, names: Iterable[str]) -> set[str]:
        return set(filter(self._publications.may_have_unknown_pods, names))
