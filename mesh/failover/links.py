"""Failover for all links of a router: one timer for the busy ones, and their withdrawal from the topology. Sans-IO.

A withdrawn link keeps its connection, but is left out of our entry. Every release then computes the same routes without
it, for frames and for gossip. Idle links have no timer and get no probes, unless a heartbeat is missed or they lead out
through NAT, where only this host can renew a mapping.

A link is probed in every tick while it sends frames and receives neither frames nor receipts, and otherwise once a
second while it is in use, or less often in a large mesh. Floods count as use only on a data path with few links, or
with per-peer VXLAN. A verdict waits at most 5 s.

A withdrawal's broadcast is repeated, since Weave Net relays it only once it has new routes. If the direct echo of a
withdrawn link does not return, the dialer dials again with the feature `Replaces`, and towards Weave Net the acceptor
does too. The old connection stays until the new one is admitted.
Source: docs/protocol/failover.md.
"""

from collections import Counter
from collections.abc import Callable, Sequence

from mesh.base.context import Context
from mesh.base.errors import MeshError
from mesh.base.names import PeerName
from mesh.base.probing import Probed, ProbeKind
from mesh.base.timers import CoalescedCall, Timer, interval_scale
from mesh.failover.echo import ECHO_CHANNEL, decode_echo, encode_echo
from mesh.failover.link import MonitoredLink, Relays
from mesh.failover.sleep import LevelLimits
from mesh.failover.status import LinkState, ProbeStatus
from mesh.peering.connection_maker import ConnectionMaker
from mesh.peering.discovery import with_port
from mesh.session.connection import Connection
from mesh.session.messages import Tag, encode_gossip_unicast
from mesh.topology.gossip import TopologyGossip
from mesh.topology.links import ListedLink
from mesh.topology.local_router import LocalRouter

# The idle links through NAT that one round probes. Further ones take turns.
_NAT_PROBES = 8
# All links of a sparse mesh together get at most this many samples in a second.
_SPARSE_SAMPLES_PER_S = 20


