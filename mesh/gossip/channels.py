"""Gossip channels: delivers received messages to their gossipers, relays them, and queues our own.

Every message names its channel. Some channels have a gossiper here (topology, IPAM, DNS); a surrogate relays all others
unread, so a mesh can carry channels that some routers do not know. Outgoing messages wait in the connection's outbox
until the end of the event loop's iteration, or for as long as the connection is slow.
Source: docs/protocol/gossip.md, "Channels".
"""

from collections import OrderedDict
from collections.abc import Callable, Sequence
from functools import partial
from hashlib import blake2b
from typing import Protocol, runtime_checkable

from mesh.base.config import Limits
from mesh.base.context import Context
from mesh.base.counters import RefusalReason
from mesh.base.errors import MeshError, ProtocolError
from mesh.base.interfaces import Gossiper, GossipError
from mesh.base.names import PeerName, format_peer_name
from mesh.base.timers import CoalescedCall, Scheduler
from mesh.failover.echo import ECHO_CHANNEL
from mesh.failover.links import Failover
from mesh.gossip.incarnations import MIXED_CHANNEL, Incarnations
from mesh.gossip.isolation import isolate_channel
from mesh.gossip.repair import REPAIR_CHANNEL, QuickRepair
from mesh.session.connection import Connection, limit_slow_links
from mesh.session.messages import Tag, decode_gossip, decode_gossip_unicast, encode_gossip, encode_gossip_unicast
from mesh.topology.gossip import TOPOLOGY_CHANNEL, TopologyGossip
from mesh.topology.local_router import LocalRouter

# This channel's messages are never sent on an unencrypted connection or accepted from one, whoever their origin and
# destination.
PASSWORDS_CHANNEL = "passwords"

# Gets a neighbour's name, a channel, and the messages with its state. Returns None unless the neighbour's digest agrees
# with ours; else a value that changes with the state, also with those parts that the digest omits.
RevisionReader = Callable[[PeerName, str, Sequence[bytes]], object]


class Surrogate(Gossiper):
    """Relays the gossip of an unknown channel, without reading it.

    A message is relayed once: duplicates within 30 s are dropped. The hashes of messages are remembered, limited in age
    and number; the oldest are evicted first. Source: docs/protocol/gossip.md, "Unknown channels".
    """

    def __init__(self, scheduler: Scheduler, memory: float, limits: Limits) -> None:
        self._scheduler = scheduler
        self._memory = memory
        self._limits = limits
        self._seen: OrderedDict[bytes, float] = OrderedDict()

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes | None:
        return message

    def on_gossip(self, message: bytes) -> bytes | None:
        digest = blake2b(message, digest_size=16).digest()
        if digest in self._seen:
            return None
        now = self._scheduler.now()
        self._seen[digest] = now
        self._expire_digests(now)
        return message

    def _expire_digests(self, now: float) -> None:
        while self._seen:
            digest, seen_at = next(iter(self._seen.items()))
            if len(self._seen) <= self._limits.surrogate_messages and now - seen_at <= self._memory:
                return
            del self._seen[digest]


@runtime_checkable
class DigestGossiper(Protocol):
    """A gossiper whose state is a digest, and that compares its neighbours' digests itself."""

    def agrees_with(self, neighbour: PeerName) -> bool: ...


@runtime_checkable
class RepeatingGossiper(Protocol):
    """A gossiper that repeats its broadcasts. A sleeping link carries only those that differ from the last."""

    def summarise_broadcast(self, message: bytes) -> object:
        """Return a value that is equal for a broadcast and its repetitions."""


class GossipChannel:
    """The sending side of one channel (`mesh.base.interfaces.Gossip`)."""

    __slots__ = ("_channels", "name")

    def __init__(self, channels: Channels, name: str) -> None:
        self._channels = channels
        self.name = name

    @property
    def incarnations(self) -> Incarnations:
        return self._channels.incarnations

    @property
    def repair(self) -> QuickRepair:
        return self._channels.quick_repair

    def send_state(self, channel: str, peer: PeerName) -> None:
        """Send another channel's full state to a peer, or to the next hop towards it."""
        self._channels.send_state(channel, peer)

    def unicast(self, destination: PeerName, message: bytes) -> None:
        self._channels.unicast(self.name, destination, message)

    def broadcast(self, message: bytes) -> None:
        self._channels.broadcast(self.name, message)

    def broadcast_update(self, message: bytes) -> None:
        """Broadcast a message; in a sparse mesh at the next `Timing.update_tick`."""
        self._channels.broadcast_update(self.name, message)

    def send_to_neighbours(self, message: bytes) -> None:
        self._channels.gossip_to_neighbours(self.name, message, exclude=None)


