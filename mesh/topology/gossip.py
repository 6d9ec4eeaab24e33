"""The gossip channel `topology`, by which every router learns of all peers and their links.

Theory of operation. This is a link-state protocol. Each router owns one entry, which lists its links, and only the
owner changes it. Of two entries of one peer, that with the higher (version, UID) wins, so merging is idempotent and
independent of order, and all routers converge on the same graph. Entries spread in three ways:

1. Announcement. A router sends its own entry to all neighbours. The other end of a newly established link gets it
   early, because frames use a link only when both entries list it as established.
2. Relay. A router that merges a new entry relays it to every neighbour that the owner may not have served: as a notice
   (name, UID, version), upon which the neighbour requests the entry, or in full to Weave Net.
3. Anti-entropy. Digests repair what was lost with a connection. They are sent when changes have ended, and every 30 s.
   Where two digests differ, the complete lists of notices are compared.

Removal needs no message: each router drops the peers that no links lead to, and keeps a tombstone for a while so that a
slower neighbour cannot bring them back. A restarted router begins at version 0 and loses against its old entry; when
that entry reaches it, it continues with a higher version.

The rules are the same at every size; only the time for which changes are batched grows with the mesh, up to a second.
Overloaded routers wait longer (`mesh.base.congestion`), except with early entries and the loss of a link. Weave Net 2.8
has no digests, and gets a rotating part of all entries every 30 s. All other peers get:

    DIGEST       u64 digest, u32 count
    SUMMARY      u8 complete, then notices
    WANT         names of 6 bytes each
    EARLY_ENTRY  the sender's entry, which is not relayed before its announcement
    DELTA        an announcement that has only the changed links (`mesh.topology.deltas`)

Source: docs/protocol/topology.md, "Announcements"; docs/protocol/extensions.md, "Topology digests".
"""

import struct
from collections.abc import Iterable
from math import inf

from mesh.base.context import Context
from mesh.base.errors import ProtocolError
from mesh.base.names import NAME_SIZE, PeerName
from mesh.base.timers import CoalescedCall
from mesh.session.connection import Connection, limit_slow_links
from mesh.session.messages import ExtensionTag, Tag, encode_gossip
from mesh.topology.deltas import Delta, decode_delta, encode_delta
from mesh.topology.local_router import LocalRouter
from mesh.topology.peers import TopologyMerge
from mesh.topology.requests import Stamp, TopologyRequests

TOPOLOGY_CHANNEL = "topology"

_DIGEST = struct.Struct(">QI")
_RECORD = struct.Struct(">6sQQ")
# The largest update before encryption, well below the 10 MiB at which Weave Net 2.8 closes the connection.
_CHUNK_BYTES = 4 << 20
# Timers may fire this much early, in seconds.
_TIMER_SLACK_S = 0.002


