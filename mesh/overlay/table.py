"""Keeps a forwarding table up to date when routes, links or addresses change.

The next hops of all known peers are written as a whole after every change of routes or links. A flood tree costs a
search, so sleeve's C extension gets it only when its source first floods. The kernel gets all trees, since it must be
able to work without the router.

Frames have no sequence numbers, so a host cannot recognise a second copy of a flood. Instead, it drops a source's
floods for `HOLD_DOWN_S` after its parent has changed; hosts whose path stays the same are not affected. Among N
routers, a change whose announcement crosses h links loses the floods of at most h * (0.05 + 0.01 N) + 0.15 + 0.005 N
seconds, plus the links' delay and the time to detect the failure. A link that leaves fastdp drops floods for 0.1 s.
Only a flood that outlasts the hold-down can be duplicated, and each further change on its way can double the copies.
These bounds need the reverse path check on every host, which Weave Net does not make.
Source: docs/protocol/topology.md, "Routes".
"""

from collections.abc import Callable, Collection, Container, Hashable, Iterable, Mapping, Sequence
from functools import partial

from mesh.base.names import PeerName
from mesh.overlay.datapath_selection import DataPathConnection
from mesh.overlay.interfaces import (
    Forwarder,
    ForwardingTable,
    ForwardingTopology,
    KernelForwardingTable,
    PeerRoute,
    SparseTable,
    UserSpaceForwardingTable,
)

# A hold lasts for turns of the event loop, and not only for a time: a starved or suspended router has not read its
# queues either. Each turn reads 64 frames from each queue, so a hold outlasts a TAP's full queue of 1,000.
_HOLD_S, _HOLD_TURNS = 0.1, 20
Later = Callable[[float, Callable[[], None]], object]

# How long the floods of a source are dropped after its parent has changed. It covers the delay of a copy at a busy
# relay. A longer time would lose more ARP requests, each of which costs its sender a second.
HOLD_DOWN_S = 0.05


class DrainHold[Key: Hashable]:
    """Remembers what the kernel has flooded, for as long as copies of those frames may be queued for user space.

    The kernel floods a frame at once, and queues a copy for the remaining next hops. The copy does not record which
    hops were served, and the tables may have changed by the time it is read. A flood may be lost then, but must not be
    sent twice. So a key leaves this set only once the frames that were queued when it entered have been read.

    `later` calls a function after some seconds. `on_released` is called after keys have left.
    """

    def __init__(self, later: Later) -> None:
        self._later = later
        # The keys that were added in one turn are released together.
        self._batches: dict[Key, set[Key]] = {}
        self._open_batch: set[Key] = set()
        self.on_released: Callable[[], None] = lambda: None

    def __contains__(self, key: Key) -> bool:
        return key in self._batches

    def add_keys(self, keys: Iterable[Key]) -> None:
        for key in keys:
            if not self._open_batch:
                self._later(0.0, self._close_batch)
            self._open_batch.add(key)
            self._batches[key] = self._open_batch

    def _close_batch(self) -> None:
        batch, self._open_batch = self._open_batch, set()
        self._later(_HOLD_S, partial(self._count_turn, batch, 2))

    def _count_turn(self, batch: set[Key], turn: int) -> None:
        if turn < _HOLD_TURNS:
            # Without a delay the process does not sleep, and waking it would cost far more than a turn.
            self._later(0.0, partial(self._count_turn, batch, turn + 1))
        elif released := [key for key in batch if self._batches.get(key) is batch]:
            for key in released:
                del self._batches[key]
            self.on_released()