class Failover:
    """The links that failure detection monitors: those whose data paths have probers.

    `is_translated(neighbour)` returns whether that neighbour sees us behind NAT.
    """

    def __init__(
        self,
        router: LocalRouter,
        gossip: TopologyGossip,
        maker: ConnectionMaker,
        is_translated: Callable[[PeerName], bool],
        context: Context,
    ) -> None:
        self._router, self._topology, self._gossip, self._maker = router, router.topology, gossip, maker
        self._context = context
        self._scheduler, self._timing = context.scheduler, context.timing
        self.ourself = router.config.name
        self._links: dict[PeerName, MonitoredLink] = {}
        self._busy: dict[MonitoredLink, None] = {}
        self._timer: Timer | None = None
        self._due_at = 0.0
        self._withdrawn: dict[MonitoredLink, ListedLink] = {}
        self._is_translated = is_translated
        self._nat_turn = 0
        self.sleep_limits = LevelLimits(context)
        self._nat_round = CoalescedCall(self._scheduler, self._timing.nat_probe, self._probe_nat_links)
        # For connections that have sent gossip: their `bytes_out` after it.
        self._gossip_ends: dict[Connection, int] = {}
        self._gossip_check = CoalescedCall(self._scheduler, self._timing.gossip_check, self._check_gossip)
        # The addresses that are dialled beside a stalled connection, each with its link and the attempt's deadline.
        self._redials: dict[str, tuple[MonitoredLink, float]] = {}
        # How often links became "silent" or "withdrawn", and how often a data path was "bypassed" for a later one.
        self.counts = Counter(silent=0, withdrawn=0, bypassed=0)
        # Called with the peer's name after each change of a link's state. `revision` grows with each.
        self.listeners: list[Callable[[PeerName], None]] = []
        self.revision = 0
        # Called with the peer's name when a link's probes begin to be overdue.
        self.on_suspected: Callable[[PeerName], None] = lambda name: None
        # Called with the peer's name when a connection that is not established has answered `request_echo`.
        self.on_pending_echo: Callable[[PeerName], None] = lambda name: None
        # Called with any connection whose own router has returned an echo.
        self.on_direct_echo: Callable[[Connection], None] = lambda connection: None
        # Called with the name of any peer that has returned an echo, also through a relay.
        self.echo_listeners: list[Callable[[PeerName], None]] = []

    def stop(self) -> None:
        """Cancel all timers."""
        for timer in (self._timer, self._nat_round, self._gossip_check):
            if timer is not None:
                timer.cancel()

    # --- status ---

    def find_link(self, name: PeerName) -> MonitoredLink | None:
        """The link to a neighbour; None if it is not established."""
        return self._links.get(name)

    def read_status(self, name: PeerName) -> ProbeStatus | None:
        """The state of the link to a neighbour; None if it is not established."""
        link = self._links.get(name)
        return None if link is None else link.read_status()

    def is_silent(self, name: PeerName) -> bool:
        """Whether no UDP data path to this neighbour works, or ever did."""
        link = self._links.get(name)
        return link is None or link.detector.is_silent

    def tolerates_slow_heartbeats(self, name: PeerName) -> bool:
        """Whether the link to a neighbour works, and has not recently failed with slow heartbeats."""
        return name in self._links and self._links[name].tolerates_slow_heartbeats

    def is_stalled(self, connection: Connection) -> bool:
        """Whether nothing is answered on a connection's link, not even over TCP."""
        link = self._links.get(connection.name)
        return link is not None and link.connection is connection and link.is_stalled

    def is_dormant(self, name: PeerName) -> bool:
        """Whether the link to a neighbour works, and has long carried no frames."""
        return name in self._links and self._links[name].is_dormant

    def find_relays(self, name: PeerName) -> Relays:
        """The neighbours with working links from which the fewest usable links lead to a peer, without our own."""
        if name in self._router.neighbours:
            return self._search_hops({name}, without=name)
        # The routes do not use an unlisted link, and lead all the way to its peer.
        hop = self._router.neighbours.get(self._router.routes.unicast_all.get(name, name))
        return Relays([hop] if hop else [], adjacent=True)

    def find_detours(self, relay: PeerName) -> Sequence[Connection]:
        """The neighbours with working links that lead around a relay, to any of the peers that we reach through it."""
        relayed = self._router.routes.list_relayed_by(relay) if relay in self._router.neighbours else set()
        return self._search_hops(relayed, without=relay).hops

    def _search_hops(self, level: set[PeerName], *, without: PeerName) -> Relays:
        seen, adjacent = {self.ourself, without, *level, *self._router.routes.leaves}, True
        next_hops = self._router.routes.unicast
        while level:
            level = {other for peer in level for other in self._router.routes.list_neighbours(peer)} - seen
            routed = [self._links.get(name) for name in sorted(level) if next_hops.get(name) == name]
            if hops := [link.connection for link in routed if link and link.state is LinkState.UP]:
                return Relays(hops, adjacent)
            seen, adjacent = seen | level, False
        return Relays((), adjacent=False)

    def _is_routed(self, link: MonitoredLink) -> bool:
        connection = link.connection
        return connection.is_unlisted or self._router.routes.unicast.get(connection.name) == connection.name

    # --- calls from the router ---

    def on_established(self, connection: Connection) -> None:
        probers = connection.overlay.list_probers() if isinstance(connection.overlay, Probed) else ()
        if not probers:
            return
        link = self._links[connection.name] = MonitoredLink(self, connection, probers, self._context)
        for prober in probers:
            prober.attach(link)
        if any(any(prober.take_activity()) for prober in probers) or link.detector.is_silent:
            self.activate(link)
        if connection.is_unlisted:
            self._nat_round.request()

    def on_listing_changed(self, connection: Connection) -> None:
        """Follow a link that has become listed or unlisted. Neither leaves it withdrawn."""
        link = self._links.get(connection.name)
        if link is not None and self._withdrawn.pop(link, None) is not None:
            link.state, connection.withdrawn = LinkState.SILENT, False
        self._notify_listeners(connection.name)

    def on_closed(self, connection: Connection) -> None:
        """Forget a connection that has left the mesh."""
        self._gossip_ends.pop(connection, None)
        if (link := self._links.pop(connection.name, None)) is not None:
            if link.sleep is not None:
                link.sleep.on_closed()
            self._busy.pop(link, None)
            self._withdrawn.pop(link, None)
            self._redials = {address: redial for address, redial in self._redials.items() if redial[0] is not link}
            if link.has_tcp_carrier:
                # Its release closes a connection whose UDP is on hold, which a stalled peer does not notice.
                self._gossip.announce_withdrawal(connection.name)

    def on_routes_changed(self) -> None:
        for name, link in [(name, link) for name, link in self._links.items() if link.state is not LinkState.UP]:
            link.on_routes_changed(reachable=name in self._router.routes.unicast)
        if self._links:
            self._nat_round.request()

    def on_echo(self, connection: Connection, origin: PeerName, message: bytes) -> None:
        """Handle a message of the echo channel. Raises ProtocolError."""
        kind, peer = decode_echo(message)
        if kind is ProbeKind.REPLY and peer == connection.name:
            self.on_direct_echo(connection)
        # An echo that turns back at the first hop says nothing of a peer behind it.
        if kind is ProbeKind.REPLY and peer in (origin, connection.name):
            for on_reply in self.echo_listeners:
                on_reply(peer)
        if kind is ProbeKind.REQUEST:
            reply = encode_echo(ProbeKind.REPLY, self.ourself)
            connection.send(Tag.GOSSIP_UNICAST, encode_gossip_unicast(ECHO_CHANNEL, self.ourself, origin, reply))
            # Our gossip leaves a link only when we withdraw it ourselves.
            self.check_link(origin)
        elif origin in (peer, self.ourself) and (link := self._links.get(peer)) is not None:
            link.on_echo_returned(direct=connection is link.connection, looped=origin == self.ourself)
        elif origin == peer == connection.name:
            self.on_pending_echo(peer)

    def on_sleep_offer(self, connection: Connection, message: bytes) -> None:
        """Handle a neighbour's offer of sleep, or its withdrawal. Raises ProtocolError."""
        link = self._links.get(connection.name)
        if link is not None and link.sleep is not None:
            link.sleep.on_offer(message)

    def request_echo(self, connection: Connection, peer: PeerName | None = None) -> None:
        """Ask a neighbour's router for a sign of life, or that of a `peer` to which it relays."""
        assert connection.features is not None
        peer = connection.name if peer is None else peer
        is_looped = connection.is_weave_net and peer == connection.name
        kind, destination = (ProbeKind.REPLY, self.ourself) if is_looped else (ProbeKind.REQUEST, peer)
        connection.send(
            Tag.GOSSIP_UNICAST, encode_gossip_unicast(ECHO_CHANNEL, self.ourself, destination, encode_echo(kind, peer))
        )

    def on_gossip_sent(self, connection: Connection) -> None:
        """Probe the link if TCP does not acknowledge this message soon; it may carry no frames that show a fault."""
        self._gossip_ends.setdefault(connection, connection.bytes_out)
        self._gossip_check.request()

    def set_tcp_carrier(self, name: PeerName, carries: bool) -> None:
        """Keep a link listed while its control connection carries the frames, even though UDP is silent."""
        if (link := self._links.get(name)) is not None:
            link.set_tcp_carrier(carries)

    def on_tcp_frames(self, name: PeerName) -> None:
        """Note that a control connection has just carried frames, which no prober counts."""
        if (link := self._links.get(name)) is not None:
            link.tcp_used_at = self._scheduler.now()

    def on_keepalives_missed(self, name: PeerName) -> None:
        """Check a control connection that carries the frames, and on which nothing has arrived for seconds."""
        if (link := self._links.get(name)) is not None:
            link.on_keepalives_missed()

    def is_redial_obsolete(self, address: str) -> bool:
        """Whether the stream that has just been opened was to replace a connection that has recovered since."""
        link, deadline = self._redials.pop(address, (None, 0.0))
        return link is not None and not link.is_stalled and self._scheduler.now() <= deadline

    # --- calls from links ---

    def activate(self, link: MonitoredLink) -> None:
        """Tick a link until it is idle."""
        if link.connection.active:
            self._busy[link] = None
            self._schedule_tick()

    def check_link(self, name: PeerName) -> None:
        """Probe the link to a neighbour, even if it is idle."""
        if (link := self._links.get(name)) is not None:
            link.detector.request_probe()
            self.activate(link)

    def set_state(self, link: MonitoredLink, state: LinkState) -> None:
        """Change a link's state, and our topology entry with it."""
        connection, previous, link.state = link.connection, link.state, state
        connection.withdrawn = state is LinkState.WITHDRAWN
        if connection.withdrawn:
            self.counts["withdrawn"] += 1
            connection.log("link withdrawn: a relay carries its frames")
            self._withdraw_link(link)
        elif previous is LinkState.WITHDRAWN:
            connection.log("link works again" if state is LinkState.UP else "link listed again: no relay is left")
            self._topology.restore_link(self._withdrawn.pop(link))
            self._router.request_routes()
            self._gossip.announce_now()
        elif state is LinkState.SILENT:
            self.counts["silent"] += 1
            connection.log(f"link is silent: {link.explain_silence()}")
            if link.is_stalled and not connection.is_unlisted:
                # Only the other links show whether the peer has failed, or our uplink.
                self._check_all_links()
        else:
            connection.log("link works again")
        self._notify_listeners(connection.name)

    def _notify_listeners(self, name: PeerName) -> None:
        self.revision += 1
        for listener in self.listeners:
            listener(name)

    def _withdraw_link(self, link: MonitoredLink) -> None:
        name = link.connection.name
        self._withdrawn[link] = self._topology.ourself.links[name]
        self._topology.delete_link(name)
        self._router.request_routes()
        self._gossip.announce_withdrawal(name)
        # Links often fail together, and the routes would otherwise try one after the other.
        self._check_all_links()

    def _check_all_links(self) -> None:
        for name in self._router.neighbours:
            self.check_link(name)

    def redial(self, link: MonitoredLink) -> None:
        """Dial beside a stalled connection: a gateway may have lost its state, or the peer's TCP backs off for long."""
        connection, config = link.connection, self._router.config
        if connection.is_unlisted and not connection.punched:
            # Further frames will have it dialled again.
            connection.close(MeshError("the link does not answer"))
            return
        if connection.punched or not (connection.outbound or (config.discovery and not link.peer_detects)):
            return
        address = connection.address if connection.outbound else with_port(connection.address, config.port)
        # The link may have moved from the given address to a network that has now failed.
        book, given = self._maker.book, self._maker.find_direct_address(connection.name) or address
        for alternative in dict.fromkeys((*book.list_alternatives(address), *book.list_alternatives(given))):
            book.on_disconnected(connection, alternative)
            self._redials[alternative] = link, self._scheduler.now() + self._timing.dial_timeout
            self._maker.dial_again(alternative)

    # --- timers ---

    def _schedule_tick(self) -> None:
        if self._timer is None:
            self._due_at = self._scheduler.now() + self._timing.probe_tick
            self._timer = self._scheduler.call_later(self._timing.probe_tick, self._tick_links)

    def _tick_links(self) -> None:
        now = self._scheduler.now()
        late = now - self._due_at > self._timing.probe_tick
        links, self._busy, self._timer = self._busy, {}, None
        # Samples only measure links that are known to work, so many such links share them.
        interval = self._timing.probe_sample * interval_scale(len(links))
        if self._router.density.is_sparse:
            # Thousands of links may take turns at being busy.
            interval = max(interval, len(self._links) / _SPARSE_SAMPLES_PER_S)
        for link in links:
            bypasses, routed = link.detector.bypasses, self._is_routed(link)
            if link.connection.active and link.tick(now, routed=routed, late=late, sample_interval=interval):
                self.activate(link)
            self.counts["bypassed"] += link.detector.bypasses - bypasses

    def _probe_nat_links(self) -> None:
        # NAT traversal keeps the mappings of punched links alive.
        dialled = (
            name for name, link in self._links.items() if link.connection.outbound and not link.connection.punched
        )
        names = list(filter(self._is_translated, dialled))
        for _ in names[:_NAT_PROBES]:
            self._nat_turn = (self._nat_turn + 1) % len(names)
            self._links[names[self._nat_turn]].refresh_mapping()
        if names:
            self._nat_round.request()

    def _check_gossip(self) -> None:
        ends, self._gossip_ends = self._gossip_ends, {}
        for connection, end in ends.items():
            if connection.active and not connection.is_acknowledged(end):
                self.check_link(connection.name)
