"""The mesh node: adds peers to the mesh and removes them, and joins the mesh's parts.

No I/O and no clock: `mesh/tcp.py` passes in open streams and dialled addresses; the simulator of the tests runs
hundreds of routers on a virtual clock. Source: docs/protocol/handshake.md, "Adding a connection".
"""

import logging
from collections.abc import Callable, Collection, Iterable, Mapping
from random import Random
from typing import cast

from mesh import report
from mesh.base.config import LIMITS, MAX_PROTOCOL_VERSION, TIMING, Limits, MeshConfig, Timing
from mesh.base.congestion import Congestion
from mesh.base.counters import Guard, counters
from mesh.base.errors import (
    AddressGoneError,
    LoweredError,
    MeshError,
    ProtocolError,
    SilenceError,
    UnreadError,
    own_words,
)
from mesh.base.interfaces import ConnectionParams, Gossiper, Overlay, OverlayError
from mesh.base.names import PeerName, peer_label
from mesh.base.scheduler import counted
from mesh.base.status import MeshStatus
from mesh.base.timers import CoalescedCall, Scheduler, Timer, until_aligned_tick
from mesh.gossip.channels import Channel, Channels
from mesh.gossip.membership import REPLICATION_EXTENSION
from mesh.peering.admission import (
    REPLACES_FEATURE,
    NeverAgainError,
    SelfConnectionError,
    check_duplicate,
    check_identity,
    check_room,
)
from mesh.peering.connection_maker import ConnectionMaker, DirectPeer, Predecessor
from mesh.peering.name_collisions import NAMESAKE_EXTENSION, Namesakes
from mesh.peering.pending_handshakes import Strangers
from mesh.session.connection import Connection, Wire, address_text
from mesh.session.features import EXTENSIONS_FEATURE, announces
from mesh.session.handshake import VERSIONS_FEATURE, Handshake
from mesh.session.messages import ExtensionTag, Tag
from mesh.session.rekeying import KEY_EXTENSION, KeyRenewal
from mesh.topology.gossip import EARLY_ENTRY_EXTENSION, SUMMARY_EXTENSION, TopologyGossip
from mesh.topology.peers import Merge, Topology
from mesh.topology.routes import Routes

_EXTENSIONS = (SUMMARY_EXTENSION, NAMESAKE_EXTENSION, KEY_EXTENSION, EARLY_ENTRY_EXTENSION, REPLICATION_EXTENSION)