class TableWriter:
    """Writes a table. `later` defers a call. With `all_trees`, every flood tree is written before its source floods.

    `clock` is monotonic, in seconds. `new_parents` holds the sources whose parent has just been replaced.
    """

    def __init__(
        self,
        topology: ForwardingTopology,
        link: Callable[[PeerName], DataPathConnection | None],
        table: ForwardingTable,
        later: Callable[[Callable[[], None]], object],
        *,
        clock: Callable[[], float],
        all_trees: bool = False,
        new_parents: DrainHold[PeerName] | None = None,
        awaited: Container[PeerName] = (),
    ) -> None:
        self.table = table
        self._topology = topology
        self._find_link = link
        self._later = later
        self._clock = clock
        self._pending = False
        self._all_trees = all_trees
        self._new_parents = new_parents
        self._awaited = awaited
        self._flood_sources: dict[PeerName, None] = {}
        self._upstream: dict[PeerName, PeerName | None] = {}
        self._hold_downs: dict[PeerName, float] = {}
        self._changed_links: set[PeerName] = set()
        # While the mesh is sparse, this defers a call to the next turn of the event loop.
        self.call_soon: Callable[[Callable[[], None]], object] | None = None

    def request_write(self, peer: PeerName | None = None) -> None:
        """Schedule a write, because routes or links have changed, or only the link to one peer."""
        if peer is not None and self.call_soon is not None and self._upstream.get(peer) not in (None, peer):
            # Unlisted links come and go all the time, and writing thousands of routes is slow and paced.
            if not self._changed_links:
                self.call_soon(self._write_next_hops)
            self._changed_links.add(peer)
        elif not self._pending:
            self._pending = True
            self._later(self.write_routes)

    def _write_next_hops(self) -> None:
        names, self._changed_links = self._changed_links, set()
        for name in names:
            route = self._make_route(name)._replace(upstream=self._upstream.get(name))
            is_unlisted = route.upstream not in (None, name)
            if not (is_unlisted and isinstance(self.table, TableChain) and self.table.set_next_hop(route)):
                self.request_write()

    def _make_route(self, name: PeerName) -> PeerRoute:
        forwarder = self._find_forwarder(self._topology.unicast(name))
        return PeerRoute(name, forwarder, self._topology.upstream(name), 0.0, name in self._awaited)

    def ensure_flood_tree(self, source: PeerName) -> None:
        """Write the flood tree of a source that is flooding, unless the table has it."""
        if source not in self._flood_sources and not self._pending and self._topology.knows(source):
            self._flood_sources[source] = None
            self._write_flood(source)

    def upstream(self, source: PeerName) -> PeerName | None:
        """Return the neighbour from which the table accepts the frames of `source`.

        The table lags behind the topology, and a host that accepted frames from two neighbours could close a loop.
        """
        return self._upstream.get(source)

    def has_new_parent(self, source: PeerName) -> bool:
        """Return whether a queued frame of `source` may have been accepted from its previous parent."""
        return self._new_parents is not None and source in self._new_parents

    def is_held_down(self, source: PeerName) -> bool:
        """Return whether the table drops the floods of `source`, because its parent has just changed."""
        return source in self._hold_downs and self._clock() < self._hold_downs[source]

    def _apply_hold_downs(self, peers: Sequence[PeerRoute]) -> list[PeerRoute]:
        """Start a hold-down for each source that loses its parent, and return the routes with the current deadlines."""
        now = self._clock()
        deadlines = self._hold_downs = {name: until for name, until in self._hold_downs.items() if until > now}
        parents = {peer.name: peer.upstream for peer in peers}
        for name, previous in self._upstream.items():
            if previous not in (None, parents.get(name)):
                deadlines[name] = now + HOLD_DOWN_S
        return [
            peer._replace(hold_down_until=deadlines[peer.name]) if peer.name in deadlines else peer for peer in peers
        ]

    def write_routes(self) -> None:
        """Write the table now. `request_write` is cheaper."""
        self._pending = False
        topology = self._topology
        names = list(topology.names())
        peers = list(map(self._make_route, names))
        direct = self.table.set_routes(self._apply_hold_downs(peers))
        for name in direct:
            self._hold_downs.pop(name, None)
        previous = self._upstream
        self._upstream = {peer.name: peer.name if peer.name in direct else peer.upstream for peer in peers}
        if self._new_parents is not None:
            self._new_parents.add_keys(
                name for name, parent in previous.items() if parent not in (None, self._upstream.get(name))
            )
        self._flood_sources = dict.fromkeys(names if self._all_trees else filter(topology.knows, self._flood_sources))
        for name in self._flood_sources:
            self._write_flood(name)

    def _write_flood(self, source: PeerName) -> None:
        hops = ((hop, self._find_forwarder(hop)) for hop in self._topology.broadcast(source))
        self.table.set_flood_hops(source, {hop: forwarder for hop, forwarder in hops if forwarder is not None})

    def _find_forwarder(self, hop: PeerName | None) -> Forwarder | None:
        link = None if hop is None else self._find_link(hop)
        return None if link is None else link.forwarder


