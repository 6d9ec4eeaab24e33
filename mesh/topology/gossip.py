"""The gossip channel `topology`, by which every router learns of all peers and their links.

The rules are the same at every size; only the time for which changes are gathered grows with the mesh, up to a second.
Overloaded routers wait longer (`mesh.base.congestion`), except with early entries and the loss of a link.

1. A router announces its own entry to all neighbours. The other end of a newly established link gets it ahead of the
   announcement, because frames use a link only when both entries list it as established.
2. A router that merges a new entry passes it on to every neighbour that the owner may not have served: as a notice
   (name, UID, version), upon which the neighbour requests the entry, or whole to other releases.
3. Digests repair what was lost with a connection. They are sent when changes have ended, and every 30 s. Where two
   digests differ, the lists of notices are compared.

Extension messages go to peers that announced them; Weave Net 2.8 gets a rotating part of all entries every 30 s.

    DIGEST       u64 digest, u32 count
    SUMMARY      u8 whole, then notices
    WANT         names of 6 bytes each
    EARLY_ENTRY  the sender's entry, which is not passed on before its announcement

Source: docs/protocol/topology.md, "Announcements"; docs/protocol/extensions.md, "Topology digests".
"""

import logging
import struct
from collections.abc import Iterable, Mapping
from math import inf
from random import Random
from typing import Protocol

from mesh.base.config import Limits, Timing
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.base.timers import CoalescedCall, Scheduler
from mesh.session.connection import Connection
from mesh.session.messages import ExtensionTag, Tag, encode_gossip
from mesh.topology.peers import Merge, Topology
from mesh.topology.requests import Stamp, TopologyRequests
from mesh.topology.routes import Routes

TOPOLOGY_CHANNEL = "topology"
SUMMARY_EXTENSION = "summary"
# The extension of routers that announce their entry to all neighbours, and accept EARLY_ENTRY.
EARLY_ENTRY_EXTENSION = "early-entry"

_DIGEST = struct.Struct(">QI")
_RECORD = struct.Struct(">6sQQ")
_NAME_SIZE = 6
# Largest update in bytes, before encryption: well below the 10 MiB at which 2.8 closes the connection.
_CHUNK_BYTES = 4 << 20
# Multiples of the announcement delay: the longest wait of an announcement while new links keep coming, the wait of
# entries that are passed on, and that of early entries.
_LONGEST_WAIT, RELAY_WAIT, _EARLY_WAIT = 10.0, 0.25, 0.1
# Timers may fire this much early, in seconds.
_TIMER_SLACK_S = 0.002


class TopologyMesh(Protocol):
    """The router, as this channel uses it."""

    @property
    def connections(self) -> Mapping[PeerName, Connection]: ...

    @property
    def routes(self) -> Routes: ...

    def fresh_routes(self) -> Routes:
        """The routes, recalculated first if a recalculation is due."""

    def congestion_delay(self) -> float:
        """Seconds by which work that can wait is postponed (`mesh.base.congestion`)."""

    def merged(self, merge: Merge, echoes: set[PeerName]) -> None:
        """An update was merged: update routes, removals, dialling and short ids.

        `echoes`: peers that it brought back with the entry that we removed a moment ago.
        """