class Channels:
    def __init__(
        self, router: LocalRouter, topology_gossip: TopologyGossip, failover: Failover, context: Context
    ) -> None:
        self._router, self._ourself = router, router.config.name
        self._topology_gossip = topology_gossip
        self._failover = failover
        self._scheduler, self._rng, self._timing, self._limits, self._log = context
        # Called with each neighbour's own state: the neighbour's name, the channel, the message. Neighbours that
        # support digests never send their full topology.
        self.listener: Callable[[PeerName, str, bytes], None] | None = None
        self.read_agreed_revision: RevisionReader = lambda neighbour, channel, state: None
        # The revisions that periodic gossip has last sent, by channel.
        self._sent_revisions: dict[Connection, dict[str, object]] = {}
        # The summaries of the last broadcasts on sleeping links, by channel and source.
        self._sent_summaries: dict[Connection, dict[tuple[str, PeerName], object]] = {}
        self._gossipers: dict[str, Gossiper] = {}
        self._digest_channels: list[str] = []
        self._surrogates: dict[str, Surrogate] = {}
        self._waiting: set[Connection] = set()
        self._flush = CoalescedCall(self._scheduler, 0.0, self._flush_waiting)
        # Our updates that wait for the next tick, with their channels; and the time to which ticks are aligned.
        self._updates: list[tuple[str, bytes]] = []
        self._next_tick = CoalescedCall(self._scheduler, 0.0, self.send_updates)
        self.phase = 0.0
        # Neighbours that may have lost gossip on a link to another peer, before that was withdrawn.
        self._outdated: set[Connection] = set()
        self._repair = CoalescedCall(self._scheduler, self._timing.repair_delay, self._repair_outdated)
        self.incarnations = Incarnations(router, partial(self.broadcast, MIXED_CHANNEL), context)
        self.open(MIXED_CHANNEL, self.incarnations)
        self.quick_repair = QuickRepair(router, partial(self.unicast, REPAIR_CHANNEL), context)
        self.open(REPAIR_CHANNEL, self.quick_repair)

    def open(self, name: str, gossiper: Gossiper, *, digest: bool = False) -> GossipChannel:
        """Register the only gossiper of a channel.

        With `digest`, its state is a digest, which is sent to the few neighbours that get the topology's digest.
        """
        if name in self._gossipers or name in (TOPOLOGY_CHANNEL, ECHO_CHANNEL):
            raise ValueError(f"gossip channel {name!r} is open already")
        self._gossipers[name] = gossiper
        if digest:
            self._digest_channels.append(name)
        self._surrogates.pop(name, None)
        return GossipChannel(self, name)

    # --- receiving ---

    def on_message(self, connection: Connection, tag: int, payload: bytes) -> None:
        """Handle a message with tag 4, 5 or 6. Raises MeshError if the connection must end."""
        try:
            if tag == Tag.GOSSIP:
                self._on_gossip(connection, payload)
            elif tag == Tag.GOSSIP_BROADCAST:
                self._on_broadcast(connection, payload)
            else:
                self._on_unicast(connection, payload)
        except GossipError as error:
            # Malformed content is a peer's fault; anything else, such as ranges that differ, is an operator's.
            kind = ProtocolError if isinstance(error.__cause__, ProtocolError) else MeshError
            raise kind(str(error)) from error

    def _on_gossip(self, connection: Connection, payload: bytes) -> None:
        name, sender, data = decode_gossip(payload)
        if name == TOPOLOGY_CHANNEL:
            self._topology_gossip.on_gossip(connection, data)
        else:
            with isolate_channel(name, self._log, receiving=True):
                if (update := self._gossiper_of(name).on_gossip(data)) is not None:
                    self.gossip_to_neighbours(name, update, exclude=sender)
        if self.listener is not None and (name != TOPOLOGY_CHANNEL or connection.is_weave_net):
            self.listener(connection.name, name, data)

    def _on_broadcast(self, connection: Connection, payload: bytes) -> None:
        name, source, data = decode_gossip(payload)
        if name == TOPOLOGY_CHANNEL:
            self._outdated.update(self._topology_gossip.on_broadcast(connection, source, data))
            if self._outdated:
                self._repair.request()
            return
        with isolate_channel(name, self._log, receiving=True):
            if (update := self._gossiper_of(name).on_broadcast(source, data)) is not None:
                self._relay_broadcast(name, source, update)

    def _on_unicast(self, connection: Connection, payload: bytes) -> None:
        name, origin, destination, data = decode_gossip_unicast(payload)
        if not _may_carry(connection, name):
            self._router.refusals[RefusalReason.CHANGES_REFUSED] += 1
            return
        if destination != self._ourself:
            try:
                self._send_unicast(name, destination, payload)
            except GossipError as error:
                self._log.info("%s", error)
            return
        if name == TOPOLOGY_CHANNEL:
            raise GossipError(f"unexpected topology gossip unicast from {format_peer_name(origin)}")
        if name == ECHO_CHANNEL:
            self._failover.on_echo(connection, origin, data)
            return
        with isolate_channel(name, self._log, receiving=True):
            self._gossiper_of(name).on_unicast(origin, data)

    def _gossiper_of(self, name: str) -> Gossiper:
        gossiper = self._gossipers.get(name) or self._surrogates.get(name)
        if gossiper is not None:
            return gossiper
        if len(self._surrogates) >= self._limits.channels:
            raise GossipError(f"too many unknown gossip channels: {len(self._surrogates)}, refused {name[:64]!r}")
        surrogate = Surrogate(self._scheduler, self._timing.surrogate_memory, self._limits)
        self._surrogates[name] = surrogate
        return surrogate

    # --- sending ---

    def unicast(self, name: str, destination: PeerName, message: bytes) -> None:
        """Send to one peer. Raises GossipError if there is no route."""
        self._send_unicast(name, destination, encode_gossip_unicast(name, self._ourself, destination, message))

    def broadcast(self, name: str, message: bytes) -> None:
        """Send along our own broadcast tree."""
        self._relay_broadcast(name, self._ourself, message)

    def broadcast_update(self, name: str, message: bytes) -> None:
        """Broadcast a change of our replicated state.

        Waking a router costs more than a small update does. All origins of a sparse mesh therefore send at the same
        ticks, and each router handles one burst.
        """
        if self._router.density.is_sparse or self._updates:
            self._updates.append((name, message))
            tick = self._timing.update_tick
            self._next_tick.request(tick - (self._scheduler.now() - self.phase) % tick)
        else:
            self.broadcast(name, message)

    def send_updates(self) -> None:
        """Send the updates that wait for a tick."""
        self._next_tick.cancel()
        updates, self._updates = self._updates, []
        for name, message in updates:
            self.broadcast(name, message)
        self._flush.run_now()

    def gossip_to_neighbours(self, name: str, message: bytes, exclude: PeerName | None) -> None:
        """Send a message to random neighbours, except `exclude`."""
        for connection in self._random_neighbours(exclude):
            connection.outbox.add_gossip(name, message)
            self._flush_soon(connection)

    def gossip_periodically(self, is_metered: Callable[[PeerName], bool]) -> None:
        """Anti-entropy: send every channel's full state to random neighbours.

        A metered link carries each revision only once, for as long as the neighbour's digest agrees.
        """
        with isolate_channel(TOPOLOGY_CHANNEL, self._log):
            self._topology_gossip.gossip_periodically()
        for name in self._gossipers:
            if name in self._digest_channels or not (state := self._encode_state(name)):
                continue
            for connection in self._choose_periodic_receivers():
                if is_metered(connection.name) and not self._claim_revision(connection, name, state):
                    continue
                connection.outbox.add_full_state(name)
                self._flush_soon(connection)

    def _choose_periodic_receivers(self) -> list[Connection]:
        """Random neighbours; few of them in a large mesh, whose states are large and are also compared by digests.

        Digests alone would not do: that of the ring omits the versions, which a takeover must exceed.
        """
        drawn, density, limit = self._random_neighbours(None), self._router.density, self._limits.slow_fanout
        if not density.is_sparse:
            return limit_slow_links(drawn, limit)
        self._rng.shuffle(drawn)
        return drawn[:limit] + [connection for connection in drawn[limit:] if connection.name in density.older_peers]

    def _claim_revision(self, connection: Connection, name: str, state: Sequence[bytes]) -> bool:
        """Whether the neighbour may lack this state. If True, the caller must send it."""
        sent = self._sent_revisions.setdefault(connection, {})
        previous, gossiper = sent.get(name), self._gossipers[name]
        if isinstance(gossiper, DigestGossiper):
            sent[name] = state if gossiper.agrees_with(connection.name) else None
        else:
            sent[name] = self.read_agreed_revision(connection.name, name, state)
        return previous is None or previous != sent[name]

    def send_state(self, name: str, peer: PeerName) -> None:
        """Send a channel's full state to a peer, or to the next hop towards it. Does nothing without a route."""
        hop = peer if self._has_listed_link(peer) else self._router.routes.unicast_all.get(peer)
        if hop is not None and (connection := self._router.connections.get(hop)) is not None:
            connection.outbox.add_full_state(name)
            self._flush_soon(connection)

    def send_digests(self, is_metered: Callable[[PeerName], bool], *, includes_asleep: bool) -> None:
        """Send the digests of the topology and of channels to the same neighbours. Called with each heartbeat."""
        self.incarnations.on_heartbeat()
        for connection in self._topology_gossip.send_digests(includes_asleep=includes_asleep):
            for name in self._digest_channels:
                if not is_metered(connection.name) or self._claim_revision(connection, name, self._encode_state(name)):
                    connection.outbox.add_full_state(name)
            self.flush(connection)

    def send_full_state(self, connection: Connection) -> None:
        """Send the topology and every channel's full state to a new neighbour."""
        self._topology_gossip.send_full_state(connection)
        self._send_channel_states(connection)

    def _repair_outdated(self) -> None:
        outdated, self._outdated = self._outdated, set()
        for connection in outdated:
            self._send_channel_states(connection)

    def _send_channel_states(self, connection: Connection) -> None:
        for name in self._gossipers:
            connection.outbox.add_full_state(name)
        self._flush_soon(connection)

    def on_closed(self, connection: Connection) -> None:
        self._waiting.discard(connection)
        self._outdated.discard(connection)
        self._sent_revisions.pop(connection, None)
        self._sent_summaries.pop(connection, None)
        self._topology_gossip.on_closed(connection)

    def flush(self, connection: Connection) -> None:
        """Send the connection's waiting messages, unless its buffer is full."""
        if connection.paused or not connection.active:
            return
        gossip, broadcasts = connection.outbox.take()
        for name, pending in gossip.items():
            for message in self._encode_state(name) if pending.full_state else pending.messages:
                connection.send(Tag.GOSSIP, encode_gossip(name, self._ourself, message))
        for (name, source), pending in broadcasts.items():
            for message in pending.messages:
                connection.send(Tag.GOSSIP_BROADCAST, encode_gossip(name, source, message))
            self._watch_delivery(connection, name)

    def _watch_delivery(self, connection: Connection, channel: str) -> None:
        """Have failure detection follow a unicast or broadcast, unless its channel also sends in an idle mesh."""
        if channel not in (ECHO_CHANNEL, MIXED_CHANNEL, REPAIR_CHANNEL, *self._digest_channels):
            self._failover.on_gossip_sent(connection)

    def _has_listed_link(self, peer: PeerName) -> bool:
        connection = self._router.neighbours.get(peer)
        return connection is not None and not connection.withdrawn

    def _encode_state(self, name: str) -> Sequence[bytes]:
        """The messages with a channel's full state; none if its gossiper fails."""
        with isolate_channel(name, self._log):
            if name in self._gossipers and (state := self._gossipers[name].gossip()) is not None:
                return [state] if isinstance(state, bytes) else state
        return ()

    def _flush_waiting(self) -> None:
        waiting, self._waiting = self._waiting, set()
        for connection in sorted(waiting, key=lambda connection: connection.address):
            self.flush(connection)

    def _flush_soon(self, connection: Connection) -> None:
        self._waiting.add(connection)
        self._flush.request()

    def _send_unicast(self, name: str, destination: PeerName, payload: bytes) -> None:
        is_neighbour = self._has_listed_link(destination)
        hop = destination if is_neighbour else self._router.fresh_routes().unicast_all.get(destination)
        if hop is None:
            raise GossipError(f"unknown relay destination: {format_peer_name(destination)}")
        connection = self._router.connections.get(hop)
        if connection is None:
            raise GossipError(f"unable to find connection to relay peer {format_peer_name(hop)}")
        if not _may_carry(connection, name):
            raise GossipError(f"not sending a message about passwords to {format_peer_name(hop)}: no encryption")
        connection.send(Tag.GOSSIP_UNICAST, payload)
        self._watch_delivery(connection, name)

    def _relay_broadcast(self, name: str, source: PeerName, message: bytes) -> None:
        routes = self._router.fresh_routes() if source == self._ourself else self._router.routes
        for hop in routes.broadcast_all(source):
            connection = self._router.connections.get(hop)
            if connection is not None and self._claim_broadcast(connection, name, source, message):
                connection.outbox.add_broadcast(name, source, message)
                self._flush_soon(connection)

    def _claim_broadcast(self, connection: Connection, name: str, source: PeerName, message: bytes) -> bool:
        """Whether this is more than a repetition on a sleeping link. If True, the caller must send it."""
        if not connection.is_asleep:
            self._sent_summaries.pop(connection, None)
        elif isinstance(gossiper := self._gossipers.get(name), RepeatingGossiper):
            sent, summary = self._sent_summaries.setdefault(connection, {}), gossiper.summarise_broadcast(message)
            previous, sent[name, source] = sent.get((name, source)), summary
            return previous != summary
        return True

    def _random_neighbours(self, exclude: PeerName | None) -> list[Connection]:
        names = self._router.fresh_routes().random_neighbours(self._rng, exclude)
        connections = (self._router.connections.get(name) for name in names)
        return [connection for connection in connections if connection is not None]


def _may_carry(connection: Connection, channel: str) -> bool:
    return channel != PASSWORDS_CHANNEL or connection.session_key is not None