class TableChain:
    """The tables of all data paths in order of preference, written as one (`KernelForwardingTable`).

    The bridge floods to the port of every data path. Each table holds only the next hops of its own data path, so no
    neighbour receives two copies. A next hop that the kernel has ceased to serve is in `handovers`, with the source,
    until the copies that were queued before have been read. The tables must be written again when it is released.
    """

    def __init__(self, tables: Sequence[ForwardingTable], ourself: PeerName, later: Later) -> None:
        self.tables = tables
        self._kernel_tables = [table for table in tables if isinstance(table, KernelForwardingTable)]
        self._user_tables = [table for table in tables if isinstance(table, UserSpaceForwardingTable)]
        self._sparse_tables = [table for table in tables if isinstance(table, SparseTable)]
        self._ourself = ourself
        # For each source, the next hops that the kernel served when they were last written.
        self._kernel_hops: dict[PeerName, set[PeerName]] = {}
        self.handovers = DrainHold[tuple[PeerName, PeerName]](later)

    def set_mac_owner(self, mac: bytes, owner: PeerName | None) -> None:
        for table in self.tables:
            table.set_mac_owner(mac, owner)

    def read_last_seen(self, mac: bytes) -> float:
        return max(table.read_last_seen(mac) for table in self.tables)

    def set_routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        names = {peer.name for peer in peers}
        self._kernel_hops = {source: hops for source, hops in self._kernel_hops.items() if source in names}
        if self._kernel_tables:
            # The kernel may have inherited next hops from the previous router.
            self._track_kernel_hops(self._ourself, names)
            # Otherwise both would serve a next hop that the kernel takes over, until the later table is written.
            for user_table in self._user_tables:
                user_table.clear_flood_hops(self._ourself)
        direct: set[PeerName] = set()
        for table in self.tables:
            # If two tables accepted a source from different neighbours, a flood could loop.
            peers = [
                peer._replace(upstream=peer.name, hold_down_until=0.0) if peer.name in direct else peer
                for peer in peers
            ]
            direct.update(table.set_routes(peers))
        return direct

    def set_flood_hops(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        next_hops = hops.keys()
        for table in self._kernel_tables:
            table.set_flood_hops(source, hops)
            if source == self._ourself:
                hops = {hop: forwarder for hop, forwarder in hops.items() if not table.floods_to(source, hop)}
        self._track_kernel_hops(source, next_hops)
        if source == self._ourself and any((source, hop) in self.handovers for hop in hops):
            return  # `set_routes` has left our floods to the frame router.
        for user_table in self._user_tables:
            user_table.set_flood_hops(source, hops)

    def set_next_hop(self, peer: PeerRoute) -> bool:
        results = [table.set_next_hop(peer) for table in self._sparse_tables]
        return sum(results) == len(self.tables)

    def take_relayed(self) -> list[PeerName]:
        return [name for table in self._sparse_tables for name in table.take_relayed()]

    def may_have_flooded(self, source: PeerName, hop: PeerName) -> bool:
        """Return whether the kernel may have sent a queued flood of this source to the neighbour."""
        return self.floods_to(source, hop) or (source, hop) in self.handovers

    def floods_to(self, source: PeerName, hop: PeerName) -> bool:
        return any(table.floods_to(source, hop) for table in self._kernel_tables)

    def _track_kernel_hops(self, source: PeerName, candidates: Collection[PeerName]) -> None:
        """Record which next hops the kernel serves, and begin the handover of those that it has ceased to serve."""
        before = self._kernel_hops.get(source, set())
        if not (self._kernel_tables and (before or candidates)):
            return
        served = self._kernel_hops[source] = {hop for hop in before.union(candidates) if self.floods_to(source, hop)}
        self.handovers.add_keys((source, hop) for hop in before - served)
