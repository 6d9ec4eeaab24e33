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

Flood trees are not affected, and loss is not considered. Source: docs/protocol/relays.md.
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
    """What a node reports about itself. `round_trips` has the seconds to each neighbour that it has measured."""

    round_trips: Mapping[PeerName, float]
    marks_floods: bool = False
    behind_nat: bool = False


class PreferredHop(NamedTuple):
    """A next hop that replaces the `default` one, with the round-trip times of both paths in seconds."""

    hop: PeerName
    default: PeerName
    round_trip: float
    default_round_trip: float


class _Candidate(NamedTuple):
    cost: float
    path: Path
    round_trip: float


class RelayChooser:
    """The preferred next hops of one router. It adds them to `routes` whenever those are recalculated."""

    def __init__(self, ourself: PeerName, routes: Routes, read_metrics: Callable[[PeerName], NodeMetrics]) -> None:
        self._ourself = ourself
        self._routes = routes
        self._read_metrics = read_metrics
        self.preferred: Mapping[PeerName, PreferredHop] = {}
        routes.on_recalculated = self._revalidate_hops

    def update(self) -> bool:
        """Choose again, after metrics or routes have changed. Return whether a next hop has changed."""
        routes = self._routes
        self.preferred = self._choose_hops() if self._may_gain() else {}
        return routes.prefer_hops({destination: choice.hop for destination, choice in self.preferred.items()})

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

    def _choose_hops(self) -> dict[PeerName, PreferredHop]:
        routes = self._routes
        trees = [routes.trace_paths(neighbour) for neighbour in routes.list_neighbours(self._ourself)]
        chosen = {}
        for destination, default_path in routes.trace_paths(self._ourself).items():
            # A path of ours begins with ourselves, so that of a neighbour that is one hop nearer is one shorter.
            paths = [tree[destination] for tree in trees if len(tree[destination]) == len(default_path) - 1]
            if len(paths) > 1 and (choice := self._choose_hop(default_path[1:], paths)) is not None:
                chosen[destination] = choice
        return chosen

    def _choose_hop(self, default_path: Path, paths: list[Path]) -> PreferredHop | None:
        """Return the best of the paths to one destination, or None if the default path stays."""
        candidates = {path[0]: candidate for path in paths if (candidate := self._measure_path(path)) is not None}
        default = candidates.get(default_path[0])
        if default is None:
            return None
        previous = self.preferred.get(default_path[-1])
        best = default if previous is None else candidates.get(previous.hop, default)
        if not self._is_permitted(best.path, default_path):
            best = default
        limit = min(best.cost * (1 - _MIN_GAIN_SHARE), best.cost - _MIN_GAIN_S)
        better = sorted(candidate for candidate in candidates.values() if candidate.cost <= limit)
        best = next((candidate for candidate in better if self._is_permitted(candidate.path, default_path)), best)
        if best is default:
            return None
        return PreferredHop(best.path[0], default_path[0], best.round_trip, default.round_trip)

    def _measure_path(self, path: Path) -> _Candidate | None:
        """Return a path with its cost, or None if neither end of some link reports its round-trip time."""
        read, round_trip = self._read_metrics, 0.0
        for one, other in pairwise((self._ourself, *path)):
            seconds = read(one).round_trips.get(other) or read(other).round_trips.get(one)
            if not seconds:
                return None
            round_trip += seconds
        cost = round_trip
        for relay in path[:-1]:
            if read(relay).behind_nat:
                cost = cost * _EDGE_FACTOR + _EDGE_PENALTY_S
        return _Candidate(cost, path, round_trip)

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
