"""The gossip channel `topology`, by which every router learns of all peers and their links.

Weave Net 2.8 neighbours get whole entries: changes at once, everything when they connect, and every 30 s the recent
changes with a rotating part of the rest, which limits the traffic of a large mesh. Neighbours that run this project get
notices (name, UID, version: 22 bytes) and request the entries that they lack, each from one neighbour. Every 30 s they
get a digest of 12 bytes; where two digests differ, the lists of notices are compared.

Extension messages are sent if both ends announced the feature `Extensions: summary`; 2.8 ignores unknown tags.

    DIGEST     u64 digest, u32 count
    SUMMARY    u8 whole, then notices
    WANT       names of 6 bytes each

Source: docs/protocol/topology.md, "Announcements"; docs/protocol/extensions.md, "Topology digests".
"""

import logging
import struct
from collections.abc import Iterable, Mapping
from operator import attrgetter
from random import Random
from typing import Protocol

from mesh.config import Limits, Timing
from mesh.connection import Connection
from mesh.errors import ProtocolError
from mesh.formation import Formation
from mesh.messages import ExtensionTag, Tag, encode_gossip
from mesh.names import PeerName
from mesh.routes import Routes
from mesh.scheduler import Coalesced, Scheduler, counted, stretch
from mesh.topology import Merge, Topology

TOPOLOGY_CHANNEL = "topology"
SUMMARY_EXTENSION = "summary"

_DIGEST = struct.Struct(">QI")
_RECORD = struct.Struct(">6sQQ")
_NAME_SIZE = 6
# Largest update in bytes, before encryption: well below the 10 MiB at which 2.8 closes the connection.
_CHUNK_BYTES = 4 << 20
_BATCH_NAMES = 512
_SPEAKS_SUMMARIES = attrgetter("speaks_summaries")