class TopologyGossip:
    """Sends and receives topology gossip for this router."""

    def __init__(
        self,
        mesh: TopologyMesh,
        topology: Topology,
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
        self._requests = TopologyRequests(
            topology, mesh.congestion_delay, scheduler=scheduler, timing=timing, limits=limits
        )
        self._announcement = CoalescedCall(scheduler, timing.announce_delay, self._send_announcement)
        self._new_neighbours: set[PeerName] = set()
        self._announced_links: set[PeerName] = set()
        # The last change of our own entry and of any entry, and the latest time for the pending announcement.
        self._own_change_at = self._any_change_at = 0.0
        self._announce_by = inf
        self._urgent = False
        self._early = CoalescedCall(scheduler, timing.prompt_delay, self._send_early_entries)
        self._early_receivers: set[PeerName] = set()
        # Neighbours whose early entry is not passed on yet.
        self._withheld: set[PeerName] = set()
        # New entries of others that wait to be passed on, and the peers that are known to have each.
        self._relaying: dict[PeerName, set[PeerName]] = {}
        self._relay = CoalescedCall(scheduler, timing.prompt_delay, self._relay_entries)
        self._verification = CoalescedCall(scheduler, timing.verify_delay, self._verify_agreement)
        # Neighbours that got a digest. Their whole lists are answers to it, not greetings.
        self._verifying: set[PeerName] = set()
        self._changed_since_periodic: set[PeerName] = set()
        self._rotation: list[PeerName] = []
        # The last entry of each removed peer, and the time of the removal.
        self._collected: dict[PeerName, tuple[Stamp, float]] = {}

    @property
    def _delay(self) -> float:
        """Seconds for which changes are gathered. Every announcement reaches all peers, so it grows with them."""
        timing = self._timing
        return min(timing.announce_delay + len(self._topology) * timing.announce_delay_per_peer, timing.announce_max)

    @property
    def longest_delay(self) -> float:
        """Seconds after which a change of our entry is announced at the latest."""
        return _LONGEST_WAIT * self._delay + self._mesh.congestion_delay()

    def stop(self) -> None:
        """Stop sending."""
        self._requests.stop()
        for coalesced in (self._announcement, self._early, self._relay, self._verification):
            coalesced.cancel()

    # --- our own entry ---

    def announce(self, neighbour: PeerName | None = None, *, urgent: bool = False) -> None:
        """Our own entry changed, perhaps by a link to a new `neighbour`: send it to all neighbours soon.

        Further changes postpone the announcement, unless it is `urgent` because peers lose frames without it.
        """
        if neighbour is not None:
            self._new_neighbours.add(neighbour)
        self._urgent |= urgent
        self._own_change_at = now = self._scheduler.now()
        self._announce_by = min(self._announce_by, now + self._delay * (1 if urgent else _LONGEST_WAIT))
        self._announcement.request(self._delay)
        self._note_change()

    def announce_loss(self, neighbour: PeerName) -> None:
        """A link ended. That is urgent if the last announcement listed it as established, since peers then use it."""
        self.announce(urgent=neighbour in self._announced_links)

    def _send_announcement(self) -> None:
        congestion = 0.0 if self._urgent else self._mesh.congestion_delay()
        wait = min(self._own_change_at + self._delay, self._announce_by) + congestion - self._scheduler.now()
        if wait > _TIMER_SLACK_S:
            # An urgent change may come meanwhile.
            self._announcement.request(min(wait, self._delay))
            return
        self._announce_by, self._urgent = inf, False
        self._announced_links = {name for name, one in self._mesh.connections.items() if one.established}
        self._early_receivers.clear()
        new, self._new_neighbours = self._new_neighbours, set()
        ourself = self._topology.ourself.name
        self._changed_since_periodic.add(ourself)
        for name, connection in list(self._mesh.connections.items()):
            connection.outbox.names.add(ourself)
            if not connection.speaks_early_entries:
                # Other releases do not request the entries of peers that they know by name only.
                (connection.outbox.notices if connection.speaks_summaries else connection.outbox.names).update(
                    new - {name}
                )
            self.flush(connection)

    def send_early_entry(self, neighbours: Iterable[PeerName]) -> None:
        """Send our entry to these neighbours ahead of its announcement, since they need it to use their links to us."""
        self._early_receivers.update(neighbours)
        # After a new entry Weave Net reads nothing for 0.1 s: our answer to its first heartbeat must come before.
        self._early.request(max(self._timing.prompt_delay, _EARLY_WAIT * self._delay))

    def _send_early_entries(self) -> None:
        receivers, self._early_receivers = self._early_receivers, set()
        entry = self._topology.encode([self._topology.ourself.name])
        for connection in filter(None, map(self._mesh.connections.get, sorted(receivers))):
            if connection.speaks_early_entries:
                connection.send(ExtensionTag.EARLY_ENTRY, entry)
            else:
                self._send_entries(connection, entry)

    # --- repair ---

    def greet(self, connection: Connection) -> None:
        """Send all entries to a new neighbour."""
        if connection.speaks_summaries:
            self._send_summary(connection, self._topology.names(), whole=True)
            return
        connection.outbox.take_topology()
        for chunk in self._topology.encode_full(_CHUNK_BYTES):
            self._send_entries(connection, chunk)

    def send_digests(self) -> list[Connection]:
        """Send the periodic digest to random neighbours that understand it, and return those."""
        return self._send_digest(max(self._limits.digest_fanout, self._mesh.routes.fanout()))

    def _note_change(self) -> None:
        self._any_change_at = self._scheduler.now()
        self._verification.request()

    def _verify_agreement(self) -> None:
        """Send a digest once no entry is on its way any more; before that, all digests would differ."""
        quiet = self._delay + self._timing.verify_delay + self._mesh.congestion_delay()
        wait = self._any_change_at + quiet - self._scheduler.now()
        if wait > _TIMER_SLACK_S:
            self._verification.request(wait)
        else:
            self._send_digest(self._limits.digest_fanout)

    def _send_digest(self, count: int) -> list[Connection]:
        capable = [connection for connection in self._mesh.connections.values() if connection.speaks_summaries]
        chosen = self._rng.sample(capable, min(count, len(capable)))
        for connection in chosen:
            self._verifying.add(connection.name)
            connection.send(ExtensionTag.DIGEST, _DIGEST.pack(self._topology.digest, len(self._topology)))
        return chosen

    def periodic(self) -> None:
        """Every 30 s: send recent changes and a part of all entries to Weave Net 2.8, which has no digests."""
        legacy = [connection for connection in self._mesh.connections.values() if not connection.speaks_summaries]
        if legacy:
            names = self._next_slice()
            for connection in self._rng.sample(legacy, min(self._mesh.routes.fanout(), len(legacy))):
                connection.outbox.names |= names
                self.flush(connection)
        self._changed_since_periodic.clear()
        oldest = self._scheduler.now() - self._timing.collected_memory
        self._collected = {name: record for name, record in self._collected.items() if record[1] >= oldest}

    def _next_slice(self) -> set[PeerName]:
        if not self._rotation:
            self._rotation = sorted(self._topology.names())
            self._rng.shuffle(self._rotation)
        size = max(self._limits.periodic_entries, -(-len(self._topology) // self._limits.rotation))
        part, self._rotation = self._rotation[:size], self._rotation[size:]
        return {self._topology.ourself.name, *part, *self._changed_since_periodic}

    def forget(self, connection: Connection) -> None:
        """The connection ended."""
        self._withheld.discard(connection.name)
        self._verifying.discard(connection.name)

    def collected(self, name: PeerName, uid: int, version: int) -> None:
        """A peer was removed: do not learn the same entry again from a slower neighbour."""
        self._collected[name] = ((version, uid), self._scheduler.now())

    # --- receiving ---

    def on_gossip(self, connection: Connection, data: bytes) -> None:
        """Merge entries from a neighbour and pass on the new ones. Raises TopologyError."""
        merge = self._merge(connection, data)
        names = merge.new | (merge.described & self._withheld)
        self._withheld -= names
        self._queue_relay(names, connection)

    def on_broadcast(self, connection: Connection, source: PeerName, data: bytes) -> None:
        """Merge a broadcast, as older releases send it, and pass on all of it along the source's tree."""
        names = self._merge(connection, data).described
        if not names:
            return
        message = encode_gossip(TOPOLOGY_CHANNEL, source, self._topology.encode(names))
        for hop in self._mesh.routes.broadcast_all(source):
            neighbour = self._mesh.connections.get(hop)
            if neighbour is not None:
                neighbour.send(Tag.GOSSIP_BROADCAST, message)

    def on_extension(self, connection: Connection, tag: int, payload: bytes) -> None:
        """Handle an extension message. Raises ProtocolError if it is malformed."""
        if tag == ExtensionTag.DIGEST:
            self._on_digest(connection, payload)
        elif tag == ExtensionTag.SUMMARY:
            self._on_summary(connection, payload)
        elif tag == ExtensionTag.WANT:
            self._on_want(connection, payload)
        else:
            self._on_early_entry(connection, payload)

    def _merge(self, connection: Connection, data: bytes) -> Merge:
        merge = self._topology.merge(data)
        returned = filter(None, map(self._topology.get, self._collected.keys() & merge.new))
        echoes = {entry.name for entry in returned if self._is_echo(entry.name, (entry.version, entry.uid))}
        if merge.new:
            for name in merge.new:
                self._collected.pop(name, None)
            self._changed_since_periodic |= merge.new
            self._requests.complete(merge.new)
            self._note_change()
        self._mesh.merged(merge, echoes)
        if merge.placeholders and connection.speaks_summaries:
            # No notice will come for a peer that we removed and whose entry has not changed since.
            self._requests.request(connection, [(name, (0, 0)) for name in sorted(merge.placeholders)])
        return merge

    def _on_early_entry(self, connection: Connection, payload: bytes) -> None:
        new = self._merge(connection, payload).new
        if connection.name in new:
            self._withheld.add(connection.name)
        self._queue_relay(new - {connection.name}, connection)

    def _on_digest(self, connection: Connection, payload: bytes) -> None:
        if len(payload) != _DIGEST.size:
            raise ProtocolError(f"topology digest of {len(payload)} bytes instead of {_DIGEST.size}")
        digest, _count = _DIGEST.unpack(payload)
        if digest != self._topology.digest:
            self._send_summary(connection, self._topology.names(), whole=True)

    def _on_summary(self, connection: Connection, payload: bytes) -> None:
        if not payload or (len(payload) - 1) % _RECORD.size:
            raise ProtocolError(f"topology summary of {len(payload)} bytes is not whole records of {_RECORD.size}")
        if len(payload) > 2 * self._limits.peers * _RECORD.size:
            raise ProtocolError(f"topology summary of {len(payload) // _RECORD.size} peers")
        whole = bool(payload[0])
        topology = self._topology
        ourself, sender = topology.ourself.name, connection.name
        repairs = whole and sender in self._verifying
        wanted: list[tuple[PeerName, Stamp]] = []
        current: set[PeerName] = set()
        for raw, uid, version in _RECORD.iter_unpack(memoryview(payload)[1:]):
            name, stamp = PeerName(int.from_bytes(raw, "big")), (version, uid)
            entry = topology.get(name)
            if entry is None or entry.uid == 0:
                # A whole list also contains the peers on the path to a removed one, so it is no echo.
                if whole or entry is not None or not self._is_echo(name, stamp):
                    wanted.append((name, stamp))
            elif stamp >= (entry.version, entry.uid):
                current.add(name)
                if stamp == (entry.version, entry.uid):
                    if name in self._relaying:
                        self._relaying[name].add(sender)
                elif uid != entry.uid or (name != ourself and (repairs or not self._announces_to_us(name))):
                    # The entry of our own previous run contains the version that we must exceed.
                    wanted.append((name, stamp))
            elif uid != entry.uid:
                # A restarted peer's entry loses against that of its previous run, until that one gets back to it.
                connection.outbox.notices.add(name)
        self._requests.request(connection, wanted)
        if whole:
            # Send notices rather than entries: the peer then requests each entry from one neighbour only.
            connection.outbox.notices.update(filter(topology.describes, topology.names() - current))
        self.flush(connection)

    def _announces_to_us(self, name: PeerName) -> bool:
        """Whether this peer sends us each announcement itself. Requests would fetch the versions in between."""
        owner = self._mesh.connections.get(name)
        return owner is not None and owner.speaks_early_entries

    def _is_echo(self, name: PeerName, stamp: Stamp) -> bool:
        """Whether this is an entry that we removed a moment ago, from a neighbour that still has it."""
        collected = self._collected.get(name)
        return collected is not None and stamp[1] == collected[0][1] and stamp <= collected[0]

    def _on_want(self, connection: Connection, payload: bytes) -> None:
        if len(payload) % _NAME_SIZE:
            raise ProtocolError(f"topology want of {len(payload)} bytes is not whole names of {_NAME_SIZE}")
        if len(payload) > 2 * self._limits.peers * _NAME_SIZE:
            raise ProtocolError(f"topology want of {len(payload) // _NAME_SIZE} peers")
        raw = (payload[at : at + _NAME_SIZE] for at in range(0, len(payload), _NAME_SIZE))
        names = (PeerName(int.from_bytes(each, "big")) for each in raw)
        connection.outbox.names.update(filter(self._topology.describes, names))
        self.flush(connection)

    # --- passing on the entries of others ---

    def _queue_relay(self, names: Iterable[PeerName], sender: Connection) -> None:
        for name in names:
            self._relaying[name] = {sender.name}
        if self._relaying:
            self._relay.request(RELAY_WAIT * self._delay + self._mesh.congestion_delay())

    def _relay_entries(self) -> None:
        relaying, self._relaying = self._relaying, {}
        connections = self._mesh.connections
        neighbours = set(connections)
        older = {name for name, connection in connections.items() if not connection.speaks_early_entries}
        receivers: set[PeerName] = set()
        for name, informed in relaying.items():
            entry, owner = self._topology.get(name), connections.get(name)
            if entry is None:
                continue
            # Other releases announce their entry to random neighbours only.
            served = entry.links if owner is not None and owner.speaks_early_entries else ()
            lacking = neighbours.difference(informed, served)
            # The owner needs only an entry of its previous run, whose version it must exceed.
            if owner is not None and owner.features is not None and owner.features.uid == entry.uid:
                lacking.discard(name)
            receivers |= lacking
            chosen = self._choose_older_receivers(name, lacking & older)
            for each in lacking:
                if each in chosen:
                    connections[each].outbox.names.add(name)
                elif connections[each].speaks_summaries:
                    connections[each].outbox.notices.add(name)
        for connection in [connections[name] for name in sorted(receivers)]:
            self.flush(connection)

    def _choose_older_receivers(self, owner: PeerName, lacking: set[PeerName]) -> set[PeerName]:
        """The neighbours of other releases that get an entry whole: our next hops in its owner's tree, and random ones.

        Weave Net has no notices, and earlier releases ignore those about a restarted peer or a neighbour. A whole entry
        from each neighbour would cost N³ bytes.
        """
        if not lacking:
            return lacking
        routes = self._mesh.fresh_routes()
        drawn = self._rng.sample(sorted(lacking), min(routes.fanout(), len(lacking)))
        return lacking.intersection(routes.broadcast_all(owner)).union(drawn)

    # --- sending ---

    def flush(self, connection: Connection) -> None:
        """Send the connection's waiting messages, unless its buffer is full."""
        if connection.paused or not connection.active:
            return
        names, notices = connection.outbox.take_topology()
        for chunk in self._topology.encode_chunks(names, _CHUNK_BYTES):
            self._send_entries(connection, chunk)
        if notices:
            self._send_summary(connection, notices, whole=False)

    def _send_entries(self, connection: Connection, data: bytes) -> None:
        connection.send(Tag.GOSSIP, encode_gossip(TOPOLOGY_CHANNEL, self._topology.ourself.name, data))

    def _send_summary(self, connection: Connection, names: Iterable[PeerName], *, whole: bool) -> None:
        parts = [bytes((whole,))]
        for name in names:
            entry = self._topology.get(name)
            if entry is not None and entry.uid:
                parts.append(_RECORD.pack(name.to_bytes(_NAME_SIZE, "big"), entry.uid, entry.version))
        if whole or len(parts) > 1:
            connection.send(ExtensionTag.SUMMARY, b"".join(parts))