class TopologyGossip:
    """Sends and receives topology gossip for this router."""

    def __init__(self, router: LocalRouter, context: Context) -> None:
        self._router, self._topology = router, router.topology
        self._scheduler, self._rng, self._timing, self._limits, _ = context
        scheduler, timing = context.scheduler, context.timing
        self._requests = TopologyRequests(router, context)
        self._announcement = CoalescedCall(scheduler, timing.announce_delay.base, self._send_announcement)
        self._new_neighbours: set[PeerName] = set()
        self._announced_links: set[PeerName] = set()
        # The last change of our own entry and of any entry, and the latest time for the pending announcement.
        self._own_change_at = self._any_change_at = 0.0
        self._announce_by = inf
        self._urgent = False
        self._last_delta = (-1, -1), b""
        self._early_entries = CoalescedCall(scheduler, timing.prompt_delay, self._send_early_entries)
        self._early_receivers: set[PeerName] = set()
        # The other end of the link that was withdrawn last. Its connection may be closed.
        self._last_withdrawn = PeerName(0)
        self._withdrawal = CoalescedCall(scheduler, 0.0, self._broadcast_withdrawal)
        self._withdrawal_pauses = iter(timing.withdrawal_pauses)
        # Neighbours whose early entry has not been relayed yet.
        self._withheld: set[PeerName] = set()
        # New entries of other peers that wait to be relayed, and the neighbours that are known to have each.
        self._pending_relays: dict[PeerName, set[PeerName]] = {}
        self._relay = CoalescedCall(scheduler, timing.prompt_delay, self._relay_entries)
        self._verification = CoalescedCall(scheduler, timing.verify_delay, self._verify_agreement)
        # Neighbours that got a digest. Their complete lists are responses to it, not the start of a connection.
        self._verifying: set[PeerName] = set()
        self._changed_since_periodic: set[PeerName] = set()
        self._rotation: list[PeerName] = []
        # The last entry of each removed peer, and the time of the removal.
        self._tombstones: dict[PeerName, tuple[Stamp, float]] = {}

    @property
    def _announce_delay(self) -> float:
        """Seconds for which changes are batched."""
        return self._timing.announce_delay.for_peers(len(self._topology))

    @property
    def longest_delay(self) -> float:
        """Seconds after which a change of our entry is announced at the latest."""
        return self._timing.max_announce_factor * self._announce_delay + self._router.congestion_delay()

    def stop(self) -> None:
        """Cancel all timers."""
        self._requests.stop()
        for coalesced in (self._announcement, self._early_entries, self._withdrawal, self._relay, self._verification):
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
        factor = 1 if urgent else self._timing.max_announce_factor
        self._announce_by = min(self._announce_by, now + self._announce_delay * factor)
        self._announcement.request(self._announce_delay)
        self._note_change()

    def announce_loss(self, neighbour: PeerName) -> None:
        """Announce that a link ended. That is urgent if peers use it, having seen it announced as established."""
        self.announce(urgent=neighbour in self._announced_links)

    def announce_now(self) -> None:
        """Announce our entry without batching, because failure detection has withdrawn or restored a link."""
        self._urgent, self._announce_by = True, self._scheduler.now()
        self._announcement.cancel()
        self._announcement.request(0.0)
        self._note_change()

    def announce_withdrawal(self, end: PeerName) -> None:
        """Announce that a link is withdrawn, also to its other end, which requests a neighbour's entry from nobody."""
        self._last_withdrawn = end
        self._withdrawal_pauses = iter(self._timing.withdrawal_pauses)
        self._withdrawal.cancel()
        self._withdrawal.request()
        self.announce_now()

    def _broadcast_withdrawal(self) -> None:
        """Send our entry as a broadcast, which even Weave Net relays in full, towards the ends of withdrawn links."""
        routes, connections = self._router.fresh_routes(), self._router.neighbours
        hops = {routes.unicast_all.get(name) for name, connection in connections.items() if connection.withdrawn}
        if self._last_withdrawn not in connections:
            hops.add(routes.unicast_all.get(self._last_withdrawn))
        ourself = self._topology.ourself.name
        message = encode_gossip(TOPOLOGY_CHANNEL, ourself, self._topology.encode([ourself]))
        for connection in [connection for name, connection in connections.items() if name in hops]:
            connection.send(Tag.GOSSIP_BROADCAST, message)
        if hops and (pause := next(self._withdrawal_pauses, None)) is not None:
            self._withdrawal.request(pause)

    def _send_announcement(self) -> None:
        congestion = 0.0 if self._urgent else self._router.congestion_delay()
        wait = min(self._own_change_at + self._announce_delay, self._announce_by) + congestion - self._scheduler.now()
        if wait > _TIMER_SLACK_S:
            # An urgent change may come meanwhile.
            self._announcement.request(min(wait, self._announce_delay))
            return
        self._announce_by, self._urgent = inf, False
        self._announced_links = {name for name, connection in self._router.neighbours.items() if connection.established}
        self._early_receivers.clear()
        new, self._new_neighbours = self._new_neighbours, set()
        ourself = self._topology.ourself.name
        self._changed_since_periodic.add(ourself)
        for name, connection in list(self._router.neighbours.items()):
            connection.outbox.names.add(ourself)
            if connection.is_weave_net:
                # Weave Net does not request the entries of peers that it knows by name only.
                connection.outbox.names.update(new - {name})
            self.flush(connection)

    def send_early_entry(self, neighbours: Iterable[PeerName]) -> None:
        """Send our entry to these neighbours ahead of its announcement, since they need it to use their links to us."""
        self._early_receivers.update(neighbours)
        # After a new entry Weave Net reads nothing for 0.1 s, so our reply to its first heartbeat must come first.
        self._early_entries.request(
            max(self._timing.prompt_delay, self._timing.early_entry_factor * self._announce_delay)
        )

    def _send_early_entries(self) -> None:
        receivers, self._early_receivers = self._early_receivers, set()
        entry = self._topology.encode([self._topology.ourself.name])
        for connection in filter(None, map(self._router.neighbours.get, sorted(receivers))):
            if not connection.is_weave_net:
                connection.announced_version = self._topology.ourself.version
                connection.send(ExtensionTag.EARLY_ENTRY, entry)
            else:
                self._send_entries(connection, entry)

    # --- anti-entropy ---

    def send_full_state(self, connection: Connection) -> None:
        """Send all entries to a new neighbour."""
        if not connection.is_weave_net:
            self._send_summary(connection, self._topology.names(), complete=True)
            return
        connection.outbox.take_topology()
        for chunk in self._topology.encode_full(_CHUNK_BYTES):
            self._send_entries(connection, chunk)

    def send_digests(self, *, includes_asleep: bool) -> list[Connection]:
        """Send the periodic digest to random neighbours that understand it, and return those, even if they sleep."""
        count = max(self._limits.digest_fanout, self._router.routes.fanout())
        return self._send_digest(count, includes_asleep=includes_asleep)

    def _note_change(self) -> None:
        self._any_change_at = self._scheduler.now()
        self._verification.request()

    def _verify_agreement(self) -> None:
        """Send a digest once no entry is in flight any more; before that, all digests would differ."""
        quiet = self._announce_delay + self._timing.verify_delay + self._router.congestion_delay()
        wait = self._any_change_at + quiet - self._scheduler.now()
        if wait > _TIMER_SLACK_S:
            self._verification.request(wait)
        else:
            self._send_digest(self._limits.digest_fanout, includes_asleep=True)

    def _send_digest(self, count: int, *, includes_asleep: bool) -> list[Connection]:
        capable = [connection for connection in self._router.neighbours.values() if not connection.is_weave_net]
        chosen = limit_slow_links(self._rng.sample(capable, min(count, len(capable))), self._limits.slow_fanout)
        for connection in chosen:
            if includes_asleep or not connection.is_asleep:
                self._verifying.add(connection.name)
                connection.send(ExtensionTag.DIGEST, _DIGEST.pack(self._topology.digest, len(self._topology)))
        return chosen

    def gossip_periodically(self) -> None:
        """Every 30 s: send recent changes and a part of all entries to Weave Net 2.8, which has no digests."""
        weave_net = [connection for connection in self._router.neighbours.values() if connection.is_weave_net]
        if weave_net:
            names = self._next_rotation_slice()
            for connection in self._rng.sample(weave_net, min(self._router.routes.fanout(), len(weave_net))):
                connection.outbox.names |= names
                self.flush(connection)
        self._changed_since_periodic.clear()
        oldest = self._scheduler.now() - self._timing.tombstone_lifetime
        self._tombstones = {name: record for name, record in self._tombstones.items() if record[1] >= oldest}

    def _next_rotation_slice(self) -> set[PeerName]:
        if not self._rotation:
            self._rotation = sorted(self._topology.names())
            self._rng.shuffle(self._rotation)
        size = max(self._limits.periodic_entries, -(-len(self._topology) // self._limits.rotation))
        part, self._rotation = self._rotation[:size], self._rotation[size:]
        return {self._topology.ourself.name, *part, *self._changed_since_periodic}

    def on_closed(self, connection: Connection) -> None:
        self._withheld.discard(connection.name)
        self._verifying.discard(connection.name)

    def add_tombstone(self, name: PeerName, uid: int, version: int) -> None:
        """Remember the last entry of a removed peer, so that it is not learnt again from a slower neighbour."""
        self._tombstones[name] = ((version, uid), self._scheduler.now())

    # --- receiving ---

    def on_gossip(self, connection: Connection, data: bytes) -> None:
        """Merge entries from a neighbour and relay the new ones. Raises GobError."""
        merge = self._merge_update(connection, data)
        self._relay_announced(connection, merge)
        if merge.outranked and connection.is_weave_net:
            # No digest will take the previous entry of a restarted peer back to it.
            connection.outbox.names |= merge.outranked
            self.flush(connection)

    def _relay_announced(self, connection: Connection, merge: TopologyMerge) -> None:
        names = merge.new | (merge.described & self._withheld)
        self._withheld -= names
        self._queue_relay(names, connection)

    def on_broadcast(self, connection: Connection, source: PeerName, data: bytes) -> list[Connection]:
        """Merge a broadcast, and relay all of it along the source's tree.

        Return our next hops in that tree to which the source's entry has just lost its link.
        """
        before = self._topology.get(source)
        names = self._merge_update(connection, data).described
        if not names:
            return []
        message = encode_gossip(TOPOLOGY_CHANNEL, source, self._topology.encode(names))
        hops = list(filter(None, map(self._router.neighbours.get, self._router.fresh_routes().broadcast_all(source))))
        for hop in hops:
            hop.send(Tag.GOSSIP_BROADCAST, message)
        return [hop for hop in hops if before is not None and hop.name in before.links]

    def on_extension(self, connection: Connection, tag: int, payload: bytes) -> None:
        """Handle an extension message. Raises ProtocolError if it is malformed."""
        if tag == ExtensionTag.DIGEST:
            self._on_digest(connection, payload)
        elif tag == ExtensionTag.SUMMARY:
            self._on_summary(connection, payload)
        elif tag == ExtensionTag.WANT:
            self._on_want(connection, payload)
        elif tag == ExtensionTag.DELTA:
            self._on_delta(connection, decode_delta(payload))
        else:
            self._on_early_entry(connection, payload)

    def _merge_update(self, connection: Connection, data: bytes) -> TopologyMerge:
        return self._follow_merge(connection, self._topology.merge(data))

    def _on_delta(self, connection: Connection, delta: Delta) -> None:
        entry = delta.entry
        if entry.name != connection.name:
            raise ProtocolError("topology delta of another peer than its sender")
        if (merge := self._topology.merge_delta(delta)) is None:
            self._requests.request(connection, [(entry.name, (entry.version, entry.uid))])
        else:
            self._relay_announced(connection, self._follow_merge(connection, merge))

    def _follow_merge(self, connection: Connection, merge: TopologyMerge) -> TopologyMerge:
        returned = filter(None, map(self._topology.get, self._tombstones.keys() & merge.new))
        stale_entries = {entry.name for entry in returned if self._is_stale(entry.name, (entry.version, entry.uid))}
        if merge.new:
            for name in merge.new:
                self._tombstones.pop(name, None)
            self._changed_since_periodic |= merge.new
            self._requests.complete(merge.new)
            self._note_change()
        self._router.on_merge(merge, stale_entries)
        if merge.placeholders and not connection.is_weave_net:
            # No notice will come for a peer that we removed and whose entry has not changed since.
            self._requests.request(connection, [(name, (0, 0)) for name in sorted(merge.placeholders)])
        return merge

    def _on_early_entry(self, connection: Connection, payload: bytes) -> None:
        new = self._merge_update(connection, payload).new
        if connection.name in new:
            self._withheld.add(connection.name)
        self._queue_relay(new - {connection.name}, connection)

    def _on_digest(self, connection: Connection, payload: bytes) -> None:
        if len(payload) != _DIGEST.size:
            raise ProtocolError(f"topology digest of {len(payload)} bytes instead of {_DIGEST.size}")
        digest, _count = _DIGEST.unpack(payload)
        if digest != self._topology.digest:
            self._send_summary(connection, self._topology.names(), complete=True)

    def _on_summary(self, connection: Connection, payload: bytes) -> None:
        if not payload or (len(payload) - 1) % _RECORD.size:
            raise ProtocolError(f"topology summary of {len(payload)} bytes is not whole records of {_RECORD.size}")
        if len(payload) > 2 * self._limits.peers * _RECORD.size:
            raise ProtocolError(f"topology summary of {len(payload) // _RECORD.size} peers")
        complete = bool(payload[0])
        topology = self._topology
        ourself, sender = topology.ourself.name, connection.name
        repairs = complete and sender in self._verifying
        to_request: list[tuple[PeerName, Stamp]] = []
        current: set[PeerName] = set()
        for raw, uid, version in _RECORD.iter_unpack(memoryview(payload)[1:]):
            name, stamp = PeerName(int.from_bytes(raw, "big")), (version, uid)
            entry = topology.get(name)
            if entry is None or entry.uid == 0:
                # A complete list also contains the peers on the path to a removed one, so its notice is not stale.
                if complete or entry is not None or not self._is_stale(name, stamp):
                    to_request.append((name, stamp))
            elif stamp >= (entry.version, entry.uid):
                current.add(name)
                if stamp == (entry.version, entry.uid):
                    if name in self._pending_relays:
                        self._pending_relays[name].add(sender)
                elif uid != entry.uid or (name != ourself and (repairs or not self._announces_to_us(name))):
                    # The entry of our own previous incarnation contains the version that we must exceed.
                    to_request.append((name, stamp))
            elif uid != entry.uid:
                # A restarted peer's entry loses against its previous one, until that one gets back to the peer.
                connection.outbox.notices.add(name)
        self._requests.request(connection, to_request)
        if complete:
            # Send notices rather than entries: the peer then requests each entry from one neighbour only.
            connection.outbox.notices.update(filter(topology.has_entry, topology.names() - current))
        self.flush(connection)

    def _announces_to_us(self, name: PeerName) -> bool:
        """Whether this peer sends us each announcement itself. Requests would fetch the versions in between."""
        owner = self._router.neighbours.get(name)
        return owner is not None and not (owner.is_weave_net or owner.withdrawn)

    def _is_stale(self, name: PeerName, stamp: Stamp) -> bool:
        """Whether this entry is no newer than the one that we removed a moment ago."""
        tombstone = self._tombstones.get(name)
        return tombstone is not None and stamp[1] == tombstone[0][1] and stamp <= tombstone[0]

    def _on_want(self, connection: Connection, payload: bytes) -> None:
        if len(payload) % NAME_SIZE:
            raise ProtocolError(f"topology want of {len(payload)} bytes is not whole names of {NAME_SIZE}")
        if len(payload) > 2 * self._limits.peers * NAME_SIZE:
            raise ProtocolError(f"topology want of {len(payload) // NAME_SIZE} peers")
        raw = (payload[at : at + NAME_SIZE] for at in range(0, len(payload), NAME_SIZE))
        names = (PeerName(int.from_bytes(neighbour, "big")) for neighbour in raw)
        connection.outbox.names.update(filter(self._topology.has_entry, names))
        if self._topology.ourself.name in connection.outbox.names:
            connection.announced_version = None
        self.flush(connection)

    # --- relaying the entries of other peers ---

    def _queue_relay(self, names: Iterable[PeerName], sender: Connection) -> None:
        for name in names:
            self._pending_relays[name] = {sender.name}
        if self._pending_relays:
            self._relay.request(self._timing.relay_factor * self._announce_delay + self._router.congestion_delay())

    def _relay_entries(self) -> None:
        pending_relays, self._pending_relays = self._pending_relays, {}
        connections = self._router.neighbours
        neighbours = set(connections)
        weave_net = {name for name, connection in connections.items() if connection.is_weave_net}
        receivers: set[PeerName] = set()
        for name, informed in pending_relays.items():
            entry, owner = self._topology.get(name), connections.get(name)
            if entry is None:
                continue
            # Weave Net announces its entry to random neighbours only.
            served = entry.links if owner is not None and not owner.is_weave_net else ()
            uninformed = neighbours.difference(informed, served)
            # The owner needs only an entry of its previous incarnation, whose version it must exceed.
            if owner is not None and owner.features is not None and owner.features.uid == entry.uid:
                uninformed.discard(name)
            receivers |= uninformed
            for neighbour in self._choose_weave_net_receivers(name, uninformed & weave_net):
                connections[neighbour].outbox.names.add(name)
            for neighbour in uninformed - weave_net:
                connections[neighbour].outbox.notices.add(name)
        for connection in [connections[name] for name in sorted(receivers)]:
            self.flush(connection)

    def _choose_weave_net_receivers(self, owner: PeerName, uninformed: set[PeerName]) -> set[PeerName]:
        """The neighbours with Weave Net that get a full entry: our next hops in its owner's tree, and random ones.

        Weave Net has no notices, and a full entry from every neighbour would cost N³ bytes.
        """
        if not uninformed:
            return uninformed
        routes = self._router.fresh_routes()
        drawn = self._rng.sample(sorted(uninformed), min(routes.fanout(), len(uninformed)))
        return uninformed.intersection(routes.broadcast_all(owner)).union(drawn)

    # --- sending ---

    def flush(self, connection: Connection) -> None:
        """Send the connection's waiting messages, unless its buffer is full."""
        if connection.paused or not connection.active:
            return
        names, notices = connection.outbox.take_topology()
        ourself = self._topology.ourself
        if not connection.is_weave_net and ourself.name in names:
            base, connection.announced_version = connection.announced_version, ourself.version
            if base is not None and (delta := self._encode_delta(base, ourself.version)):
                names.remove(ourself.name)
                connection.send(ExtensionTag.DELTA, delta)
        for chunk in self._topology.encode_chunks(names, _CHUNK_BYTES) if names else ():
            self._send_entries(connection, chunk)
        if notices:
            self._send_summary(connection, notices, complete=False)

    def _encode_delta(self, base: int, version: int) -> bytes:
        """Return nothing if too much has changed. Most neighbours have the same base, so the last result is kept."""
        if self._last_delta[0] != (base, version):
            delta = self._topology.make_delta(base)
            self._last_delta = (base, version), b"" if delta is None else encode_delta(delta)
        return self._last_delta[1]

    def _send_entries(self, connection: Connection, data: bytes) -> None:
        connection.send(Tag.GOSSIP, encode_gossip(TOPOLOGY_CHANNEL, self._topology.ourself.name, data))

    def _send_summary(self, connection: Connection, names: Iterable[PeerName], *, complete: bool) -> None:
        parts = [bytes((complete,))]
        for name in names:
            entry = self._topology.get(name)
            if entry is not None and entry.uid:
                parts.append(_RECORD.pack(name.to_bytes(NAME_SIZE, "big"), entry.uid, entry.version))
        if complete or len(parts) > 1:
            connection.send(ExtensionTag.SUMMARY, b"".join(parts))
