"""Decides which links carry frames over TCP. Sans-IO.

Theory of operation. Routes count hops, so a link over TCP would beat any relay over UDP. It is therefore used only
where nothing else leads to the peer. The links that pass UDP divide the mesh into *components*:

- A link whose UDP has failed for some seconds is requested if its ends are in different components, and no link over
  TCP joins these two yet. A router that is short of CPU time answers no heartbeats either, so a new link has failed
  only if the peer has meanwhile answered several echoes over TCP.
- The request is withdrawn when UDP works again, when the components have merged, or when a link with lower names joins
  them too. All routers order links alike, so of several that were requested at once exactly one stays.

The topology does not show which of its links lack UDP, so their ends broadcast them on the channel `tcp-links`. That is
soft state. While every link passes UDP, nothing is sent and no timer runs.

A dormant link notices a failure late, so whoever has frames for it speeds that up. An end wakes the link, and reports a
stall to the other end through its neighbours. A router that suspects its UDP link to one end alerts the other.
The other connections to another component are *spare*: they stay open to replace it, and send little meanwhile.

A stalled link keeps its frames, but does not count as a path here, so it is given up at once if there is another.
Heartbeats and probes continue over UDP meanwhile. Failover from a dormant link takes at most 2 s from the first frame.
Source: docs/protocol/tcp-frames.md.
"""

from collections.abc import Collection, Iterable, Mapping
from dataclasses import dataclass
from math import inf
from typing import NamedTuple

from mesh.base.errors import ProtocolError
from mesh.base.interfaces import GossipError
from mesh.base.names import NAME_SIZE, PeerName, peer_name_to_bytes
from mesh.base.timers import CoalescedCall, ScaledWait, Scheduler
from mesh.overlay.datapath_selection import DataPathConnection
from mesh.overlay.tcp_path import TcpDataPath, TcpForwarder
from mesh.router import Router

CHANNEL = "tcp-links"
MAX_ANNOUNCED = 1024
_ROW_SIZE = NAME_SIZE + 1
# The first byte of an announcement. The second kind lists only dormant links, and is repeated less often.
_AWAKE, _DORMANT = b"\1", b"\2"

# The two ends of a link, the lower name first.
Link = tuple[PeerName, PeerName]

# The time between two decisions, and between two keep-alives on a link over TCP.
_TICK_S = 0.25
# The interval of decisions while relays serve all links without UDP.
_IDLE_TICK_S = 1.0
# How long a new link waits for UDP; and a link that fell silent, which took another second to notice.
# With the echoes, a new link works within 2 s, when a host that has just booted sends its last ARP request.
_PENDING_WAIT_S = 0.7
_SILENT_WAIT_S = 1.5
# A new link then waits for this many echoes in turn, at most one in each tick. Sleeve needs two round trips.
_PENDING_ECHOES = 3
# The time between two announcements. One is valid for three intervals.
_ANNOUNCE_INTERVAL = ScaledWait(2.0, 0.02)
_DORMANT_ANNOUNCE_S = 60.0
# A link is released once another way has lasted for an interval of announcements and this margin: that way may
# use TCP itself, and its first announcement may have been lost.
_RELEASE_MARGIN_S = 0.5
# A connection that is no longer spare has this long to get a data path, like a new one.
_PREVIOUS_SPARE_WAIT_S = 60.0


def encode_announcement(links: Mapping[PeerName, bool], *, are_dormant: bool = False) -> bytes:
    """Encode our links without UDP. Each is True if it carries frames over TCP."""
    rows = sorted(links.items())[:MAX_ANNOUNCED]
    kind = _DORMANT if are_dormant else _AWAKE
    return kind + b"".join(peer_name_to_bytes(peer) + bytes((over_tcp,)) for peer, over_tcp in rows)


