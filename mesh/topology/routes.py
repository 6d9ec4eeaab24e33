"""Computes routes: the next hop to each peer, and the next hops of each peer's broadcasts. Every router gets the same.

Each peer has a number while it is known, and its links are a row of bits in an integer, so a breadth-first search takes
a few integer operations per peer. Rows are updated entry by entry. The order of peer names breaks ties between equal
paths. There are two kinds of routes: `symmetric` ones use links that both ends list as established, and carry frames;
`all` use every listed link, and carry gossip. A symmetric route may begin or end at a *leaf*, but never passes one.

Equal paths are decided from the destination backwards, so the hop-by-hop path of a unicast frame is a branch of its
source's broadcast tree. One reverse path forwarding (RPF) check, `upstream`, therefore serves floods and relayed
frames. `mesh.topology.relays` may prefer other next hops for unicast frames.
Source: docs/protocol/topology.md, "Routes".
"""

import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping
from itertools import repeat
from random import Random

from mesh.base.names import UNKNOWN, PeerName
from mesh.topology.peers import LinkChanges, PeerEntry, Topology

# With more peers than this for each neighbour, a search from each neighbour costs less than one from each source.
_PEERS_PER_NEIGHBOUR = 8


def _set_bits(row: int) -> Iterator[int]:
    """The positions of the bits that are set, ascending."""
    while row:
        low = row & -row
        yield low.bit_length() - 1
        row ^= low


