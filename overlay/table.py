"""Keeps a forwarding table up to date when routes, links or addresses change.

Next hops of all known peers are written as a whole after every change of routes or links. A flood tree costs a search,
so it is written when its source first floods, and then after every change. Source: docs/protocol/topology.md, "Routes".
"""

from collections.abc import Callable, Mapping, Sequence
from typing import Protocol

from mesh.names import PeerName
from overlay.groups import MAX_TREES, OTHER_GROUPS, is_for_members
from overlay.interfaces import Forwarder, ForwardingTable, GroupTrees, Topology

Branches = Mapping[bytes, tuple[PeerName, ...]]


class Link(Protocol):
    """A link to a neighbour."""

    @property
    def forwarder(self) -> Forwarder | None:
        """The data path in use, or None. It may refuse some frames."""


class TableWriter:
    """Writes a table. `later` calls a function after the current events have been handled."""

    def __init__(
        self,
        topology: Topology,
        link: Callable[[PeerName], Link | None],
        table: ForwardingTable,
        later: Callable[[Callable[[], None]], object],
    ) -> None:
        self.table = table
        self._topology = topology
        self._link = link
        self._later = later
        self._pending = False
        self._flooding: dict[PeerName, None] = {}
        # For a source of floods: the next hops that get each multicast group's frames (`overlay.groups`).
        self.branches: Callable[[PeerName], Branches] = lambda source: {}
        self._groups: dict[PeerName, Branches] = {}
        self._regrouping = False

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
            if not self._regrouping and self._topology.broadcast(source) and self._groups:
                self._regrouping = True
                self._later(self.regroup)

    def _write(self) -> None:
        self._pending = False
        topology = self._topology
        self.table.routes([(name, self._forwarder(topology.unicast(name))) for name in topology.names()])
        self._flooding = {name: None for name in self._flooding if topology.knows(name)}
        for name in self._flooding:
            self._write_flood(name)
        self.regroup()

    def regroup(self) -> None:
        """Write the next hops of multicast groups. A source has none while Python decides about one of its hops."""
        self._regrouping = False
        before, self._groups = self._groups, {}
        trees, room = {}, MAX_TREES
        for source in dict.fromkeys((self._topology.ourself, *self._flooding)):
            hops = self._topology.broadcast(source)
            forwarders = {hop: forwarder for hop in hops if (forwarder := self._forwarder(hop)) is not None}
            branches = self.branches(source) if hops and len(forwarders) == len(hops) else {}
            if 0 < len(branches) <= room:
                room -= len(branches)
                self._groups[source] = branches
                trees[source] = {group: [forwarders[hop] for hop in each] for group, each in branches.items()}
        if before or trees:
            self.table.groups(trees)

    def members(self, source: PeerName, group: bytes) -> tuple[PeerName, ...] | None:
        """The next hops that get a frame of `source` to this MAC address; None for all."""
        branches = self._groups.get(source)
        if branches is None or not is_for_members(group):
            return None
        return branches.get(group, branches[OTHER_GROUPS])

    def _write_flood(self, source: PeerName) -> None:
        hops = [self._forwarder(hop) for hop in self._topology.broadcast(source)]
        known = [hop for hop in hops if hop is not None]
        self.table.flood(source, known if len(known) == len(hops) else None)

    def _forwarder(self, hop: PeerName | None) -> Forwarder | None:
        link = None if hop is None else self._link(hop)
        return None if link is None else link.forwarder


class TwoTables:
    """The kernel's table and sleeve's, written as one (`overlay.interfaces.ForwardingTable`).

    The bridge floods to both ports. Each table has only the next hops of its own data path, so none gets two copies.
    """

    def __init__(self, kernel: ForwardingTable, sleeve: ForwardingTable, ourself: PeerName) -> None:
        self._kernel = kernel
        self._sleeve = sleeve
        self._ourself = ourself

    def address(self, mac: bytes, owner: PeerName | None) -> None:
        self._kernel.address(mac, owner)
        self._sleeve.address(mac, owner)

    def seen(self, mac: bytes) -> float:
        return max(self._kernel.seen(mac), self._sleeve.seen(mac))

    def routes(self, hops: Sequence[tuple[PeerName, Forwarder | None]]) -> None:
        self._kernel.routes(hops)
        self._sleeve.routes(hops)

    def flood(self, source: PeerName, hops: Sequence[Forwarder] | None) -> None:
        self._kernel.flood(source, hops)
        if hops is not None and source == self._ourself:
            hops = [hop for hop in hops if not hop.in_kernel]
        self._sleeve.flood(source, hops)

    def groups(self, trees: GroupTrees) -> None:
        self._kernel.groups(trees)
        own = trees.get(self._ourself, {})
        slow = {group: [hop for hop in hops if not hop.in_kernel] for group, hops in own.items()}
        self._sleeve.groups({**trees, self._ourself: slow})
