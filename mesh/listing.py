"""Decides which links are listed in this router's topology entry, and which unlisted ones carry frames. Sans-IO.

Theory of operation. A listed link carries gossip, floods and the frames of other peers. An *unlisted* link carries only
unicast frames for its other end, which delivers them from any neighbour, so it can close no loop. It has the same keys,
data paths and probes. If either end finds it silent, both use the routes again, and nobody else needs to know.

A link is listed while either end *wants* that, so the ends cannot disagree for longer than a message takes. In a full
mesh (`mesh.topology.density`), a router wants all its links. In a sparse one:

    a router wants a link                                       until
    that it has dialled to a peer to which no route leads       either end is crowded, and it wants enough others
    while it has fewer listed links than its degree             the same
    to one of its few direct peers                              the same
    between crowded peers with few common neighbours            the link ends, since it joins two sites
    that leads to the larger part of a divided topology         the link ends

A peer is *crowded* if it lists more than twice the degree, as all do when the mesh becomes sparse. Each router then
keeps half the degree at random, and such a graph is connected and shallow. An unlisted link that has long been idle is
given up in two steps, so that no frame is in flight when it closes.

    LISTING   u8 flags, then the receiver's address as the sender sees it, which an entry would otherwise show

Source: docs/protocol/extensions.md, "Unlisted links".
"""

from collections.abc import Callable
from dataclasses import dataclass
from enum import IntFlag
from typing import Protocol

from mesh.base.context import Context
from mesh.base.errors import GoodbyeError, MeshError, ProtocolError
from mesh.base.extensions import SPARSE_FEATURE, UNLISTED_FEATURE
from mesh.base.names import PeerName
from mesh.failover.status import LinkState
from mesh.gossip.channels import Channels
from mesh.nat.interfaces import TraversingRouter
from mesh.nat.traversal import NatTraversal
from mesh.session.connection import Connection
from mesh.session.messages import ExtensionTag
from mesh.topology.gossip import TopologyGossip

_MAX_MESSAGE_BYTES = 80


class ListingFlag(IntFlag):
    """What one end says about a link."""

    WANTED = 1
    SILENT = 2  # its data paths do not answer
    IDLE = 4  # it is about to be closed


_NO_FLAGS = ListingFlag(0)


class ListingRouter(TraversingRouter, Protocol):
    """What the listing needs of `mesh.router.Router`, where the members are documented."""

    nat: NatTraversal

    @property
    def neighbours(self) -> dict[PeerName, Connection]: ...


@dataclass(slots=True, eq=False, repr=False)
class _Link:
    """A connection, and what both ends have last said about it."""

    connection: Connection
    ours: ListingFlag
    theirs: ListingFlag
    # Whether it is wanted for good: it joins sites or a divided topology, or its peer knows no unlisted links.
    is_pinned: bool
    # Such a link keeps its frames when it is listed, since the routes follow only seconds later.
    was_unlisted: bool = False