class Routes:
    """The route tables of one node, as of the last `recalculate`."""

    def __init__(self, topology: Topology) -> None:
        self._topology = topology
        self._names: list[PeerName] = []
        self._index: dict[PeerName, int] = {}
        self._free: list[int] = []
        # By number: the peer's position among all names, and (as bits) the peers with lower names.
        self._name_rank: list[int] = []
        self._lower_names = 0
        self._listed: list[int] = []
        self._established: list[int] = []
        self._established_to: list[int] = []
        # Peers that list unknown peers. Their rows lack those links, and are rebuilt when peers are added.
        self._incomplete: set[PeerName] = set()
        # The peers that relay no frames, and the same as bits. A change needs `recalculate`.
        self.leaves: frozenset[PeerName] = frozenset()
        self._leaf_bits = 0
        # Whether both ends of every link list it as established, and no peer is a leaf.
        self._all_established = False
        # The next hops of the common search, and the same with the preferred ones in their place.
        self.default_hops: Mapping[PeerName, PeerName] = {}
        self.unicast: Mapping[PeerName, PeerName] = {}
        self.unicast_all: Mapping[PeerName, PeerName] = {}
        # Only known sources are cached, since there is no limit to forged names.
        self._broadcast: dict[PeerName, tuple[PeerName, ...]] = {}
        self._broadcast_all: dict[PeerName, tuple[PeerName, ...]] = {}
        self._upstream: dict[PeerName, PeerName] | None = None
        # For each neighbour, the number of peers reached through it.
        self.weights: Counter[PeerName] = Counter()
        # The results of searches from other peers, until the next recalculation.
        self._paths: dict[PeerName, dict[PeerName, tuple[PeerName, ...]]] = {}
        self._sources: dict[PeerName, dict[PeerName, frozenset[PeerName]]] = {}
        # Called at the end of `recalculate`, which has dropped all preferred next hops.
        self.on_recalculated: Callable[[], None] = lambda: None

    def recalculate(self) -> None:
        """Update the tables; the broadcast tables of other sources are computed on demand."""
        self._update_rows()
        self._leaf_bits = self._row_of(self.leaves)
        ourself = self._topology.ourself.name
        self.unicast = self.default_hops = self._next_hops(symmetric=True)
        self._all_established = not self._leaf_bits and self._listed == self._established == self._established_to
        self.unicast_all = self.unicast if self._all_established else self._next_hops(symmetric=False)
        self.weights = Counter(self.unicast_all.values())
        del self.weights[UNKNOWN]
        self._broadcast = {}
        self._broadcast_all = {}
        self._upstream = None
        self._paths, self._sources = {}, {}
        self.broadcast(ourself)
        self.on_recalculated()

    def prefer_hops(self, hops: Mapping[PeerName, PeerName]) -> bool:
        """Replace the next hops of frames to these peers, and of no others. Return whether any has changed."""
        before, self.unicast = self.unicast, {**self.default_hops, **hops} if hops else self.default_hops
        return self.unicast is not before and self.unicast != before

    def broadcast(self, source: PeerName) -> tuple[PeerName, ...]:
        """Our next hops for frames that `source` floods."""
        if source not in self._broadcast and source in self._index:
            ourself = self._topology.ourself
            if source != ourself.name and len(self._index) > _PEERS_PER_NEIGHBOUR * len(ourself.links):
                self._broadcast = self._find_all_broadcast_hops()
            else:
                self._broadcast[source] = self._broadcast_hops(source, symmetric=True)
        return self._broadcast.get(source, ())

    def broadcast_all(self, source: PeerName) -> tuple[PeerName, ...]:
        """Our next hops for gossip that `source` broadcasts."""
        if self._all_established and source in self._broadcast:
            return self._broadcast[source]
        hops = self._broadcast_all.get(source)
        if hops is None:
            hops = self._broadcast_hops(source, symmetric=False)
            if source in self._index:
                self._broadcast_all[source] = hops
        return hops

    def upstream(self, source: PeerName) -> PeerName | None:
        """Our parent in the broadcast tree of `source`; None for ourself and for unreachable peers."""
        if self._upstream is None:
            self._upstream = self._find_parents(self._topology.ourself.name)
        return self._upstream.get(source)

    def list_relayed_by(self, hop: PeerName) -> set[PeerName]:
        """The other peers to which our frames or gossip go through a neighbour. In a full mesh, this costs nothing."""
        if self.weights[hop] <= 1 and self.unicast is self.unicast_all:
            return set()
        tables = self.unicast, self.unicast_all
        return {name for table in tables for name, via in table.items() if via == hop and name != hop}

    def cached_broadcasts(self) -> list[PeerName]:
        """Sources whose broadcast table was computed since the last recalculation."""
        return list(self._broadcast)

    def fanout(self) -> int:
        """The number of random neighbours that gossip is sent to, if there are that many."""
        return int(2 * math.log2(len(self.unicast_all))) if self.unicast_all else 0

    def random_neighbours(self, rng: Random, exclude: PeerName | None) -> list[PeerName]:
        """Distinct neighbours, drawn by weight (docs/protocol/gossip.md, "Random neighbours")."""
        candidates, count = [name for name in self.weights if name != exclude], self.fanout()
        if count >= len(candidates):
            return candidates
        # Weighted draw without replacement: the largest of u^(1/w) (Efraimidis and Spirakis, 2006).
        keyed = sorted(candidates, key=lambda name: rng.random() ** (1 / self.weights[name]), reverse=True)
        return keyed[:count]

    # --- the routes of other peers, over links that carry frames ---

    def list_neighbours(self, name: PeerName) -> list[PeerName]:
        number = self._index.get(name)
        row = 0 if number is None else self._links_of(number, symmetric=True) & ~(1 << number)
        return [self._names[peer] for peer in _set_bits(row)]

    def trace_paths(self, source: PeerName) -> Mapping[PeerName, tuple[PeerName, ...]]:
        """The default path from a known peer to each peer that it reaches, with both ends."""
        paths = self._paths.get(source)
        if paths is None:
            paths = self._paths[source] = {source: (source,)}
            level, reached = [source], 1 << self._index[source]
            while level:
                next_level = []
                for name in sorted(level):
                    new = self._links_of(self._index[name], symmetric=True) & ~reached
                    reached |= new
                    for peer in map(self._names.__getitem__, _set_bits(new)):
                        paths[peer] = (*paths[name], peer)
                        next_level.append(peer)
                level = [name for name in next_level if name not in self.leaves]
        return paths

    def list_sources_via(self, receiver: PeerName, neighbour: PeerName) -> frozenset[PeerName]:
        """The sources whose frames `receiver` accepts from this neighbour."""
        if receiver not in self._sources:
            groups: dict[PeerName, list[PeerName]] = {}
            for source, parent in self._find_parents(receiver).items():
                groups.setdefault(parent, []).append(source)
            self._sources[receiver] = {parent: frozenset(sources) for parent, sources in groups.items()}
        return self._sources[receiver].get(neighbour, frozenset())

    def has_link(self, one: PeerName, other: PeerName) -> bool:
        index = self._index
        return one in index and other in index and bool(self._links_of(index[one], symmetric=True) >> index[other] & 1)

    def list_one_sided_links(self, name: PeerName) -> list[PeerName]:
        """The peers that this one lists, but that do not list it."""
        if (number := self._index.get(name)) is None:
            return []
        unconfirmed = _set_bits(self._listed[number] & ~self._established_to[number])
        return [self._names[other] for other in unconfirmed if not self._listed[other] >> number & 1]

    def label_components(self, without: Iterable[tuple[PeerName, PeerName]]) -> dict[PeerName, int]:
        """A number for each peer, which it shares with those that it would reach without these links.

        A leaf joins no components: it belongs to ours if we would reach it, and otherwise to one of its own.
        """
        index, removed = self._index, [0] * len(self._names)
        for one, other in without:
            if one in index and other in index:
                removed[index[one]] |= 1 << index[other]
                removed[index[other]] |= 1 << index[one]
        labels: dict[PeerName, int] = {}
        ourself = self._topology.ourself.name
        for name in sorted(index, key=lambda name: name != ourself):
            start, hidden = index[name], 0 if name == ourself else self._leaf_bits
            reached = level = 0 if name in labels else 1 << start
            while level:
                before = reached
                for number in _set_bits(level):
                    labels[self._names[number]] = start
                    if self._names[number] == ourself or not self._leaf_bits >> number & 1:
                        reached |= self._links_of(number, symmetric=True) & ~(removed[number] | hidden)
                level = reached & ~before
        return labels

    # --- rows ---

    def _update_rows(self) -> None:
        topology = self._topology
        changed, topology.changed = topology.changed, {}
        removed = [name for name in changed if name in self._index and not topology.knows(name)]
        added = [name for name in changed if name not in self._index and topology.knows(name)]
        if removed:
            self._remove_peers(removed)
        for name in added:
            self._add_peer(name)
        if added:
            self._rank_names()
            changed |= dict.fromkeys(self._incomplete)
        self._incomplete.difference_update(changed)
        for name, changes in changed.items():
            entry = topology.get(name)
            if entry is not None:
                self._set_row(self._index[name], entry, changes)

    def _remove_peers(self, names: list[PeerName]) -> None:
        """Free these peers' numbers, and take them out of all rows."""
        keep_mask = -1
        for name in names:
            number = self._index.pop(name)
            self._free.append(number)
            self._listed[number] = self._established[number] = self._established_to[number] = 0
            keep_mask ^= 1 << number
        removed_mask = ~keep_mask
        for number, row in enumerate(self._listed):
            if row & removed_mask:
                self._incomplete.add(self._names[number])
                self._listed[number] &= keep_mask
                self._established[number] &= keep_mask
        self._established_to = [row & keep_mask for row in self._established_to]

    def _add_peer(self, name: PeerName) -> None:
        if self._free:
            number = self._free.pop()
            self._names[number] = name
        else:
            number = len(self._names)
            self._names.append(name)
            self._name_rank.append(0)
            for rows in (self._listed, self._established, self._established_to):
                rows.append(0)
        self._index[name] = number

    def _rank_names(self) -> None:
        ourself = self._topology.ourself.name
        self._lower_names = 0
        for rank, (name, number) in enumerate(sorted(self._index.items())):
            self._name_rank[number] = rank
            if name < ourself:
                self._lower_names |= 1 << number

    def _set_row(self, number: int, entry: PeerEntry, changes: LinkChanges | None) -> None:
        if changes is None:
            listed = self._row_of(entry.links)
        else:
            listed = self._listed[number] & ~self._row_of(changes) | self._row_of(filter(changes.get, changes))
        if listed.bit_count() < len(entry.links):
            self._incomplete.add(entry.name)
        # Equal rows share one integer.
        established = listed ^ self._row_of(entry.pending) if entry.pending else listed
        ours = 1 << number
        for to in _set_bits(established ^ self._established[number]):
            self._established_to[to] ^= ours
        self._listed[number] = listed
        self._established[number] = established

    def _row_of(self, names: Iterable[PeerName]) -> int:
        return sum([1 << number for number in map(self._index.get, names) if number is not None])

    def _links_of(self, number: int, symmetric: bool) -> int:
        if symmetric:
            return self._established[number] & self._established_to[number]
        return self._listed[number]

    # --- searches ---

    def _next_hops(self, *, symmetric: bool) -> dict[PeerName, PeerName]:
        """For each peer that we reach, the first hop on the way there; UNKNOWN for ourselves."""
        names = self._names
        ourself = self._index[self._topology.ourself.name]
        reached = 1 << ourself
        hops = [UNKNOWN] * len(names)
        level = [ourself]
        by_name = self._name_rank.__getitem__
        order: list[int] = []
        while level:
            level.sort(key=by_name)
            order += level
            if len(order) == len(self._index):
                break
            next_level = 0
            for number in level:
                new = self._links_of(number, symmetric) & ~reached
                if new and not (symmetric and self._leaf_bits >> number & 1 and number != ourself):
                    reached |= new
                    next_level |= new
                    hop = hops[number]
                    for to in _set_bits(new):
                        hops[to] = names[to] if number == ourself else hop
            level = list(_set_bits(next_level))
        return {names[number]: hops[number] for number in order}

    def _find_parents(self, receiver: PeerName) -> dict[PeerName, PeerName]:
        """For each peer, the neighbour of `receiver` with the lowest name among those on a shortest path to it."""
        names, start = self._names, self._index.get(receiver)
        if start is None:
            return {}
        neighbours = self._links_of(start, symmetric=True) & ~(1 << start)
        unreached = (1 << len(names)) - 1 ^ (neighbours | 1 << start)
        # Each level of the queue stays ordered by that neighbour, so the lowest one reaches a peer first.
        queue = [(number, names[number]) for number in sorted(_set_bits(neighbours), key=self._name_rank.__getitem__)]
        for number, parent in queue:
            new = self._established[number] & unreached
            if new and (new := new & self._established_to[number]) and not self._leaf_bits >> number & 1:
                unreached ^= new
                queue += zip(_set_bits(new), repeat(parent))
        return {names[number]: parent for number, parent in queue}

    def _find_all_broadcast_hops(self) -> dict[PeerName, tuple[PeerName, ...]]:
        """Our next hops in every source's tree.

        A neighbour is our child if the source is nearer to us than to it, and than to its neighbours with lower names.
        """
        names, ourself = self._names, self._index[self._topology.ourself.name]
        hops: dict[PeerName, tuple[PeerName, ...]] = dict.fromkeys(self._index, ())
        # A leaf forwards only its own floods.
        ours = [1 << ourself] if self._leaf_bits >> ourself & 1 else list(self._spread_from(ourself, 0))
        for child in sorted(_set_bits(self._links_of(ourself, symmetric=True)), key=self._name_rank.__getitem__):
            theirs = self._spread_from(child, self._links_of(child, symmetric=True) & self._lower_names)
            sources = rivals = 0
            for reached in ours:
                rivals = next(theirs, rivals)
                sources |= reached & ~rivals
            for source in _set_bits(sources):
                hops[names[source]] += (names[child],)
        return hops

    def _spread_from(self, start: int, others: int) -> Iterator[int]:
        """Yield the peers within 0, 1, 2, ... links of this peer or of the `others`, as bits."""
        reached = 1 << start | others
        level, everybody = 1 << start | others & ~self._leaf_bits, (1 << len(self._names)) - 1
        yield reached
        while level and (unreached := everybody ^ reached):
            new = 0
            if level.bit_count() < unreached.bit_count():
                for number in _set_bits(level):
                    new |= self._links_of(number, symmetric=True)
            else:
                new = sum(1 << peer for peer in _set_bits(unreached) if self._links_of(peer, symmetric=True) & level)
            level = new & unreached & ~self._leaf_bits
            reached |= new
            yield reached

    def _broadcast_hops(self, source: PeerName, *, symmetric: bool) -> tuple[PeerName, ...]:
        """The peers not yet reached when the breadth-first search from `source` arrives at us."""
        ourself = self._index.get(self._topology.ourself.name)
        start = self._index.get(source)
        if ourself is None or start is None:
            return ()
        if (
            not self._links_of(ourself, symmetric) & ~(self._links_of(start, symmetric) | 1 << start)
            and start != ourself
        ):
            # The source reaches all our neighbours itself, as in a full mesh.
            return ()
        reached = level = 1 << start
        ours = 1 << ourself
        while level:
            # Within a level, peers with lower names are searched before us, the others after us.
            arrived = level & ours
            before = reached
            if arrived and (symmetric or self._all_established):
                # Links are symmetric, so the rows of our few neighbours give the same result as the whole level's.
                earlier, unreached = level & self._lower_names, _set_bits(self._links_of(ourself, symmetric) & ~reached)
                return tuple(
                    sorted(self._names[peer] for peer in unreached if not self._links_of(peer, symmetric) & earlier)
                )
            for number in _set_bits(level & self._lower_names if arrived else level):
                reached |= self._links_of(number, symmetric)
            if arrived:
                hops = self._links_of(ourself, symmetric) & ~reached
                return tuple(sorted(self._names[number] for number in _set_bits(hops)))
            level = reached & ~(before | self._leaf_bits if symmetric else before)
        return ()
