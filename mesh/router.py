"""One node of the mesh: adds and removes connections, and wires topology, routes, gossip and dialling together.

The router is sans-IO. `mesh/tcp.py` passes in open streams and the results of dialling; the tests' simulator runs
hundreds of routers on a virtual clock. Source: docs/protocol/handshake.md, "Adding a connection".
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from random import Random

from mesh.base import errors
from mesh.base.config import LIMITS, NO_PASSWORD, Limits, MeshConfig
from mesh.base.congestion import Congestion
from mesh.base.context import Context
from mesh.base.counters import RefusalReason, zeroed_counters
from mesh.base.errors import MeshError
from mesh.base.extensions import GOODBYE_FEATURE, UNLISTED_FEATURE, check_extensions, is_weave_net
from mesh.base.interfaces import Gossiper, Overlay
from mesh.base.names import PeerName, address_text
from mesh.base.timers import CoalescedCall, Scheduler, Timer
from mesh.base.timing import TIMING, Timing
from mesh.base.underlay import Underlay
from mesh.failover.links import Failover
from mesh.gossip.channels import Channels, GossipChannel, RevisionReader
from mesh.handshakes import HandshakeFactory
from mesh.heartbeats import HeartbeatRounds
from mesh.listing import LinkListing
from mesh.nat.traversal import NatTraversal
from mesh.nat.wire import NAT_CHANNEL, PUNCHED_FEATURES
from mesh.peering import admission
from mesh.peering.address_book import LostConnection
from mesh.peering.connection_maker import ConnectionMaker
from mesh.peering.name_collisions import MOVED_FEATURE, UID_CHANNEL, NameCollisions
from mesh.peering.pending_handshakes import PendingHandshakes
from mesh.session.connection import AcceptInvitee, Connection, Wire
from mesh.session.handshake import Handshake, SessionSigner
from mesh.session.messages import ExtensionTag, Tag
from mesh.session.rekeying import Rekeying
from mesh.topology.awaited import AwaitedPeers
from mesh.topology.density import Density
from mesh.topology.gossip import TopologyGossip
from mesh.topology.peers import PeerEntry, Topology, TopologyMerge
from mesh.topology.removal import PeerRemoval
from mesh.topology.routes import Routes
from mesh.topology.states import SERVER_FEATURE, PeerStates


class _OverlayEvents:
    """Receives the overlay's reports about one connection (`mesh.base.interfaces.ConnectionEvents`)."""

    def __init__(self, router: Router, connection: Connection) -> None:
        self._router = router
        self._connection = connection

    def on_established(self) -> None:
        self._router.on_established(self._connection)

    def on_failed(self, error: Exception) -> None:
        self._connection.close(error)

    def send_control(self, tag: int, payload: bytes) -> None:
        if self._connection.active:
            self._connection.send(tag, payload)


