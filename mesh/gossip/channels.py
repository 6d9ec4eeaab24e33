"""Gossip channels: delivers received messages to their users, relays them, and queues our own.

Every message names its channel. Some channels have a user here (topology, addresses, names); a surrogate relays all
others unread, so a mesh can carry channels that some routers do not know. Messages to send wait in the connection's
outbox until the end of the event loop's turn, or as long as the connection is slow.
Source: docs/protocol/gossip.md, "Channels".
"""

import logging
from collections import Counter
from collections.abc import Callable, Mapping
from functools import partial
from random import Random
from typing import Protocol

from mesh.base.config import Limits, Timing
from mesh.base.counters import Guard
from mesh.base.errors import MeshError, ProtocolError
from mesh.base.interfaces import Gossiper, GossipError
from mesh.base.names import PeerName, format_peer_name
from mesh.base.timers import CoalescedCall, Scheduler
from mesh.gossip.membership import CHANNEL as MIXED_CHANNEL
from mesh.gossip.membership import Membership
from mesh.gossip.surrogate import Surrogate
from mesh.session.connection import Connection
from mesh.session.messages import Tag, decode_gossip, decode_gossip_unicast, encode_gossip, encode_gossip_unicast
from mesh.session.outbox import Pending
from mesh.topology.gossip import TopologyGossip
from mesh.topology.peers import Topology
from mesh.topology.routes import Routes

TOPOLOGY_CHANNEL = "topology"
# Its messages are never sent on an unencrypted connection or accepted from one, whoever their origin and destination.
PASSWORDS_CHANNEL = "passwords"


class Neighbours(Protocol):
    """The connections and routes that gossip uses."""

    @property
    def ourself(self) -> PeerName: ...

    @property
    def topology(self) -> Topology: ...

    @property
    def connections(self) -> Mapping[PeerName, Connection]: ...

    @property
    def guards(self) -> Counter[Guard]: ...

    def congestion_delay(self) -> float:
        """Seconds by which work that can wait is postponed (`mesh.base.congestion`)."""

    def fresh_routes(self) -> Routes:
        """The routes, recalculated first if a recalculation is due."""

    @property
    def routes(self) -> Routes:
        """The routes as they were last calculated."""


class Channel:
    """One channel, for its user to send on (`mesh.base.interfaces.Gossip`)."""

    __slots__ = ("_channels", "name")

    def __init__(self, channels: "Channels", name: str) -> None:
        self._channels = channels
        self.name = name

    @property
    def membership(self) -> Membership:
        return self._channels.membership

    def send_state(self, channel: str, peer: PeerName) -> None:
        """Send another channel's whole state to a peer, or to the next hop towards it."""
        self._channels.send_state(channel, peer)

    def unicast(self, destination: PeerName, message: bytes) -> None:
        self._channels.unicast(self.name, destination, message)

    def broadcast(self, message: bytes) -> None:
        self._channels.broadcast(self.name, message)

    def neighbours(self, message: bytes) -> None:
        self._channels.spread(self.name, message, exclude=None)