class LinkListing:
    """The listing of one router's links."""

    def __init__(self, router: ListingRouter, gossip: TopologyGossip, channels: Channels, context: Context) -> None:
        self._router, self._topology, self._gossip, self._channels = router, router.topology, gossip, channels
        self._scheduler, self._rng, self._timing, self._limits, _ = context
        self._discovery, self._book = router.connection_maker.discovery, router.connection_maker.book
        self._links: dict[PeerName, _Link] = {}
        # The peers whose frames take the link to them, whatever the routes are.
        self.direct: set[PeerName] = set()
        # Called with a peer that has entered or left `direct`.
        self.on_direct_changed: Callable[[PeerName], None] = lambda name: None
        # This grows whenever an unlisted link is added, removed or changed.
        self.revision = 0
        router.failover.listeners.append(self._on_state_changed)

    # --- events of connections ---

    def wants_listing(self, connection: Connection, replaced: Connection | None) -> bool:
        """Whether we want a connection listed that is being admitted, in place of another one or not."""
        name = connection.name
        if not self._router.density.is_sparse or (replaced is not None and not replaced.is_unlisted):
            return True
        # The acceptor must not decide: a restarted router dials many peers before their routes lead to it.
        is_needed = self._discovery.missing_neighbours() > 0 or connection.address in self._book.lasting
        is_needed = is_needed and self._discovery.has_room(name)
        return connection.outbound and (is_needed or name not in self._router.routes.unicast_all)

    def on_added(self, connection: Connection, *, is_wanted: bool, needs_state: bool) -> None:
        """List an admitted connection, unless neither end wants that. With `needs_state`, the peer gets all gossip."""
        assert connection.features is not None
        theirs = _NO_FLAGS if UNLISTED_FEATURE in connection.features.raw else ListingFlag.WANTED
        is_older = SPARSE_FEATURE not in connection.features.raw
        # A handshake without our offer has told the peer that we want the link.
        is_wanted |= is_older or not connection.is_unlisted
        link = self._links[connection.name] = _Link(connection, ListingFlag(is_wanted), theirs, is_pinned=is_older)
        if connection.is_unlisted and not is_older:
            self._send_flags(link)
        if connection.active and (is_wanted or theirs):
            self._list_link(connection, needs_state=needs_state)
        else:
            link.was_unlisted = True
            self.revision += 1

    def on_established(self, connection: Connection) -> None:
        if not connection.is_unlisted:
            self._topology.establish_link(connection.name)
            self._router.request_routes()
            self._gossip.send_early_entry([connection.name])
            self._gossip.announce()
        self._on_state_changed(connection.name)

    def on_closed(self, connection: Connection) -> None:
        self.revision += connection.is_unlisted
        self._links.pop(connection.name, None)
        if self._router.neighbours.pop(connection.name, None):
            self._topology.delete_link(connection.name)
        self._set_direct(connection.name, False)

    def on_message(self, connection: Connection, payload: bytes) -> None:
        """Handle a LISTING message. Raises ProtocolError."""
        if not 0 < len(payload) <= _MAX_MESSAGE_BYTES:
            raise ProtocolError(f"listing message of {len(payload)} bytes")
        link = self._links[connection.name]
        link.theirs = ListingFlag(payload[0] & sum(ListingFlag))
        self._router.nat.on_address_seen(connection, payload[1:].decode(errors="replace"))
        self._apply_flags(link)
        if link.theirs & ListingFlag.IDLE:
            self._set_flag(link, ListingFlag.IDLE, True)

    def _on_state_changed(self, name: PeerName) -> None:
        if (link := self._links.get(name)) is not None and link.was_unlisted:
            monitored = self._router.failover.find_link(name)
            self._set_flag(link, ListingFlag.SILENT, monitored is not None and monitored.state is not LinkState.UP)
            self._apply_flags(link)

    # --- decisions ---

    def review(self) -> None:
        """Decide which links we want. Call it after each change of the routes."""
        if not self._router.density.is_sparse:
            for link in list(self._links.values()):
                self._set_flag(link, ListingFlag.WANTED, True)
            return
        self._release_crowded_links()
        routes, missing = self._router.routes.unicast_all, self._discovery.missing_neighbours()
        # If the larger part acted too, all peers would list their links to one that has lost its power.
        if 2 * len(routes) <= len(self._topology):
            for link in self._draw_unlisted(1, lambda name: name not in routes):
                link.is_pinned = True
                self._set_flag(link, ListingFlag.WANTED, True)
        for link in self._draw_unlisted(missing, self._discovery.has_room) if missing > 0 else ():
            self._set_flag(link, ListingFlag.WANTED, True)

    def _draw_unlisted(self, count: int, suits: Callable[[PeerName], bool]) -> list[_Link]:
        names = list(filter(suits, sorted(self.direct - self._router.neighbours.keys())))
        return [self._links[name] for name in self._rng.sample(names, min(count, len(names)))]

    def _release_crowded_links(self) -> None:
        degree, neighbours = self._router.density.degree or 0, self._router.neighbours
        most = degree * self._limits.degree_slack
        links = [link for link in map(self._links.__getitem__, neighbours) if link.ours & ListingFlag.WANTED]
        surplus, kept, leaves = [], 0, self._router.routes.leaves
        for link in links:
            connection = link.connection
            degrees = len(neighbours), self._discovery.degree_of(connection.name)
            if min(degrees) > most and self._count_common_neighbours(connection.name) < degree:
                link.is_pinned = True
            if not link.is_pinned and max(degrees) > most:
                surplus.append(link)
            elif connection.name not in leaves:
                kept += connection.established and not connection.withdrawn
        self._rng.shuffle(surplus)
        surplus.sort(key=lambda link: link.connection.name in leaves)
        surplus.sort(key=lambda link: link.connection.withdrawn or not link.connection.established)
        for link in surplus[max(0, (degree + 1) // 2 - kept) :]:
            self._set_flag(link, ListingFlag.WANTED, False)

    def _count_common_neighbours(self, name: PeerName) -> int:
        entry = self._topology.get(name)
        return len(self._router.neighbours.keys() & (entry.links if entry else ()))

    def close_idle_links(self) -> None:
        """Give up the unlisted links that we have dialled, and that have long carried no frames. Call it regularly."""
        oldest = self._scheduler.now() - self._timing.unlisted_idle
        for name, link in list(self._links.items()):
            connection = link.connection
            is_ours = connection.outbound and connection.address not in self._book.lasting
            if connection.is_unlisted and is_ours and connection.opened_at <= oldest:
                monitored = self._router.failover.find_link(name)
                if monitored is None or monitored.detector.unicast_at <= oldest:
                    self._set_flag(link, ListingFlag.IDLE, True)

    # --- effects ---

    def _set_flag(self, link: _Link, flag: ListingFlag, is_set: bool) -> None:
        if bool(link.ours & flag) == is_set:
            return
        link.ours ^= flag
        if flag is ListingFlag.IDLE:
            link.connection.close_after_goodbye(GoodbyeError("the link was idle"), self._timing.unlisted_linger)
        self._send_flags(link)
        self._apply_flags(link)

    def _send_flags(self, link: _Link) -> None:
        link.connection.send(ExtensionTag.LISTING, bytes((link.ours,)) + link.connection.address.encode())

    def _apply_flags(self, link: _Link) -> None:
        connection, flags = link.connection, link.ours | link.theirs
        if not connection.active:
            return
        is_wanted, config = bool(flags & ListingFlag.WANTED), self._router.config
        if is_wanted and connection.is_unlisted and config.is_at_limit(len(self._router.neighbours)):
            connection.close(MeshError(f"Connection limit reached ({config.conn_limit})"))
        elif is_wanted and connection.is_unlisted:
            self._list_link(connection, needs_state=self.lacks_state(connection))
        elif not is_wanted and not connection.is_unlisted:
            link.was_unlisted = True
            self._unlist_link(connection)
        works = connection.active and connection.established and not flags & ~ListingFlag.WANTED
        self._set_direct(connection.name, link.was_unlisted and works)

    def _set_direct(self, name: PeerName, is_direct: bool) -> None:
        if is_direct != (name in self.direct):
            self.direct ^= {name}
            self.revision += 1
            self.on_direct_changed(name)
            if name in self._router.awaited:
                self._router.awaited.review()

    def lacks_state(self, connection: Connection) -> bool:
        """Whether a peer may have missed gossip.

        A restarted one has, even if its previous incarnation still seems reachable. If several restart, a relay may
        lack our state too.
        """
        name, router = connection.name, self._router
        entry = self._topology.get(name)
        assert connection.features is not None
        # The routes may still have a peer that was removed a moment ago.
        is_reached = (
            entry is not None and entry.uid in (0, connection.features.uid) and name in router.routes.unicast_all
        )
        return not is_reached or name in router.awaited

    def _list_link(self, connection: Connection, *, needs_state: bool) -> None:
        name, router = connection.name, self._router
        connection.is_unlisted, router.neighbours[name] = False, connection
        # Peers dial the address of an outbound link, but nothing accepts TCP at that of a punched one.
        self._topology.add_link(name, connection.address, connection.outbound and not connection.punched)
        if connection.established:
            self._topology.establish_link(name)
            self._gossip.send_early_entry([name])
        if needs_state:
            connection.was_sent_full_state = True
            self._channels.send_full_state(connection)
        self._announce_change(connection)

    def _unlist_link(self, connection: Connection) -> None:
        connection.is_unlisted = True
        del self._router.neighbours[connection.name]
        self._topology.delete_link(connection.name)
        self._announce_change(connection)

    def _announce_change(self, connection: Connection) -> None:
        self._router.request_routes()
        self._gossip.announce(connection.name)
        if connection.active and self._links[connection.name].was_unlisted:
            self._router.failover.on_listing_changed(connection)
            self._router.connection_maker.request_search()