class Router:
    """One mesh node. `entropy(n)` gives n secret random bytes; `dial(address, attempt)` starts a TCP connect."""

    def __init__(
        self,
        config: MeshConfig,
        *,
        uid: int,
        scheduler: Scheduler,
        rng: Random,
        entropy: Callable[[int], bytes],
        dial: Callable[[str, int], None],
        log: logging.Logger,
        timing: Timing = TIMING,
        limits: Limits = LIMITS,
        topology: Topology | None = None,
    ) -> None:
        self.config = config
        self.ourself = config.name
        # The first password is used for sending; all are accepted.
        self.passwords = config.passwords
        # This returns the passwords to try in this attempt at an address.
        self.choose_passwords: Callable[[str, int], tuple[bytes, ...]] = lambda address, attempt: self.passwords
        # These two serve a mesh whose peers have keys. The second raises MeshError to refuse a peer, before that has
        # any effect.
        self.sign_session: SessionSigner | None = None
        self.authenticate_peer: Callable[[Connection], None] = lambda connection: None
        self.accept_invitee: AcceptInvitee | None = None
        self.underlay = Underlay()
        self._context = context = Context(scheduler, rng, timing, limits, log)
        self._scheduler, self._rng, self._timing, self._limits, self._log = context
        self.now = scheduler.now
        self._entropy = entropy
        self.topology = topology or Topology(config.name, config.nickname, uid, rng=rng)
        self.routes = Routes(self.topology)
        self.awaited = AwaitedPeers(self.topology, self._find_working_hop, context)
        self.states = PeerStates(self.topology, self.awaited, context)
        # Look-ups for each forwarded frame (`mesh.overlay.interfaces.ForwardingTopology`).
        self.knows, self.names = self.topology.knows, self.topology.names
        self.nickname, self.short_id = self.topology.nickname, self.topology.short_id
        self.broadcast = self.routes.broadcast
        # Connections that are part of the mesh, by peer; and those of them that are not unlisted (`mesh.listing`).
        self.connections: dict[PeerName, Connection] = {}
        self.neighbours: dict[PeerName, Connection] = {}
        self.density = Density(self.topology, self.connections, config.mesh_degree, self.states.is_kept, context)
        self._handshakes = HandshakeFactory(config, self.topology, entropy, context)
        self.handshaking: set[Connection] = set()
        self._pending_handshakes = PendingHandshakes(limits)
        self._congestion = Congestion(timing)
        self.refusals = zeroed_counters()
        self._overlay: Overlay | None = None
        self.termination_count = 0
        self._refused_last_peer = False
        # Called with the peer and the reason when an established, listed link ends.
        self.on_link_ended: Callable[[PeerName, Exception], None] = lambda name, error: None
        # Called before a peer can accept unencrypted frames from our address, and again when any peer is admitted.
        self.on_peer_may_accept: Callable[[Connection], None] = lambda connection: None
        self._topology_gossip = TopologyGossip(self, context)
        self.connection_maker = ConnectionMaker(self, dial, context)
        self.nat = NatTraversal(self, entropy, context)
        self.connection_maker.on_unreached = self.nat.request_review
        self.demands = self.connection_maker.demands
        self.demands.on_attempt = self.nat.request_prompt_review
        self.states.on_removal = self.connection_maker.forget_removed_peer
        self.states.forget_macs = lambda name: self._overlay.on_peer_removed(name) if self._overlay else None
        self.failover = Failover(self, self._topology_gossip, self.connection_maker, self.nat.is_translated, context)
        self.density.observers.append(self.request_routes)
        self.name_collisions = NameCollisions(self, self.failover, self._admit_peer, self.refusals, context)
        self._channels = Channels(self, self._topology_gossip, self.failover, context)
        self._channels.open(NAT_CHANNEL, self.nat)
        self._channels.open(UID_CHANNEL, self.name_collisions)
        self.listing = LinkListing(self, self._topology_gossip, self._channels, context)
        self._recalculation = CoalescedCall(
            scheduler, timing.route_delay.base, self._recalculate_routes, prompt=timing.prompt_delay
        )
        self._removal = PeerRemoval(self.topology, self._on_peers_removed, context)
        self._gossip_timer: Timer | None = None
        book = self.connection_maker.book
        self._heartbeats = HeartbeatRounds(self, self._channels, self.failover, self.nat, book, context)
        self._stopped = False
        # The working connections that `hold_new_links` keeps out of the routes; None while it keeps none out.
        self._held: set[Connection] | None = None

    # --- start and stop ---

    def attach_overlay(self, overlay: Overlay) -> None:
        """Set the overlay that carries frames. Call it before `start`."""
        self._overlay = overlay

    @property
    def overlay(self) -> Overlay:
        assert self._overlay is not None, "attach_overlay comes before start"
        return self._overlay

    def start(self, phase: float = 0.0) -> None:
        """Start periodic gossip, dialling, and heartbeats, whose ticks are aligned to the time `phase`."""
        self.routes.recalculate()
        self._channels.phase = phase
        self._heartbeats.start(phase)
        self._gossip_timer = self._scheduler.call_later(self._timing.periodic_gossip, self._gossip_periodically)
        self.connection_maker.evaluate_targets()

    def say_goodbye(self) -> list[Connection]:
        """Stop dialling, and announce this router's stop. Return the connections that their peers will close."""
        self._stopped = True
        self.connection_maker.stop()
        self._channels.send_updates()
        for connection in list(self.handshaking):
            connection.close(MeshError("router is stopping"))
        informed = [
            link for link in self.connections.values() if link.features and GOODBYE_FEATURE in link.features.raw
        ]
        for connection in informed:
            connection.send(ExtensionTag.GOODBYE)
        return informed

    def stop(self) -> None:
        """Close every connection and cancel all timers."""
        self._stopped = True
        self.connection_maker.stop()
        self._channels.send_updates()
        for connection in list(self.all_connections()):
            connection.close(MeshError("router is stopping"))
        self.nat.stop()
        self._recalculation.cancel()
        self._removal.cancel()
        self.states.stop()
        self.awaited.stop()
        self._topology_gossip.stop()
        self._channels.quick_repair.stop()
        self.failover.stop()
        self._heartbeats.stop()
        if self._gossip_timer is not None:
            self._gossip_timer.cancel()

    def open_channel(self, name: str, gossiper: Gossiper, *, digest: bool = False) -> GossipChannel:
        """Register the gossiper of a gossip channel (`Channels.open`)."""
        return self._channels.open(name, gossiper, digest=digest)

    def set_state_listener(self, listener: Callable[[PeerName, str, bytes], None]) -> None:
        """Have `listener(neighbour, channel, message)` called after a neighbour's own state was merged."""
        self._channels.listener = listener

    def set_revision_reader(self, reader: RevisionReader) -> None:
        """Let periodic gossip through NAT omit the state that a neighbour has already."""
        self._channels.read_agreed_revision = reader

    # --- look-ups ---

    def unicast(self, destination: PeerName) -> PeerName | None:
        hop = destination if destination in self.listing.direct else self.routes.unicast.get(destination)
        return self._find_unannounced(destination) if hop is None else hop

    def upstream(self, source: PeerName) -> PeerName | None:
        return self.routes.upstream(source) or self._find_unannounced(source)

    def _find_working_hop(self, destination: PeerName) -> PeerName | None:
        connection = self.connections.get(self.unicast(destination) or self.ourself)
        if connection is None or not connection.established or connection.goodbye or self._stopped:
            return None
        # If both ends have dialled, the other connection may replace this one, whose frames in flight are then lost.
        return None if any(other.remote[0] == connection.remote[0] for other in self.handshaking) else connection.name

    def _find_unannounced(self, name: PeerName) -> PeerName | None:
        """The peer itself, if its link works but its entry may not list it yet: Weave Net defers that by a second.

        Floods must wait for the entry. Until then each such neighbour would relay them to the others, in a loop.
        """
        connection = self.connections.get(name)
        return name if connection and connection.established and connection.is_weave_net else None

    @property
    def lacks_room(self) -> bool:
        """Whether the connection limit prevents links. Without discovery, nobody may want another."""
        is_at_limit = self.config.is_at_limit(len(self.neighbours)) and not self.density.is_sparse
        return is_at_limit and (self.config.discovery or self._refused_last_peer)

    def all_connections(self) -> Iterable[Connection]:
        """Connections in every state, the handshake included."""
        yield from self.connections.values()
        yield from self.handshaking

    def congestion_delay(self) -> float:
        """Seconds by which deferrable work is postponed (`mesh.base.congestion`)."""
        return self._congestion.delay(self._scheduler.now(), len(self.topology))

    def fresh_routes(self) -> Routes:
        """The routes, recalculated first if a recalculation is due."""
        self._recalculation.run_now()
        return self.routes

    def request_routes(self) -> None:
        """Recalculate the routes soon, because our own entry changed."""
        self._recalculation.request()

    # --- calls from mesh/tcp.py ---

    def add_stream(
        self, wire: Wire, *, local: tuple[str, int], remote: tuple[str, int], attempt: int = 0, punched: bool = False
    ) -> Connection:
        """Start the handshake on an open stream. `attempt` numbers the attempts at a target; 0 means inbound."""
        outbound = attempt > 0
        handshake = self._make_handshake(remote, attempt, punched)
        handshake.sign_session = self.sign_session
        connection = Connection(self, wire, handshake, self._context, local=local, remote=remote, outbound=outbound)
        connection.punched, connection.is_unlisted = punched, self.density.is_sparse
        self.handshaking.add(connection)
        if not outbound:
            connection.log("connection accepted", logging.DEBUG)
            connection.accept_invitee = self.accept_invitee
            if (victim := self._pending_handshakes.add(connection)) is not None:
                self.refusals[RefusalReason.CALLERS_REPLACED] += 1
                victim.close(MeshError("dropped for a newer connection"))
        if self._stopped:
            connection.close(MeshError("router is stopping"))
        elif outbound and not punched and self.failover.is_redial_obsolete(connection.address):
            connection.close(MeshError("the existing connection works again"))
        elif outbound and not punched and not self.demands.on_stream_opened(connection):
            connection.close(errors.RenegotiationError("the peer has connected meanwhile"))
        else:
            connection.start()
        return connection

    def may_accept(self, host: str) -> bool:
        """Whether the rate limit allows another connection from this host now."""
        allowed = self._pending_handshakes.may_accept(host, self._scheduler.now())
        self.refusals[RefusalReason.CALLS_REFUSED] += not allowed
        return allowed

    def reconfigure(self, config: MeshConfig) -> None:
        """Use other trusted subnets or protocol versions for the next connections."""
        self.config = self._handshakes.config = config

    def set_nickname(self, nickname: str) -> None:
        """Change this router's nickname, and announce it to the peers."""
        if nickname != self.config.nickname:
            self.reconfigure(self.config._replace(nickname=nickname))
            self.topology.set_nickname(nickname)
            self._topology_gossip.announce()

    def accepts_unencrypted(self) -> bool:
        return self.config.password_optional or NO_PASSWORD in self.passwords

    def allows_cleartext(self, connection: Connection) -> bool:
        """Whether a handshake with this address may lead to unencrypted frames."""
        return not self.passwords or self.accepts_unencrypted() or self.config.trusts(connection.remote[0])

    def on_addresses_changed(self, lost: set[str]) -> None:
        """Close the connections from addresses that this host has lost, and redial their peers."""
        for connection in list(self.all_connections()):
            if connection.local[0] in lost:
                if connection.active:
                    self.connection_maker.book.on_local_address_lost(connection)
                connection.close(errors.AddressGoneError(f"this host no longer has the address {connection.local[0]}"))
        self.connection_maker.redial_lost_peers()

    def _make_handshake(self, remote: tuple[str, int], attempt: int, punched: bool) -> Handshake:
        optional = self.accepts_unencrypted()
        if optional and attempt:
            # A second connection to an address is only worth having if it is encrypted, or replaces a stalled one.
            others = (other for other in self.connections.values() if other.remote == remote)
            optional = all(map(self.failover.is_stalled, others))
        replaced = self.connection_maker.book.lost_connection(address_text(remote)) if attempt else LostConnection()
        features = {**self.overlay.features(), **(PUNCHED_FEATURES if punched else {})}
        if self.config.is_server:
            features[SERVER_FEATURE] = "1"
        if self.density.is_sparse:
            features[UNLISTED_FEATURE] = "1"
        if self.name_collisions.is_moved:
            features[MOVED_FEATURE] = "1"
        passwords = self.choose_passwords(address_text(remote), attempt) if attempt else self.passwords
        return self._handshakes.create(remote[0], attempt, passwords, features, replaced, optional=optional)

    # --- calls from connections (ConnectionOwner) ---

    def on_header_received(self, connection: Connection) -> None:
        if self.allows_cleartext(connection):
            self.on_peer_may_accept(connection)

    def on_handshake_complete(self, connection: Connection) -> None:
        """Admit the peer to the mesh, or raise the reason for refusing it."""
        features = connection.features
        assert features is not None
        self._pending_handshakes.remove(connection)
        check_extensions(features.raw)
        connection.is_weave_net = is_weave_net(features.raw)
        if connection.session_key is not None and not connection.is_weave_net:
            connection.rekeying = Rekeying(
                connection.session_key, outbound=connection.outbound, entropy=self._entropy, now=self._scheduler.now()
            )
        self.authenticate_peer(connection)
        self.connection_maker.on_identified(connection)
        admission.check_identity(connection, self.topology.ourself)
        is_known = self.topology.knows(connection.name)
        if not is_known and connection.outbound and not self.connection_maker.book.expects_peer(connection):
            raise MeshError(f"Found unknown remote name: {connection.label} at {connection.address}")
        if not self.states.is_kept(connection.name):
            admission.check_membership(connection, len(self.topology), self._limits)
        self.demands.check_peer(connection)
        self.name_collisions.request_admission(connection)

    def _admit_peer(self, connection: Connection) -> None:
        name, features = connection.name, connection.features
        assert features is not None
        entry = self.topology.get(name)
        restarted = entry is not None and entry.uid not in (0, features.uid)
        # When both ends dial at once, as in a forming mesh, the loser has carried nothing that is worth repeating.
        existing = self.connections.get(name)
        replaces = existing is not None and (existing.established or existing.was_sent_full_state)
        # The gossip that waited in a replaced connection is lost.
        needs_state = replaces or self.listing.lacks_state(connection)
        self.density.on_connected(features)
        is_wanted = self.listing.wants_listing(connection, existing)
        self.topology.add_neighbour(name, features.nickname, features.uid, features.short_id)
        if self.topology.lacks_short_id:
            self._choose_short_id()
        self.topology.hold(name)
        try:
            connection.log(f"connection ready; using protocol version {connection.version}")
            admission.prepare_overlay(connection, self.overlay, _OverlayEvents(self, connection), self.config)
            self.on_peer_may_accept(connection)
            self._check_duplicate(connection)
            if is_wanted or UNLISTED_FEATURE not in features.raw:
                self._check_room(connection, restarted=restarted)
        except MeshError:
            self.topology.release(name)
            raise
        self.handshaking.discard(connection)
        self.connections[name] = connection
        connection.activate()
        self.states.on_connected(name, is_server=SERVER_FEATURE in features.raw)
        remark = " (new peer)" if entry is None else " (restarted peer)" if restarted else ""
        connection.log(f"connection added{remark}{' by hole punching' if connection.punched else ''}")
        self.listing.on_added(connection, is_wanted=is_wanted, needs_state=needs_state)
        if entry is None or restarted:
            self._recalculation.request()
        self.connection_maker.on_connected(connection)
        if connection.overlay is not None and connection.active:
            connection.overlay.confirm()

    def _check_duplicate(self, connection: Connection) -> None:
        existing = self.connections.get(connection.name)
        replaced = self.connection_maker.book.lost_connection(connection.address)
        if existing is not None and connection.outbound and existing.uid == replaced.uid:
            existing.close(MeshError(replaced.reason))
        elif existing is not None:
            silent_since = self.now() - self._context.timing.setup_timeout
            stalled = self.failover.is_stalled(existing) or admission.is_abandoned(existing, connection, silent_since)
            admission.check_duplicate(connection, existing, self.topology.ourself, stalled=stalled)

    def _check_room(self, connection: Connection, *, restarted: bool) -> None:
        # The route to a returning peer may be stale: its other links may have failed too, and not yet timed out.
        returning = restarted or self.connection_maker.book.was_neighbour(connection)
        relayed = not returning and connection.name in self.routes.unicast_all
        self._refused_last_peer = self.config.is_at_limit(len(self.neighbours))
        admission.check_room(connection, len(self.neighbours), self.config, self._limits, relayed=relayed)

    def on_message(self, connection: Connection, tag: int, payload: bytes) -> None:
        if Tag.GOSSIP <= tag <= Tag.GOSSIP_BROADCAST:
            self._channels.on_message(connection, tag, payload)
        elif tag == Tag.OVERLAY_CONTROL or Tag.SLEEVE_ESTABLISHED <= tag <= Tag.SLEEVE_MTU_VERIFIED:
            if connection.overlay is not None:
                connection.overlay.on_control_message(tag, payload)
        elif ExtensionTag.DIGEST <= tag <= ExtensionTag.WANT or tag in (ExtensionTag.EARLY_ENTRY, ExtensionTag.DELTA):
            self._topology_gossip.on_extension(connection, tag, payload)
        elif tag == ExtensionTag.SLEEP:
            self.failover.on_sleep_offer(connection, payload)
        elif tag == ExtensionTag.NAME_COLLISION:
            self.name_collisions.on_notice(payload)
        elif tag == ExtensionTag.GOODBYE:
            self._on_goodbye(connection)
        elif tag == ExtensionTag.LISTING:
            self.listing.on_message(connection, payload)
        elif tag == ExtensionTag.MESH_FULL:
            raise errors.MeshFullError(int.from_bytes(payload[:4], "big"))
        else:
            connection.log(f"ignoring unknown tag {tag}", logging.DEBUG)

    def _on_goodbye(self, connection: Connection) -> None:
        assert connection.features is not None
        name, reason = connection.name, errors.GoodbyeError("the peer's router has stopped")
        if connection.close_after_goodbye(reason, self._timing.goodbye_linger):
            self.awaited.on_goodbye(name, connection.features.uid, self.routes.list_relayed_by(name))

    def on_writable(self, connection: Connection) -> None:
        self._topology_gossip.flush(connection)
        self._channels.flush(connection)

    def on_handshake_failed(self, connection: Connection, error: Exception) -> None:
        """Count and log the failure. The log line is rate-limited and quotes nothing that the remote end sent."""
        text = "connection shutting down due to error during handshake"
        connection.log(f"{text}: {error}", logging.DEBUG)
        if self._stopped:
            return
        self.refusals[RefusalReason.CALLERS_REFUSED] += 1
        if self._pending_handshakes.may_log(connection.remote[0], self._scheduler.now()):
            connection.log(f"{text}: {errors.unquoted_text(error)}")

    def on_closed(self, connection: Connection, error: Exception) -> None:
        """Update the topology, and schedule the next attempt at the connection's target."""
        self.handshaking.discard(connection)
        self._pending_handshakes.remove(connection)
        self.name_collisions.on_closed(connection)
        self.refusals[RefusalReason.VERSIONS_LOWERED] += isinstance(error, errors.DowngradeError)
        if connection.features is not None and self.connections.get(connection.name) is connection:
            name = connection.name
            malformed = isinstance(error, errors.ProtocolError) and not isinstance(error, errors.PeerTimeoutError)
            self.refusals[RefusalReason.MESSAGES_REFUSED] += malformed
            self.refusals[RefusalReason.SLOW_PEERS] += isinstance(error, errors.SlowPeerError)
            del self.connections[name]
            self.connection_maker.book.on_disconnected(connection)
            self._channels.on_closed(connection)
            self.failover.on_closed(connection)
            self.listing.on_closed(connection)
            self.topology.release(name)
            connection.log("connection deleted")
            if connection.established and not connection.is_unlisted:
                self.on_link_ended(name, error)
            if connection.is_unlisted and not self._stopped:
                if self._recalculation.pending or name not in self.routes.unicast_all:
                    self._removal.request()
            elif not self._stopped:
                self._removal.remove_unreachable()
                self._recalculation.request()
                self._topology_gossip.announce_loss(name)
        elif not self._stopped:
            self.awaited.review()
        if connection.overlay is not None:
            connection.overlay.stop()
        if not isinstance(error, admission.SelfConnectionError):
            self.termination_count += 1
        self.connection_maker.on_closed(connection, error, permanent=isinstance(error, admission.PermanentError))

    def hold_new_links(self, is_held: bool) -> None:
        """Begin or end a time in which no further link is established. Such a link carries gossip, but no frames."""
        held, self._held = self._held, (self._held or set()) if is_held else None
        for connection in () if is_held else held or ():
            self.on_established(connection)

    def on_established(self, connection: Connection) -> None:
        """The overlay now carries frames on this connection."""
        if connection.established or not connection.active:
            return
        if self._held is not None:
            self._held = {other for other in self._held if other.active} | {connection}
            return
        connection.established = True
        connection.wire.extend_timeout()
        now = self._scheduler.now()
        self._congestion.record_setup(now - connection.opened_at, now)
        connection.log("connection fully established")
        self.demands.on_established(connection)
        self.failover.on_established(connection)
        self.listing.on_established(connection)

    # --- topology ---

    def on_merge(self, merge: TopologyMerge, stale_entries: set[PeerName]) -> None:
        """React to a topology update. Routes and dialling follow on timers, so many updates cost one recalculation.

        `stale_entries` are peers that the update brought back with an entry that we had just removed.
        """
        self.refusals[RefusalReason.PEERS_REFUSED] = self.topology.refused
        if merge.our_version_bumped:
            self.name_collisions.on_entry_superseded()
            # Neighbours that still had the entry of our previous incarnation have ignored ours so far.
            established = (name for name, connection in self.connections.items() if connection.established)
            self._topology_gossip.send_early_entry(established)
            self._topology_gossip.announce()
        if unlinked := merge.new.difference(self.routes.unicast_all) - stale_entries:
            self._removal.spare(unlinked, self._timing.unlinked_peer_grace + self._topology_gossip.longest_delay)
        if merge.new or merge.our_version_bumped:
            self._recalculation.request()
            self.connection_maker.request_search()
        if merge.short_id_lost:
            self._choose_short_id()
        self._removal.request()

    def _choose_short_id(self) -> None:
        if self.topology.choose_short_id(self._rng):
            self._topology_gossip.announce(urgent=True)
            self._recalculation.request()

    def _on_peers_removed(self, removed: Sequence[PeerEntry]) -> None:
        for entry in removed:
            self._topology_gossip.add_tombstone(entry.name, entry.uid, entry.version)
            self.states.on_left(entry.name)
        self._recalculation.request()
        self.connection_maker.request_search()
        if self.topology.lacks_short_id:
            self._choose_short_id()

    def _recalculate_routes(self) -> None:
        self.density.review()
        self.routes.recalculate()
        self._removal.on_reached(self.routes.unicast_all.keys())
        self._recalculation.delay = self._timing.route_delay.for_peers(len(self.topology))
        if self._overlay is not None:
            self._overlay.on_routes_changed()
        self.listing.review()
        self.awaited.review()
        self.failover.on_routes_changed()
        self._channels.incarnations.refresh()
        self.nat.request_review()

    def _gossip_periodically(self) -> None:
        self._gossip_timer = self._scheduler.call_later(self._timing.periodic_gossip, self._gossip_periodically)
        # A peer that was restarting may be gone by now, which changes no route.
        self.density.review()
        self.listing.close_idle_links()
        self.demands.expire()
        self._channels.gossip_periodically(is_metered=self.nat.crosses_nat)