class Channels:
    """All gossip channels of this node."""

    def __init__(
        self,
        mesh: Neighbours,
        topology: TopologyGossip,
        *,
        scheduler: Scheduler,
        rng: Random,
        timing: Timing,
        limits: Limits,
        log: logging.Logger,
    ) -> None:
        self._mesh = mesh
        self._topology = topology
        self._scheduler = scheduler
        self._rng = rng
        self._timing = timing
        self._limits = limits
        self._log = log
        # Called with each neighbour's own state: the neighbour's name, the channel, the message. Neighbours that speak
        # summaries never send their whole topology.
        self.listener: Callable[[PeerName, str, bytes], None] | None = None
        self._users: dict[str, Gossiper] = {}
        self._digests: list[str] = []
        self._surrogates: dict[str, Surrogate] = {}
        self._waiting: set[Connection] = set()
        self._flush = CoalescedCall(scheduler, 0.0, self._flush_waiting)
        broadcast = partial(self.broadcast, MIXED_CHANNEL)
        self.membership = Membership(
            mesh.topology, lambda: mesh.connections, mesh.congestion_delay, broadcast, scheduler
        )
        self.open(MIXED_CHANNEL, self.membership)

    def open(self, name: str, user: Gossiper, *, digest: bool = False) -> Channel:
        """Register the user of a channel; a channel has one user.

        `digest`: its state is only a digest, which goes to the few neighbours that get the topology's.
        """
        if name in self._users or name == TOPOLOGY_CHANNEL:
            raise ValueError(f"gossip channel {name!r} has a user already")
        self._users[name] = user
        if digest:
            self._digests.append(name)
        self._surrogates.pop(name, None)
        return Channel(self, name)

    # --- receiving ---

    def received(self, connection: Connection, tag: int, payload: bytes) -> None:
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
            self._topology.on_gossip(connection, data)
        else:
            news = self._user(name).on_gossip(data)
            if news is not None:
                self.spread(name, news, exclude=sender)
        if self.listener is not None and not (name == TOPOLOGY_CHANNEL and connection.speaks_summaries):
            self.listener(connection.name, name, data)

    def _on_broadcast(self, connection: Connection, payload: bytes) -> None:
        name, source, data = decode_gossip(payload)
        if name == TOPOLOGY_CHANNEL:
            self._topology.on_broadcast(connection, source, data)
            return
        news = self._user(name).on_broadcast(source, data)
        if news is not None:
            self._relay_broadcast(name, source, news)

    def _on_unicast(self, connection: Connection, payload: bytes) -> None:
        name, origin, destination, data = decode_gossip_unicast(payload)
        if not _may_carry(connection, name):
            self._mesh.guards[Guard.CHANGES_REFUSED] += 1
            return
        if destination != self._mesh.ourself:
            try:
                self._send_unicast(name, destination, payload)
            except GossipError as error:
                self._log.info("%s", error)
            return
        if name == TOPOLOGY_CHANNEL:
            raise GossipError(f"unexpected topology gossip unicast from {format_peer_name(origin)}")
        self._user(name).on_unicast(origin, data)

    def _user(self, name: str) -> Gossiper:
        user = self._users.get(name) or self._surrogates.get(name)
        if user is not None:
            return user
        if len(self._surrogates) >= self._limits.channels:
            raise GossipError(f"too many unknown gossip channels: {len(self._surrogates)}, refused {name[:64]!r}")
        surrogate = Surrogate(self._scheduler, self._timing.surrogate_memory, self._limits)
        self._surrogates[name] = surrogate
        return surrogate

    # --- sending ---

    def unicast(self, name: str, destination: PeerName, message: bytes) -> None:
        """Send to one peer. Raises GossipError if there is no route."""
        self._send_unicast(name, destination, encode_gossip_unicast(name, self._mesh.ourself, destination, message))

    def broadcast(self, name: str, message: bytes) -> None:
        """Send along our own broadcast tree."""
        self._relay_broadcast(name, self._mesh.ourself, message)

    def spread(self, name: str, message: bytes, exclude: PeerName | None) -> None:
        """Send a message to random neighbours, except `exclude`."""
        for connection in self._random_neighbours(exclude):
            connection.outbox.add_gossip(name, message)
            self._wait(connection)

    def periodic(self) -> None:
        """Send every channel's whole state to random neighbours."""
        self._topology.periodic()
        for name, user in self._users.items():
            if name in self._digests or user.gossip() is None:
                continue
            for connection in self._random_neighbours(None):
                connection.outbox.add_whole(name)
                self._wait(connection)

    def send_state(self, name: str, peer: PeerName) -> None:
        """Send a channel's whole state to a peer, or to the next hop towards it. Does nothing without a route."""
        hop = peer if peer in self._mesh.connections else self._mesh.routes.unicast_all.get(peer)
        if hop is not None and (connection := self._mesh.connections.get(hop)) is not None:
            connection.outbox.add_whole(name)
            self._wait(connection)

    def topology_changed(self) -> None:
        """Peers may have appeared, restarted or left."""
        self.membership.refresh()

    def send_digests(self) -> None:
        """With the heartbeats: the digests of the topology and of channels, to the same neighbours."""
        self.membership.heartbeat()
        for connection in self._topology.send_digests():
            for name in self._digests:
                connection.outbox.add_whole(name)
            self.flush(connection)

    def greet(self, connection: Connection) -> None:
        """Send every channel's whole state to a new neighbour."""
        self._topology.greet(connection)
        for name in self._users:
            connection.outbox.add_whole(name)
        self._wait(connection)

    def forget(self, connection: Connection) -> None:
        """The connection ended: drop its outbox."""
        self._waiting.discard(connection)
        self._topology.forget(connection)

    def flush(self, connection: Connection) -> None:
        """Send the connection's waiting messages, unless its buffer is full."""
        if connection.paused or not connection.active:
            return
        gossip, broadcasts = connection.outbox.take()
        ourself = self._mesh.ourself
        for name, pending in gossip.items():
            for message in self._encoded(name, pending):
                connection.send(Tag.GOSSIP, encode_gossip(name, ourself, message))
        for (name, source), pending in broadcasts.items():
            for message in pending.messages:
                connection.send(Tag.GOSSIP_BROADCAST, encode_gossip(name, source, message))

    def _encoded(self, name: str, pending: Pending) -> list[bytes]:
        if not pending.whole:
            return pending.messages
        user = self._users.get(name)
        state = user.gossip() if user is not None else None
        return [] if state is None else [state] if isinstance(state, bytes) else list(state)

    def _flush_waiting(self) -> None:
        waiting, self._waiting = self._waiting, set()
        for connection in sorted(waiting, key=lambda connection: connection.address):
            self.flush(connection)

    def _wait(self, connection: Connection) -> None:
        self._waiting.add(connection)
        self._flush.request()

    def _send_unicast(self, name: str, destination: PeerName, payload: bytes) -> None:
        is_neighbour = destination in self._mesh.connections
        hop = destination if is_neighbour else self._mesh.fresh_routes().unicast_all.get(destination)
        if hop is None:
            raise GossipError(f"unknown relay destination: {format_peer_name(destination)}")
        connection = self._mesh.connections.get(hop)
        if connection is None:
            raise GossipError(f"unable to find connection to relay peer {format_peer_name(hop)}")
        if not _may_carry(connection, name):
            raise GossipError(f"not sending a message about passwords to {format_peer_name(hop)}: no encryption")
        connection.send(Tag.GOSSIP_UNICAST, payload)

    def _relay_broadcast(self, name: str, source: PeerName, message: bytes) -> None:
        routes = self._mesh.fresh_routes() if source == self._mesh.ourself else self._mesh.routes
        for hop in routes.broadcast_all(source):
            connection = self._mesh.connections.get(hop)
            if connection is not None:
                connection.outbox.add_broadcast(name, source, message)
                self._wait(connection)

    def _random_neighbours(self, exclude: PeerName | None) -> list[Connection]:
        names = self._mesh.fresh_routes().random_neighbours(self._rng, exclude)
        connections = (self._mesh.connections.get(name) for name in names)
        return [connection for connection in connections if connection is not None]


def _may_carry(connection: Connection, channel: str) -> bool:
    return channel != PASSWORDS_CHANNEL or connection.session_key is not None
