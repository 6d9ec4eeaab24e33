"""Keeps a forwarding table up to date when routes, links or addresses change.

Next hops of all known peers are written as a whole after every change of routes or links. A flood tree costs a search,
so sleeve's core gets it when its source first floods. The kernel gets all trees, since it must be able to do without
the router. Source: docs/protocol/topology.md, "Routes".
"""

from collections.abc import Callable, Collection, Mapping, Sequence
from typing import Protocol

from mesh.base.names import PeerName
from mesh.overlay.interfaces import Forwarder, ForwardingTable, KernelForwardingTable, PeerRoute, Topology


class Link(Protocol):
    """A link to a neighbour."""

    @property
    def forwarder(self) -> Forwarder | None:
        """The data path in use, or None. It may refuse some frames."""


class TableWriter:
    """Writes a table. `later` calls a function after the current events have been handled.

    `all_trees`: write the flood tree of every source before it floods.
    """

    def __init__(
        self,
        topology: Topology,
        link: Callable[[PeerName], Link | None],
        table: ForwardingTable,
        later: Callable[[Callable[[], None]], object],
        *,
        all_trees: bool = False,
    ) -> None:
        self.table = table
        self._topology = topology
        self._link = link
        self._later = later
        self._pending = False
        self._all_trees = all_trees
        self._flooding: dict[PeerName, None] = {}
        self._upstream: dict[PeerName, PeerName | None] = {}

    def request(self) -> None:
        """Routes or links changed."""
        if not self._pending:
            self._pending = True
            self._later(self._write)

    def flooded(self, source: PeerName) -> None:
        """A frame of `source` is being flooded."""
        if source not in self._flooding and not self._pending and self._topology.knows(source):
            self._flooding[source] = None
            self._write_flood(source)

    def upstream(self, source: PeerName) -> PeerName | None:
        """The neighbour from which the table accepts the frames of `source`.

        The table lags behind the topology, and a host that accepted frames from two neighbours could close a loop.
        """
        return self._upstream.get(source)

    def _write(self) -> None:
        self._pending = False
        topology = self._topology
        names = list(topology.names())
        peers = [PeerRoute(name, self._forwarder(topology.unicast(name)), topology.upstream(name)) for name in names]
        direct = self.table.routes(peers)
        self._upstream = {peer.name: peer.name if peer.name in direct else peer.upstream for peer in peers}
        self._flooding = dict.fromkeys(names if self._all_trees else filter(topology.knows, self._flooding))
        for name in self._flooding:
            self._write_flood(name)

    def _write_flood(self, source: PeerName) -> None:
        hops = ((hop, self._forwarder(hop)) for hop in self._topology.broadcast(source))
        self.table.flood(source, {hop: forwarder for hop, forwarder in hops if forwarder is not None})

    def _forwarder(self, hop: PeerName | None) -> Forwarder | None:
        link = None if hop is None else self._link(hop)
        return None if link is None else link.forwarder


class TableChain:
    """The tables of all data paths in order of preference, written as one (`KernelForwardingTable`).

    The bridge floods to the port of every data path. Each table holds only the next hops of its own data path, so no
    neighbour receives two copies.
    """

    def __init__(self, tables: Sequence[ForwardingTable], ourself: PeerName) -> None:
        self.tables = tables
        self._kernel_tables = [table for table in tables if isinstance(table, KernelForwardingTable)]
        self._ourself = ourself

    def address(self, mac: bytes, owner: PeerName | None) -> None:
        for table in self.tables:
            table.address(mac, owner)

    def seen(self, mac: bytes) -> float:
        return max(table.seen(mac) for table in self.tables)

    def routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        direct: set[PeerName] = set()
        for table in self.tables:
            # If two tables accepted a source from different neighbours, a flood could loop.
            peers = [peer._replace(upstream=peer.name) if peer.name in direct else peer for peer in peers]
            direct.update(table.routes(peers))
        return direct

    def flood(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        for table in self.tables:
            table.flood(source, hops)
            if source == self._ourself and table in self._kernel_tables:
                hops = {hop: forwarder for hop, forwarder in hops.items() if not self.serves(source, hop)}

    def serves(self, source: PeerName, hop: PeerName) -> bool:
        return any(table.serves(source, hop) for table in self._kernel_tables)


class TwoTables:
    """The kernel's table and sleeve's, written as one (`mesh.overlay.interfaces.ForwardingTable`).

    The bridge floods to both ports. Each table has only the next hops of its own data path, so none gets two copies.
    """

    def __init__(self, kernel: KernelForwardingTable, sleeve: ForwardingTable, ourself: PeerName) -> None:
        self._kernel = kernel
        self._sleeve = sleeve
        self._ourself = ourself

    def address(self, mac: bytes, owner: PeerName | None) -> None:
        self._kernel.address(mac, owner)
        self._sleeve.address(mac, owner)

    def seen(self, mac: bytes) -> float:
        return max(self._kernel.seen(mac), self._sleeve.seen(mac))

    def routes(self, peers: Sequence[PeerRoute]) -> Collection[PeerName]:
        direct = self._kernel.routes(peers)
        self._sleeve.routes([peer._replace(upstream=peer.name) if peer.name in direct else peer for peer in peers])
        return direct

    def flood(self, source: PeerName, hops: Mapping[PeerName, Forwarder]) -> None:
        self._kernel.flood(source, hops)
        if source == self._ourself:
            hops = {hop: forwarder for hop, forwarder in hops.items() if not self._kernel.serves(source, hop)}
        self._sleeve.flood(source, hops)