def decode_announcement(message: bytes) -> dict[PeerName, bool] | None:
    """Return the links of an announcement, or None for a message of a later release. Raises ProtocolError."""
    if message[:1] not in (_AWAKE, _DORMANT):
        return None
    count, rest = divmod(len(message) - 1, _ROW_SIZE)
    if rest or count > MAX_ANNOUNCED:
        raise ProtocolError(f"an announcement of links over TCP has {len(message)} bytes")
    rows = (message[at : at + _ROW_SIZE] for at in range(1, len(message), _ROW_SIZE))
    return {PeerName(int.from_bytes(row[:NAME_SIZE])): row[NAME_SIZE] == 1 for row in rows}


def _order_ends(one: PeerName, other: PeerName) -> Link:
    return (one, other) if one < other else (other, one)


class _Announcement(NamedTuple):
    links: Mapping[PeerName, bool]
    expires_at: float
    is_dormant: bool


@dataclass(slots=True)
class _Echoes:
    sent: int = 0
    answered: int = 0


class TcpFallback:
    """The decisions of one router, and the gossiper of the channel (`mesh.base.interfaces.Gossiper`)."""

    def __init__(self, router: Router, path: TcpDataPath, scheduler: Scheduler) -> None:
        self._router = router
        self._path = path
        self._scheduler = scheduler
        # The links without UDP, with the time from which each may be requested.
        self._due_at: dict[PeerName, float] = {}
        # The echoes on each of these links that is not established.
        self._echoes: dict[PeerName, _Echoes] = {}
        # The active links that another way makes needless, and since when.
        self._needless_since: dict[PeerName, float] = {}
        # The neighbours in other components, as of the last decision.
        self._separated: set[PeerName] = set()
        # When each connection was last spare.
        self._spare_at: dict[DataPathConnection, float] = {}
        self._announcements: dict[PeerName, _Announcement] = {}
        self._announced = encode_announcement({})
        self._announced_at = -inf
        self._tick = CoalescedCall(scheduler, _TICK_S, self._on_tick)
        self._channel = router.open_channel(CHANNEL, self)
        path.on_added, path.on_changed = self._on_added, self._on_active_changed
        router.failover.listeners.append(self._watch_link)
        router.failover.on_suspected = self._alert_neighbours
        router.failover.on_pending_echo = self._count_echo

    # --- events ---

    def _on_added(self, peer: PeerName) -> None:
        if peer in self._router.connections and peer not in self._router.neighbours:
            return  # Relays serve the peer of an unlisted link.
        self._due_at[peer] = self._scheduler.now() + _PENDING_WAIT_S
        self._needless_since.pop(peer, None)
        self._echoes.pop(peer, None)
        self._tick.request()

    def _count_echo(self, peer: PeerName) -> None:
        if (echoes := self._echoes.get(peer)) is not None:
            echoes.answered = echoes.sent

    def _watch_link(self, peer: PeerName) -> None:
        if peer in self._path.forwarders and self._lacks_udp(peer):
            self._due_at.setdefault(peer, self._scheduler.now() + _SILENT_WAIT_S)
            self._tick.request()

    def _alert_neighbours(self, suspect: PeerName) -> None:
        """Alert the neighbours without UDP that we reach through a suspected link."""
        for peer in self._due_at.keys() - {suspect}:
            if self._router.routes.unicast.get(peer) == suspect and peer in self._path.forwarders:
                self._path.forwarders[peer].send_alert()

    def _on_active_changed(self, forwarder: TcpForwarder) -> None:
        if self._path.forwarders.get(forwarder.peer) is forwarder:
            self._router.failover.set_tcp_carrier(forwarder.peer, forwarder.active)
        self._tick.cancel()
        self._tick.request()

    def _on_tick(self) -> None:
        now, forwarders = self._scheduler.now(), self._path.forwarders
        self._due_at = {peer: at for peer, at in self._due_at.items() if peer in forwarders and self._lacks_udp(peer)}
        # Links of an overloaded mesh take long to be established, although UDP works.
        horizon = now - self._router.congestion_delay()
        overdue = [peer for peer, at in self._due_at.items() if at <= horizon and self._may_pass_tcp(peer)]
        unproven = self._find_unproven_peers(overdue)
        due = [peer for peer in overdue if peer not in unproven]
        needed = self._find_needed_links(due, now)
        self._send_echoes(unproven)
        # Sending may close a connection, which changes `forwarders`.
        for forwarder in list(forwarders.values()):
            if forwarder.active:
                forwarder.send_keepalive()
            if forwarder.take_activity():
                self._router.failover.on_tcp_frames(forwarder.peer)
            if forwarder.is_dead:
                self._router.failover.on_keepalives_missed(forwarder.peer)
            forwarder.set_requested(forwarder.peer in needed)
        # Others would mistake a silent link for a way as long as the routes use it.
        announced = needed | {peer for peer in due if self._router.routes.has_link(self._router.ourself, peer)}
        links = {peer: link.working for peer, link in forwarders.items() if link.active or peer in announced}
        self._announce_links(links, now)
        self._update_spares(self._separated.intersection(due), now)
        self._expire_previous_spares(now)
        if links or unproven or any(at > horizon for at in self._due_at.values()):
            self._tick.request()
        elif self._due_at:
            self._tick.request(_IDLE_TICK_S)

    def _find_unproven_peers(self, overdue: Iterable[PeerName]) -> set[PeerName]:
        """Return the peers of pending links that have not yet shown that their routers run."""
        self._echoes = {peer: echoes for peer, echoes in self._echoes.items() if peer in self._due_at}
        pending = (peer for peer in overdue if not self._router.connections[peer].established)
        return {peer for peer in pending if self._echoes.setdefault(peer, _Echoes()).answered < _PENDING_ECHOES}

    def _send_echoes(self, peers: Iterable[PeerName]) -> None:
        for peer in peers:
            echoes, connection = self._echoes[peer], self._router.connections.get(peer)
            if connection is not None and echoes.sent == echoes.answered:
                echoes.sent += 1
                self._router.failover.request_echo(connection)

    def _update_spares(self, separated: Collection[PeerName], now: float) -> None:
        """Keep the connections to other components open, and relax them unless an end has frames for TCP."""
        is_idle = all(link.is_dormant for link in self._path.forwarders.values() if link.active)
        for peer, forwarder in self._path.forwarders.items():
            connection = self._router.connections.get(peer)
            if connection is None or not isinstance(overlay := connection.overlay, DataPathConnection):
                continue
            # A link that is requested without an answer has to time out soon, and be dialled again.
            overlay.is_spare = peer in separated and not forwarder.requested
            if overlay.is_spare:
                self._spare_at[overlay] = now
            theirs = self._announcements.get(peer)
            is_peer_idle = theirs is None or theirs.is_dormant or not theirs.links
            relaxed = forwarder.is_dormant if forwarder.active else overlay.is_spare and is_idle and is_peer_idle
            if relaxed != overlay.is_relaxed:
                overlay.relax_heartbeats(relaxed)
                if connection.outbound:
                    connection.wire.relax_keepalive(relaxed or forwarder.active)

    def _expire_previous_spares(self, now: float) -> None:
        """End those without a data path. Sleeve reports its timeout only once, and a spare has ignored that."""
        for overlay in [each for each, at in self._spare_at.items() if now - at >= _PREVIOUS_SPARE_WAIT_S]:
            del self._spare_at[overlay]
            if not overlay.stopped:
                overlay.update_choice()

    # --- the decision ---

    def _lacks_udp(self, peer: PeerName) -> bool:
        connection = self._router.neighbours.get(peer)
        if connection is None or not isinstance(connection.overlay, DataPathConnection):
            return False
        return not connection.overlay.has_udp_path or self._router.failover.is_silent(peer)

    def _may_pass_tcp(self, peer: PeerName) -> bool:
        """Whether TCP may reach a peer.

        A host that has failed must not make all its neighbours request and announce their links.
        """
        return self._path.forwarders[peer].active or not self._router.failover.is_stalled(
            self._router.connections[peer]
        )

    def _find_needed_links(self, due: Collection[PeerName], now: float) -> set[PeerName]:
        """Return the neighbours to which we request TCP, of those whose UDP has failed for long enough."""
        needless = self._find_needless_links(due, now) if due else set()
        # Only a link that works is held: it loses nothing while the other way proves itself.
        forwarders = self._path.forwarders
        held = (peer for peer in needless if forwarders[peer].requested and forwarders[peer].working)
        self._needless_since = {peer: self._needless_since.get(peer, now) for peer in held}
        hold = self._announce_interval + _RELEASE_MARGIN_S
        return {peer for peer in due if peer not in needless or now - self._needless_since.get(peer, -inf) < hold}

    def _find_needless_links(self, peers: Collection[PeerName], now: float) -> set[PeerName]:
        """Return the neighbours among `peers` to which another way leads."""
        ourself, routes, forwarders = self._router.ourself, self._router.routes, self._path.forwarders
        self._announcements = {origin: row for origin, row in self._announcements.items() if row.expires_at > now}
        over_tcp: dict[Link, bool] = {}
        # A dormant end may not know of a stall, so it does not overrule the other.
        for origin, announcement in sorted(self._announcements.items(), key=lambda item: item[1].is_dormant):
            for peer, carries in announcement.links.items():
                link = _order_ends(origin, peer)
                if link not in over_tcp or (carries and not announcement.is_dormant):
                    over_tcp[link] = carries
        for peer, forwarder in forwarders.items():
            if forwarder.active or peer in self._due_at:
                over_tcp[_order_ends(ourself, peer)] = forwarder.working
        # Links without this data path, such as punched ones, stay in the routes while they are silent.
        for peer in self._router.neighbours.keys() - forwarders.keys():
            if self._router.failover.is_silent(peer):
                over_tcp[_order_ends(ourself, peer)] = False
        components = routes.label_components(without=over_tcp)
        joining = self._find_joining_links(filter(over_tcp.__getitem__, over_tcp), components)
        self._separated = {peer for peer in peers if components.get(peer) != components.get(ourself, -1)}
        needless = set()
        for peer in peers:
            component = components.get(peer)
            first = None if component is None else joining.get(component)
            outranked = first is not None and (first < _order_ends(ourself, peer) or not forwarders[peer].working)
            if outranked or peer not in self._separated:
                needless.add(peer)
        return needless

    def _find_joining_links(self, links: Iterable[Link], components: Mapping[PeerName, int]) -> dict[int, Link]:
        """Return, for each other component, the first of the usable links that join it to ours."""
        ours, joining = components.get(self._router.ourself), dict[int, Link]()
        for link in links:
            for near, far in (link, link[::-1]):
                if components.get(near) == ours and self._router.routes.has_link(near, far):
                    joining[components[far]] = min(link, joining.get(components[far], link))
        return joining

    # --- the channel ---

    @property
    def _announce_interval(self) -> float:
        return _ANNOUNCE_INTERVAL.for_peers(len(self._router.topology))

    def _announce_links(self, links: Mapping[PeerName, bool], now: float) -> None:
        are_dormant = bool(links) and all(self._path.forwarders[peer].is_dormant for peer in links)
        message = encode_announcement(links, are_dormant=are_dormant)
        if message != self._announced or (links and now - self._announced_at >= self._get_interval(message)):
            self._announced, self._announced_at = message, now
            self._channel.broadcast(message)

    def _get_interval(self, announcement: bytes) -> float:
        return _DORMANT_ANNOUNCE_S if announcement.startswith(_DORMANT) else self._announce_interval

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        try:
            links = decode_announcement(message)
        except ProtocolError as error:
            raise GossipError(str(error)) from error
        topology = self._router.topology
        if links is not None and topology.knows(source):
            expires_at = self._scheduler.now() + 3 * self._get_interval(message)
            known = {peer: over_tcp for peer, over_tcp in links.items() if topology.knows(peer)}
            self._announcements[source] = _Announcement(known, expires_at, message.startswith(_DORMANT))
            if len(self._announcements) > len(topology):
                self._announcements = {name: row for name, row in self._announcements.items() if topology.knows(name)}
        return message

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """This channel has no unicasts."""

    def on_gossip(self, message: bytes) -> None:
        """This channel has no gossip between neighbours."""

    def gossip(self) -> None:
        """This channel has only soft state."""