class _OverlayEvents:
    """Receives the overlay's reports about one connection (`mesh.base.interfaces.ConnectionEvents`)."""

    __slots__ = ("_connection", "_router")

    def __init__(self, router: "Router", connection: Connection) -> None:
        self._router = router
        self._connection = connection

    def established(self) -> None:
        self._router.overlay_established(self._connection)

    def failed(self, error: Exception) -> None:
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
        # The first is used for sending, all are accepted.
        self.passwords = config.passwords
        self._scheduler = scheduler
        self._rng = rng
        self._entropy = entropy
        self._log = log
        self._timing = timing
        self._limits = limits
        self.topology = topology or Topology(config.name, config.nickname, uid, rng=rng)
        self.routes = Routes(self.topology)
        self._connections: dict[PeerName, Connection] = {}
        self._introducing: set[Connection] = set()
        self._strangers = Strangers(limits)
        self._congestion = Congestion()
        self.guards = counters()
        self.namesakes = Namesakes(
            peer_label(config.name, config.nickname),
            config.name,
            now=scheduler.now,
            memory=2 * timing.retry_max,
            guards=self.guards,
            log=log,
        )
        self._overlay: Overlay | None = None
        self.termination_count = 0
        # Called with the peer and the reason when an established link ends.
        self.link_ended: Callable[[PeerName, Exception], None] = lambda name, error: None
        self._topology_gossip = TopologyGossip(
            self, self.topology, scheduler=scheduler, rng=rng, timing=timing, limits=limits, log=log
        )
        self._channels = Channels(
            self, self._topology_gossip, scheduler=scheduler, rng=rng, timing=timing, limits=limits, log=log
        )
        self.maker = ConnectionMaker(
            self, self.topology, config, dial, scheduler=scheduler, rng=rng, timing=timing, limits=limits, log=log
        )
        self._recalculation = CoalescedCall(
            scheduler, timing.route_delay, self._recalculate, prompt=timing.prompt_delay
        )
        # Peers whose entry came before those that lead to them, and until when they are kept.
        self._newcomers: dict[PeerName, float] = {}
        self._collection = CoalescedCall(scheduler, timing.collect_delay, self.collect)
        self._periodic: Timer | None = None
        self._heartbeats: Timer | None = None
        self._phase = 0.0
        self._stopped = False

    # --- start and stop ---

    def attach_overlay(self, overlay: Overlay) -> None:
        """Set the overlay that carries frames; before `start`."""
        self._overlay = overlay

    @property
    def overlay(self) -> Overlay:
        assert self._overlay is not None, "attach_overlay comes before start"
        return self._overlay

    def start(self, phase: float = 0.0) -> None:
        """Begin heartbeats, periodic gossip and dialling. Heartbeats are sent at multiples of their interval, counted
        from the time `phase`.
        """
        self._phase = phase
        self.routes.recalculate()
        self._wait_to_beat()
        self._periodic = self._scheduler.call_later(self._timing.periodic_gossip, self._gossip_periodically)
        self.maker.evaluate()

    def stop(self) -> None:
        """Close every connection and cancel all timers."""
        self._stopped = True
        self.maker.stop()
        for connection in list(self.all_connections()):
            connection.close(MeshError("router is stopping"))
        for coalesced in (self._recalculation, self._collection):
            coalesced.cancel()
        self._topology_gossip.stop()
        for timer in (self._periodic, self._heartbeats):
            if timer is not None:
                timer.cancel()

    def open_channel(self, name: str, user: Gossiper, *, digest: bool = False) -> Channel:
        """Register the user of a gossip channel (`Channels.open`)."""
        return self._channels.open(name, user, digest=digest)

    def listen(self, listener: Callable[[PeerName, str, bytes], None]) -> None:
        """`listener(neighbour, channel, message)` is called after a neighbour's own state was merged."""
        self._channels.listener = listener

    # --- look-ups ---

    @property
    def ourself(self) -> PeerName:
        return self.config.name

    @property
    def connections(self) -> Mapping[PeerName, Connection]:
        """Connections that are part of the mesh, by peer."""
        return self._connections

    # Look-ups for each forwarded frame (`mesh.overlay.interfaces.Topology`).

    def knows(self, name: PeerName) -> bool:
        return self.topology.knows(name)

    def names(self) -> Iterable[PeerName]:
        return self.topology.names()

    def unicast(self, destination: PeerName) -> PeerName | None:
        return self.routes.unicast.get(destination)

    def broadcast(self, source: PeerName) -> tuple[PeerName, ...]:
        return self.routes.broadcast(source)

    def upstream(self, source: PeerName) -> PeerName | None:
        return self.routes.upstream(source)

    def nickname(self, name: PeerName) -> str:
        return self.topology.nickname(name)

    def short_id(self, name: PeerName) -> int | None:
        return self.topology.short_id(name)

    def all_connections(self) -> Iterable[Connection]:
        """Connections in every state, the handshake included."""
        yield from self._connections.values()
        yield from self._introducing

    def congestion_delay(self) -> float:
        """Seconds by which work that can wait is postponed (`mesh.base.congestion`)."""
        return self._congestion.delay(self._scheduler.now(), len(self.topology))

    def fresh_routes(self) -> Routes:
        """The routes, recalculated first if a recalculation is due."""
        self._recalculation.run_now()
        return self.routes

    # --- calls from mesh/tcp.py ---

    def opened(self, wire: Wire, *, local: tuple[str, int], remote: tuple[str, int], attempt: int = 0) -> Connection:
        """A TCP stream is open. `attempt` is 0 for an accepted one, else the number of the attempt at this target."""
        outbound = attempt > 0
        connection = Connection(
            self,
            wire,
            self._handshake(remote, outbound, attempt),
            scheduler=self._scheduler,
            timing=self._timing,
            limits=self._limits,
            log=self._log,
            local=local,
            remote=remote,
            outbound=outbound,
        )
        self._introducing.add(connection)
        if not outbound:
            connection.log("connection accepted", logging.DEBUG)
            longest = self._strangers.add(connection)
            if longest is not None:
                self.guards[Guard.CALLERS_REPLACED] += 1
                cast(Connection, longest).close(MeshError("dropped for a newer connection"))
        connection.start()
        return connection

    def may_call(self, host: str) -> bool:
        """Whether another connection from this host is accepted now."""
        allowed = self._strangers.may_call(host, self._scheduler.now())
        self.guards[Guard.CALLS_REFUSED] += not allowed
        return allowed

    def change_passwords(self, passwords: tuple[bytes, ...], holders: Collection[PeerName]) -> None:
        """Accept these passwords from now on. Connections of peers that proved none of them end, all others stay and
        get new session keys.

        `holders` are peers that are known to have the first one.
        """
        self.passwords = passwords
        for connection in list(self._connections.values()):
            if connection.session_key is None:
                # Accepted by `--password-optional`.
                continue
            if connection.password not in passwords:
                if connection.name in holders:
                    connection.password = passwords[0]
                else:
                    connection.close(MeshError("the peer lacks the new password"))
                    continue
            connection.renew_key()

    def addresses_changed(self, gone: set[str]) -> None:
        """The host's addresses changed: connections from lost addresses end now and are dialled again."""
        for connection in list(self.all_connections()):
            if connection.local[0] in gone:
                if connection.active:
                    self.maker.moved(connection)
                connection.close(AddressGoneError(f"this host no longer has the address {connection.local[0]}"))
        self.maker.call_moved()

    def dial_failed(self, address: str, error: Exception) -> None:
        """A dialled address did not answer."""
        self.maker.unanswered(address, error)

    def connect(self, peers: Iterable[DirectPeer], *, replace: bool = False) -> None:
        """Make these addresses direct targets."""
        self.maker.add_direct(peers, replace=replace)

    def forget(self, peers: Iterable[str]) -> None:
        """Stop dialling these."""
        self.maker.forget(peers)

    def _handshake(self, remote: tuple[str, int], outbound: bool, attempt: int) -> Handshake:
        config = self.config
        passwords = self.passwords
        replaced = self.maker.predecessor(address_text(remote)) if outbound else Predecessor()
        if passwords and outbound:
            # Each attempt begins with another of the valid passwords, since the last one may have been refused.
            turn = (attempt - 1) % len(passwords)
            passwords = passwords[turn:] + passwords[:turn]
        return Handshake(
            outbound=outbound,
            name=config.name,
            nickname=config.nickname,
            uid=self.topology.ourself.uid,
            conn_id=self._rng.getrandbits(64),
            short_id=self.topology.ourself.short_id,
            trusted=config.trusts(remote[0]),
            extra={
                **self.overlay.features(),
                EXTENSIONS_FEATURE: " ".join(_EXTENSIONS),
                VERSIONS_FEATURE: f"{config.min_protocol_version} {MAX_PROTOCOL_VERSION}",
                **({REPLACES_FEATURE: str(replaced.uid)} if replaced.uid else {}),
            },
            passwords=passwords,
            min_version=config.min_protocol_version,
            max_version=MAX_PROTOCOL_VERSION,
            key_seed=self._entropy(32) if passwords else b"",
            beats=replaced.beats,
            optional=config.password_optional,
        )

    # --- calls from connections (ConnectionOwner) ---

    def introduced(self, connection: Connection) -> None:
        """A peer introduced itself: admit it to the mesh, or raise the reason for refusal.

        Source: docs/protocol/handshake.md, "Adding a connection".
        """
        features = connection.features
        assert features is not None
        self._strangers.remove(connection)
        connection.speaks_summaries = announces(features, SUMMARY_EXTENSION)
        connection.speaks_early_entries = announces(features, EARLY_ENTRY_EXTENSION)
        if connection.session_key is not None and announces(features, KEY_EXTENSION):
            connection.renewal = KeyRenewal(
                connection.session_key, outbound=connection.outbound, entropy=self._entropy, now=self._scheduler.now()
            )
        self.maker.identified(connection)
        check_identity(connection, self.topology.ourself)
        name = connection.name
        known = self.topology.get(name)
        if known is None and connection.outbound and not self.maker.is_direct(connection.address):
            raise MeshError(f"Found unknown remote name: {connection.label} at {connection.address}")
        restarted = known is not None and known.uid not in (0, features.uid)
        reachable = name in self.routes.unicast_all
        self.topology.introduce(name, features.nickname, features.uid, features.short_id)
        if self.topology.lacks_short_id:
            self._choose_short_id()
        self.topology.hold(name)
        try:
            connection.log(f"connection ready; using protocol version {connection.version}")
            self._prepare_overlay(connection)
            self._check_room(connection)
        except MeshError:
            self.topology.release(name)
            raise
        self._introducing.discard(connection)
        self._connections[name] = connection
        connection.activate()
        self.topology.add_link(name, connection.address, connection.outbound)
        what = " (new peer)" if known is None else " (restarted peer)" if restarted else ""
        connection.log(f"connection added{what}")
        if restarted or not reachable:
            self._channels.greet(connection)
        self._recalculation.request()
        self._topology_gossip.announce(name)
        self.maker.connected(connection)
        if connection.overlay is not None and connection.active:
            connection.overlay.confirm()

    def _prepare_overlay(self, connection: Connection) -> None:
        features = connection.features
        assert features is not None
        trusted = features.trusted and self.config.trusts(connection.remote[0])
        params = ConnectionParams(
            remote=features.name,
            remote_nickname=features.nickname,
            connection_uid=connection.uid,
            session_key=None if trusted else connection.session_key,
            local_address=connection.local,
            remote_address=connection.remote,
            outbound=connection.outbound,
            features=features.raw,
        )
        connection.encrypted_overlay = params.session_key is not None
        try:
            connection.overlay = self.overlay.prepare_connection(params, _OverlayEvents(self, connection))
        except OverlayError as error:
            raise MeshError(str(error)) from error

    def _check_room(self, connection: Connection) -> None:
        existing = self._connections.get(connection.name)
        if existing is not None and not self.namesakes.is_new_run(existing, connection):
            check_duplicate(connection, existing, self.topology.ourself)
        relayed = connection.name in self.routes.unicast_all
        check_room(connection, len(self._connections), self.config, self._limits, relayed=relayed)

    def message(self, connection: Connection, tag: int, payload: bytes) -> None:
        """Handle a message from a peer of the mesh."""
        if Tag.GOSSIP <= tag <= Tag.GOSSIP_BROADCAST:
            self._channels.received(connection, tag, payload)
        elif tag == Tag.OVERLAY_CONTROL or Tag.SLEEVE_ESTABLISHED <= tag <= Tag.SLEEVE_MTU_VERIFIED:
            if connection.overlay is not None:
                connection.overlay.control_message(tag, payload)
        elif ExtensionTag.DIGEST <= tag <= ExtensionTag.WANT or tag == ExtensionTag.EARLY_ENTRY:
            self._topology_gossip.on_extension(connection, tag, payload)
        elif tag == ExtensionTag.NAMESAKE:
            self.namesakes.heard(payload)
        else:
            connection.log(f"ignoring unknown tag {tag}", logging.DEBUG)

    def flush(self, connection: Connection) -> None:
        """A connection's buffer has room again."""
        self._topology_gossip.flush(connection)
        self._channels.flush(connection)

    def refused(self, connection: Connection, error: Exception) -> None:
        """A caller was refused before it gave its name.

        The log line is rate-limited and quotes nothing that the caller sent.
        """
        text = "connection shutting down due to error during handshake"
        connection.log(f"{text}: {error}", logging.DEBUG)
        if self._stopped:
            return
        self.guards[Guard.CALLERS_REFUSED] += 1
        if self._strangers.may_be_told(connection.remote[0], self._scheduler.now()):
            connection.log(f"{text}: {own_words(error)}")

    def closed(self, connection: Connection, error: Exception) -> None:
        """A connection ended: update the topology, and plan the next attempt at its target."""
        self._introducing.discard(connection)
        self._strangers.remove(connection)
        self.guards[Guard.VERSIONS_LOWERED] += isinstance(error, LoweredError)
        if connection.features is not None and self._connections.get(connection.name) is connection:
            name = connection.name
            malformed = isinstance(error, ProtocolError) and not isinstance(error, SilenceError)
            self.guards[Guard.MESSAGES_REFUSED] += malformed
            self.guards[Guard.SLOW_PEERS] += isinstance(error, UnreadError)
            del self._connections[name]
            self.maker.disconnected(connection)
            self._channels.forget(connection)
            self.topology.delete_link(name)
            self.topology.release(name)
            connection.log("connection deleted")
            if connection.established:
                self.link_ended(name, error)
            if not self._stopped:
                self.collect()
                self._recalculation.request()
                self._topology_gossip.announce_loss(name)
        if connection.overlay is not None:
            connection.overlay.stop()
        if not isinstance(error, SelfConnectionError):
            self.termination_count += 1
        self.maker.ended(connection, error, never_again=isinstance(error, NeverAgainError))

    def overlay_established(self, connection: Connection) -> None:
        """The overlay carries frames on this connection."""
        if connection.established or not connection.active:
            return
        connection.established = True
        now = self._scheduler.now()
        self._congestion.record_setup(now - connection.opened_at, now)
        self.topology.establish_link(connection.name)
        connection.log("connection fully established")
        self._recalculation.request()
        self._topology_gossip.send_early_entry([connection.name])
        self._topology_gossip.announce()

    @property
    def _patience(self) -> float:
        """How long an entry may be on its way, in seconds."""
        return self._timing.newcomer_patience + self._topology_gossip.longest_delay

    # --- topology ---

    def merged(self, merge: Merge, echoes: set[PeerName]) -> None:
        """An update was merged. Routes and dialling follow on a timer, so that many updates cost one recalculation."""
        self.guards[Guard.PEERS_REFUSED] = self.topology.refused
        if merge.our_version_bumped:
            # Neighbours that still had the entry of our previous run have ignored ours so far.
            self._topology_gossip.send_early_entry(name for name, one in self._connections.items() if one.established)
            self._topology_gossip.announce()
        for name in merge.new.difference(self.routes.unicast_all, echoes):
            self._newcomers.setdefault(name, self._scheduler.now() + self._patience)
        if merge.new or merge.our_version_bumped:
            self._recalculation.request()
            self.maker.changed()
        if merge.short_id_lost:
            self._choose_short_id()
        self._collection.request()

    def _choose_short_id(self) -> None:
        if self.topology.choose_short_id(self._rng):
            self._topology_gossip.announce(urgent=True)
            self._recalculation.request()

    def collect(self) -> None:
        """Forget the peers that no chain of links leads to (docs/protocol/topology.md, "Merge")."""
        now = self._scheduler.now()
        self._newcomers = {name: until for name, until in self._newcomers.items() if until > now}
        gone = self.topology.collect(self._newcomers)
        for entry in gone:
            self._log.info("Removed unreachable peer %s", peer_label(entry.name, entry.nickname))
            self._topology_gossip.collected(entry.name, entry.uid, entry.version)
            if self._overlay is not None:
                self._overlay.peer_gone(entry.name)
        if self._newcomers:
            self._collection.request()
        if gone:
            self._recalculation.request()
            self.maker.changed()
            if self.topology.lacks_short_id:
                self._choose_short_id()

    def _recalculate(self) -> None:
        self.routes.recalculate()
        # A peer that was reached once is removed without delay when its links end.
        for name in self._newcomers.keys() & self.routes.unicast_all.keys():
            del self._newcomers[name]
        peers = counted(len(self.topology))
        self._recalculation.delay = self._timing.route_delay + peers * self._timing.route_delay_per_peer
        if self._overlay is not None:
            self._overlay.routes_changed()
        self._channels.topology_changed()

    def _beat(self) -> None:
        """Send the heartbeats of all connections together, with a single timer."""
        self._wait_to_beat()
        for connection in list(self._connections.values()):
            connection.heartbeat()
        self._channels.send_digests()

    def _wait_to_beat(self) -> None:
        wait = until_aligned_tick(self._timing.heartbeat, self._scheduler.now() - self._phase)
        self._heartbeats = self._scheduler.call_later(wait, self._beat)

    def _gossip_periodically(self) -> None:
        self._periodic = self._scheduler.call_later(self._timing.periodic_gossip, self._gossip_periodically)
        self._channels.periodic()

    # --- status ---

    def status(self, format_time: Callable[[float], str]) -> MeshStatus:
        """The status rows. `format_time` turns the scheduler's time into a date."""
        return report.status(self, format_time)

    def overview(self, format_time: Callable[[float], str]) -> MeshStatus:
        """The status with the numbers of peers and links in place of their long lists, for frequent requests."""
        return report.overview(self, format_time)
