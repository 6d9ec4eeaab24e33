"""Chooses among next hops that are equally near in hops: the one with the lowest delay. Sans-IO.

Theory of operation. The common search (`mesh.topology.routes`) gives each destination a *default* path. Another
neighbour replaces its first hop only if all of this holds:

1. The neighbour is one hop nearer to the destination. Every step of a frame then lowers its distance, whatever other
   routers choose, so routes stay free of loops beside routers that only count hops.
2. Every relay on the new path accepts the frames that the default path would have carried. A relay accepts a source's
   frames from a single neighbour (RPF), and our table has one next hop for our own frames and for those that we relay.
3. The last relay marks flooded unicast. The destination then delivers other unicast from it although it is not its
   parent (`mesh.overlay.forwarding`).
4. The gain is large enough (hysteresis).

Flood trees are not affected, and loss is not considered.

Shortest paths by delay would loop beside routers that count hops, and sleeve's frames have no TTL. The cost of a path
is the sum of its links' round-trip times in the mesh monitor, so a changed delay takes up to a minute to count. A link
that neither end measures counts as 0 on the default path, and rules out any other. Weave Net never replaces the default
last relay, and its own frames take the default path. Where two paths merge again before the destination, the one with
the lowest names stays.
Source: docs/protocol/relays.md.
"""

from collections.abc import Callable, Mapping
from itertools import pairwise
from typing import NamedTuple

from mesh.base.names import PeerName
from mesh.topology.routes import Routes

# A route changes only if it gains both this share of its cost, and this many seconds.
_MIN_GAIN_SHARE, _MIN_GAIN_S = 0.2, 0.005
# Each relay behind NAT multiplies the cost of a path and adds seconds to it: its uplink is usually narrow, and it may
# be a laptop. It is still chosen if the public relay is much farther away.
_EDGE_FACTOR, _EDGE_PENALTY_S = 2.0, 0.02

# The peers from a neighbour to the destination.
Path = tuple[PeerName, ...]


class NodeMetrics(NamedTuple):
    """What a node reports about itself."""

    round_trips: Mapping[PeerName, float]  # the seconds to each neighbour that it has measured
    marks_floods: bool = False
    behind_nat: bool = False


class _Candidate(NamedTuple):
    cost: float
    path: Path
    # Whether every link's round-trip time is known.
    is_complete: bool


class RelayChooser:
    """The preferred next hops of one router. It adds them to `routes` whenever those are recalculated."""

    def __init__(self, ourself: PeerName, routes: Routes, read_metrics: Callable[[PeerName], NodeMetrics]) -> None:
        self._ourself = ourself
        self._routes = routes
        self._read_metrics = read_metrics
        self.preferred: Mapping[PeerName, PeerName] = {}
        routes.on_recalculated = self._revalidate_hops

    def update(self) -> bool:
        """Choose again, after metrics or routes have changed. Return whether a next hop has changed."""
        self.preferred = self._choose_hops() if self._may_gain() else {}
        return self._routes.prefer_hops(self.preferred)

    def _revalidate_hops(self) -> None:
        # The rules must hold for the new topology at once. New choices can wait for `update`.
        if self.preferred:
            self.update()

    def _may_gain(self) -> bool:
        """Return whether a search is worth its cost. In a full mesh or on one site it is not."""
        neighbours = self._routes.list_neighbours(self._ourself)
        if len(neighbours) < 2 or len(self._routes.default_hops) == len(neighbours) + 1:
            return False
        own, *others = map(self._read_metrics, (self._ourself, *neighbours))
        longest = max(max(node.round_trips.values(), default=0.0) for node in (own, *others))
        return bool(self.preferred) or longest >= _MIN_GAIN_S or any(node.behind_nat for node in others)

    def _choose_hops(self) -> dict[PeerName, PeerName]:
        routes = self._routes
        trees = [routes.trace_paths(hop) for hop in routes.list_neighbours(self._ourself) if hop not in routes.leaves]
        chosen = {}
        for destination, default_path in routes.trace_paths(self._ourself).items():
            # A path of ours begins with ourselves, so the path of a neighbour that is one hop nearer is one shorter.
            paths = [path for tree in trees if (path := tree.get(destination)) and len(path) == len(default_path) - 1]
            if len(paths) > 1 and (choice := self._choose_hop(default_path[1:], paths)) is not None:
                chosen[destination] = choice
        return chosen

    def _choose_hop(self, default_path: Path, paths: list[Path]) -> PeerName | None:
        """Return the first hop of the best path to one destination, or None if the default path stays."""
        # A link between two routers of Weave Net is never measured. On the default path, the rest is a lower bound.
        measured = (candidate for candidate in map(self._measure_path, paths) if candidate.is_complete)
        default = self._measure_path(default_path)
        candidates = {candidate.path[0]: candidate for candidate in measured} | {default_path[0]: default}
        previous = self.preferred.get(default_path[-1])
        best = default if previous is None else candidates.get(previous, default)
        if not self._is_permitted(best.path, default_path):
            best = default
        limit = min(best.cost * (1 - _MIN_GAIN_SHARE), best.cost - _MIN_GAIN_S)
        better = sorted(candidate for candidate in candidates.values() if candidate.cost <= limit)
        best = next((candidate for candidate in better if self._is_permitted(candidate.path, default_path)), best)
        return None if best is default else best.path[0]

    def _measure_path(self, path: Path) -> _Candidate:
        read = self._read_metrics
        round_trips = [
            read(one).round_trips.get(other) or read(other).round_trips.get(one, 0.0)
            for one, other in pairwise((self._ourself, *path))
        ]
        cost = sum(round_trips)
        for relay in path[:-1]:
            if read(relay).behind_nat:
                cost = cost * _EDGE_FACTOR + _EDGE_PENALTY_S
        return _Candidate(cost, path, is_complete=all(round_trips))

    def _is_permitted(self, path: Path, default_path: Path) -> bool:
        """Return whether rules 2 and 3 hold for a path."""
        if path == default_path:
            return True
        if not self._read_metrics(path[-2]).marks_floods:
            return False
        refused = self._list_accepted_sources(default_path) - self._list_accepted_sources(path)
        # Only the frames of a source whose shortest paths lead through us can reach us.
        traces = map(self._routes.trace_paths, refused)
        return not any(len(trace[path[-1]]) == len(trace[self._ourself]) + len(path) for trace in traces)

    def _list_accepted_sources(self, path: Path) -> frozenset[PeerName]:
        """Return the sources whose frames pass the RPF check of every relay if we send them along a path."""
        links = pairwise((self._ourself, *path[:-1]))
        return frozenset.intersection(*(self._routes.list_sources_via(relay, sender) for sender, relay in links))