class TopologyMesh(Protocol):
    """The router, as this channel uses it."""

    @property
    def connections(self) -> Mapping[PeerName, Connection]: ...

    @property
    def routes(self) -> Routes: ...

    @property
    def formation(self) -> Formation: ...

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
        full_mesh: bool,
        scheduler: Scheduler,
        rng: Random,
        timing: Timing,
        limits: Limits,
        log: logging.Logger,
    ) -> None:
        self._mesh = mesh
        self._topology = topology
        # Whether every router connects to every other. Else most peers learn of a change by relays alone.
        self._full_mesh = full_mesh
        self._scheduler = scheduler
        self._rng = rng
        self._timing = timing
        self._limits = limits
        self._log = log
        self._announcing: set[PeerName] = set()
        self._announce = Coalesced(scheduler, timing.announce_delay, self._send_announcement)
        self._announced: list[float] = []
        # When our entry changed, and when it did so first after the last announcement.
        self._changed = self._changed_first = 0.0
        self._waiting: set[Connection] = set()
        # New entries of others that wait to be passed on, and the peers that are known to have each.
        self._hearsay: dict[PeerName, set[PeerName]] = {}
        self._flush = Coalesced(scheduler, timing.relay_delay, self._flush_waiting, prompt=timing.relay_prompt)
        self._changed_since_periodic: set[PeerName] = set()
        self._rotation: list[PeerName] = []
        self._wanted: dict[PeerName, tuple[int, int, float]] = {}
        self._collected: dict[PeerName, tuple[int, int, float]] = {}
        # Newer versions of known entries, and the neighbours that have them; the newest is requested after a short
        # wait.
        self._newer: dict[PeerName, tuple[int, int, Connection]] = {}
        self._ask = Coalesced(scheduler, timing.request_delay, self._ask_for_newer)

    # --- our own entry ---

    def announce(self, also: Iterable[PeerName] = ()) -> None:
        """Our own entry changed: send it to the neighbours soon, with the entries of `also` (peers at new links)."""
        self._announcing.update(also)
        self._changed = self._scheduler.now()
        if not self._announce.pending:
            self._changed_first = self._changed
        self._announce.request(self._announce_delay())

    @property
    def _longest_delay(self) -> float:
        return self._timing.announce_delay_max + counted(len(self._topology)) * self._timing.announce_delay_max_per_peer

    def _announce_delay(self) -> float:
        """One second; longer while our links flap, so that the mesh gets only the outcome."""
        now = self._scheduler.now()
        self._announced = [at for at in self._announced if now - at < self._timing.flap_window]
        step = self._timing.flap_step + len(self._topology) * self._timing.flap_step_per_peer
        free = max(self._timing.flap_free, self._timing.flap_free_sends // max(1, len(self._topology)))
        extra = max(0, len(self._announced) - free) * step
        return min(self._timing.announce_delay + extra, self._longest_delay)

    def _stillness(self, now: float) -> float:
        """For how long our links must not have changed before they are announced."""
        peers, timing = len(self._topology), self._timing
        still = peers * timing.announce_still_per_peer
        # Nothing more is to come for a router that is linked to all, and the others may need its list to find peers.
        if len(self._mesh.connections) < peers - 1 and self._mesh.formation.goes_on(now):
            return timing.formation_still + still
        return min(still, timing.announce_still_max)

    def _send_announcement(self) -> None:
        now = self._scheduler.now()
        wait = min(self._changed + self._stillness(now), self._changed_first + self._longest_delay) - now
        if wait > 0:
            self._announce.request(min(wait, self._timing.announce_delay))
            return
        self._announced.append(now)
        names = {self._topology.ourself.name, *self._announcing}
        self._announcing.clear()
        self._spread(names, exclude=None)

    def send_digests(self) -> list[Connection]:
        """With the heartbeats, so that they wake nobody: a digest to some neighbours of our kind. Returns those."""
        if self._mesh.formation.goes_on(self._scheduler.now()):
            # All would differ.
            return []
        routes, kin = self._mesh.routes, self._kin()
        count = max(self._limits.digest_fanout, routes.fanout() // stretch(len(self._topology)))
        chosen = [kin[name] for name in routes.draw(self._rng, [name for name in routes.weights if name in kin], count)]
        for connection in chosen:
            self._send_digest(connection)
        return chosen

    def periodic(self) -> None:
        """Every 30 s: changes and a part of all entries to 2.8."""
        if self._has_neighbours_without_summaries():
            self._queue_entries(self._slice(), exclude=None)
        self._changed_since_periodic.clear()
        self._forget_old()

    def _slice(self) -> set[PeerName]:
        everybody = list(self._topology.names())
        if len(everybody) <= self._limits.whole_topology:
            return set(everybody)
        if not self._rotation:
            self._rotation = sorted(everybody)
            self._rng.shuffle(self._rotation)
        size = -(-len(everybody) // self._limits.rotation)
        part, self._rotation = self._rotation[:size], self._rotation[size:]
        return {self._topology.ourself.name, *part, *self._changed_since_periodic}

    def greet(self, connection: Connection) -> None:
        """Send all entries to a new neighbour."""
        if connection.speaks_summaries:
            self._send_summary(connection, self._topology.names(), whole=True)
            return
        connection.outbox.take_topology()
        for chunk in self._topology.encode_full(_CHUNK_BYTES):
            self._send_entries(connection, chunk)

    def is_cheap_to_tell(self) -> bool:
        """Whether to send our entry to a new neighbour before it is announced. The neighbour passes it on to all."""
        links = len(self._topology.ourself.links)
        return links <= (1 if self._mesh.formation.goes_on(self._scheduler.now()) else self._limits.tiny_entry)

    def tell(self, connection: Connection) -> None:
        """Send our own entry to one neighbour now."""
        connection.outbox.names.add(self._topology.ourself.name)
        self.flush(connection)

    def forget(self, connection: Connection) -> None:
        """The connection ended: request from other neighbours what it has not answered."""
        self._waiting.discard(connection)

    def stop(self) -> None:
        """Stop sending."""
        self._announce.cancel()
        self._ask.cancel()
        self._flush.cancel()

    def collected(self, name: PeerName, uid: int, version: int) -> None:
        """A peer was removed: do not learn the same entry again from a slower neighbour."""
        self._collected[name] = (version, uid, self._scheduler.now())

    # --- receiving ---

    def on_gossip(self, connection: Connection, data: bytes) -> None:
        """Merge entries from a neighbour and pass on the new ones. Raises TopologyError."""
        merge = self._merge(data)
        if merge.new:
            self._ask_for_returned(connection, merge.new)
            self._spread(set(merge.new), exclude=connection.name)

    def on_broadcast(self, connection: Connection, source: PeerName, data: bytes) -> None:
        """Merge a broadcast, as older releases send it, and pass on all of it along the source's tree."""
        merge = self._merge(data)
        names = merge.described
        if not names:
            return
        message = encode_gossip(TOPOLOGY_CHANNEL, source, self._topology.encode(names))
        for hop in self._mesh.routes.broadcast_all(source):
            neighbour = self._mesh.connections.get(hop)
            if neighbour is not None:
                neighbour.send(Tag.GOSSIP_BROADCAST, message)

    def _ask_for_returned(self, connection: Connection, new: Iterable[PeerName]) -> None:
        """Request peers that we removed as unreachable, and to which a new entry has a link.

        The notices that came meanwhile were ignored as echoes.
        """
        if not self._collected or not connection.speaks_summaries:
            return
        entries = filter(None, map(self._topology.get, new))
        returned = {remote for entry in entries for remote in entry.links if remote in self._collected}
        returned = {name for name in returned if not self._topology.describes(name)}
        for name in returned:
            del self._collected[name]
        self._send_want(connection, [name.to_bytes(_NAME_SIZE, "big") for name in sorted(returned)])

    def _merge(self, data: bytes) -> Merge:
        merge = self._topology.merge(data)
        returned = filter(None, map(self._topology.get, self._collected.keys() & merge.new))
        echoes = {entry.name for entry in returned if self._is_echo(entry.name, entry.version, entry.uid)}
        for name in merge.new:
            self._wanted.pop(name, None)
            self._collected.pop(name, None)
        self._changed_since_periodic |= merge.new
        self._mesh.merged(merge, echoes)
        return merge

    def on_extension(self, connection: Connection, tag: int, payload: bytes) -> None:
        """Handle an extension message. Raises ProtocolError if it is malformed."""
        if tag == ExtensionTag.DIGEST:
            self._on_digest(connection, payload)
        elif tag == ExtensionTag.SUMMARY:
            self._on_summary(connection, payload)
        else:
            self._on_want(connection, payload)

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
        if len(self._wanted) > 2 * self._limits.peers:
            self._forget_old()
        whole = bool(payload[0])
        now = self._scheduler.now()
        listed: set[PeerName] = set()
        wanted: list[bytes] = []
        theirs_older: set[PeerName] = set()
        topology = self._topology
        ourself = topology.ourself.name
        for raw, uid, version in _RECORD.iter_unpack(memoryview(payload)[1:]):
            name = PeerName(int.from_bytes(raw, "big"))
            listed.add(name)
            entry = topology.get(name)
            if entry is None or entry.uid == 0:
                # A whole list also contains the peers on the path to a removed one, so it is no echo.
                echo = not whole and self._is_echo(name, version, uid)
                if not echo and self._worth_asking(name, version, uid, now):
                    wanted.append(raw)
            elif (version, uid) > (entry.version, entry.uid):
                # Also request the entry of our previous run: it contains the version that we must exceed. A neighbour
                # sends its own entry itself.
                if (name != ourself or uid != entry.uid) and (whole or not self._tells_itself(name)):
                    self._note_newer(name, version, uid, connection)
            elif (version, uid) < (entry.version, entry.uid):
                theirs_older.add(name)
            elif name in self._hearsay:
                self._hearsay[name].add(connection.name)
        self._send_want(connection, wanted)
        if whole:
            theirs_older.update(name for name in self._described() if name not in listed)
            # Send notices rather than entries: the peer then requests each entry from one neighbour only.
            connection.outbox.notices |= theirs_older
            if theirs_older:
                self._wait(connection)

    def _tells_itself(self, name: PeerName) -> bool:
        neighbour = self._mesh.connections.get(name) if self._full_mesh else None
        return neighbour is not None and neighbour.speaks_summaries

    def _note_newer(self, name: PeerName, version: int, uid: int, connection: Connection) -> None:
        noted = self._newer.get(name)
        if noted is None or (version, uid) > noted[:2]:
            self._newer[name] = (version, uid, connection)
            self._ask.request()

    def _ask_for_newer(self) -> None:
        newer, self._newer = self._newer, {}
        now = self._scheduler.now()
        wanted: dict[Connection, list[bytes]] = {}
        for name, (version, uid, connection) in newer.items():
            entry = self._topology.get(name)
            known = (0, 0) if entry is None else (entry.version, entry.uid)
            if (version, uid) > known and connection.active and self._worth_asking(name, version, uid, now):
                wanted.setdefault(connection, []).append(name.to_bytes(_NAME_SIZE, "big"))
        for connection, names in wanted.items():
            self._send_want(connection, names)

    @staticmethod
    def _send_want(connection: Connection, names: list[bytes]) -> None:
        for start in range(0, len(names), _BATCH_NAMES):
            connection.send(ExtensionTag.WANT, b"".join(names[start : start + _BATCH_NAMES]))

    def _is_echo(self, name: PeerName, version: int, uid: int) -> bool:
        """Whether this is an entry that we removed a moment ago, from a neighbour that still has it."""
        collected = self._collected.get(name)
        return collected is not None and (version, uid) <= collected[:2]

    def _worth_asking(self, name: PeerName, version: int, uid: int, now: float) -> bool:
        asked = self._wanted.get(name)
        if asked is not None and (version, uid) <= asked[:2] and now - asked[2] < self._timing.request_timeout:
            return False
        if asked is None and len(self._wanted) > 4 * self._limits.peers:
            # Nobody has as many peers: these names are invented.
            return False
        self._wanted[name] = (version, uid, now)
        return True

    def _on_want(self, connection: Connection, payload: bytes) -> None:
        if len(payload) % _NAME_SIZE:
            raise ProtocolError(f"topology want of {len(payload)} bytes is not whole names of {_NAME_SIZE}")
        if len(payload) > 2 * self._limits.peers * _NAME_SIZE:
            raise ProtocolError(f"topology want of {len(payload) // _NAME_SIZE} peers")
        raw = (payload[at : at + _NAME_SIZE] for at in range(0, len(payload), _NAME_SIZE))
        names = (PeerName(int.from_bytes(each, "big")) for each in raw)
        connection.outbox.names.update(filter(self._topology.knows, names))
        self.flush(connection)

    # --- sending ---

    def _spread(self, names: set[PeerName], exclude: PeerName | None) -> None:
        """Pass on new entries: to 2.8 neighbours drawn by weight, as notices to our own kind.

        A router tells all neighbours of its own entry, so nobody else tells those. What gets lost on such a link is
        found by the next digest.
        """
        if self._has_neighbours_without_summaries():
            self._queue_entries(names, exclude)
        ours = self._topology.ourself
        if ours.name in names:
            # Everybody needs it, so a short entry is sent without waiting for requests.
            short = len(ours.links) <= self._limits.short_entry
            for connection in self._kin().values():
                (connection.outbox.names if short else connection.outbox.notices).add(ours.name)
                self._wait(connection)
        for name in names - {ours.name}:
            self._hearsay[name] = {name} if exclude is None else {name, exclude}
        self._flush_soon()

    def _has_neighbours_without_summaries(self) -> bool:
        return not all(map(_SPEAKS_SUMMARIES, self._mesh.connections.values()))

    def _queue_entries(self, names: set[PeerName], exclude: PeerName | None) -> None:
        for connection in self._random_neighbours(exclude):
            if not connection.speaks_summaries:
                connection.outbox.names |= names
                self._wait(connection)

    def _kin(self) -> dict[PeerName, Connection]:
        return {name: connection for name, connection in self._mesh.connections.items() if connection.speaks_summaries}

    def _pass_on_hearsay(self) -> None:
        """Queue notices of others' new entries for neighbours that may lack them."""
        hearsay, self._hearsay = self._hearsay, {}
        kin, fanout = self._kin(), self._mesh.routes.fanout()
        for name, informed in hearsay.items():
            entry = self._topology.get(name)
            if entry is None:
                continue
            others = set(kin).difference(informed, entry.links)
            # Drawn with equal chances: by weight, a neighbour on few paths would often get none.
            for each in others if len(others) <= fanout else self._rng.sample(sorted(others), fanout):
                kin[each].outbox.notices.add(name)
                self._waiting.add(kin[each])

    def _random_neighbours(self, exclude: PeerName | None) -> list[Connection]:
        connections = self._mesh.connections
        chosen = self._mesh.routes.random_neighbours(self._rng, exclude)
        return [connections[name] for name in chosen if name in connections]

    def _wait(self, connection: Connection) -> None:
        self._waiting.add(connection)
        self._flush_soon()

    def _flush_soon(self) -> None:
        if self._full_mesh:
            self._flush.delay = self._timing.relay_delay + len(self._topology) * self._timing.relay_delay_per_peer
        if not self._flush.pending:
            forming = self._mesh.formation.goes_on(self._scheduler.now())
            self._flush.request(self._flush.delay if forming and not self._waiting else None)

    def _flush_waiting(self) -> None:
        self._pass_on_hearsay()
        waiting, self._waiting = self._waiting, set()
        for connection in sorted(waiting, key=lambda connection: connection.address):
            self.flush(connection)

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

    def _send_digest(self, connection: Connection) -> None:
        connection.send(ExtensionTag.DIGEST, _DIGEST.pack(self._topology.digest, len(self._topology)))

    def _send_summary(self, connection: Connection, names: Iterable[PeerName], *, whole: bool) -> None:
        parts = [bytes((whole,))]
        for name in names:
            entry = self._topology.get(name)
            if entry is not None and entry.uid:
                parts.append(_RECORD.pack(name.to_bytes(_NAME_SIZE, "big"), entry.uid, entry.version))
        if whole or len(parts) > 1:
            connection.send(ExtensionTag.SUMMARY, b"".join(parts))

    def _described(self) -> Iterable[PeerName]:
        return (name for name in self._topology.names() if self._topology.describes(name))

    def _forget_old(self) -> None:
        now = self._scheduler.now()
        timing = self._timing
        for memory, age in ((self._wanted, timing.request_timeout), (self._collected, timing.collected_memory)):
            for name in [name for name, (_, _, at) in memory.items() if now - at > age]:
                del memory[name]
