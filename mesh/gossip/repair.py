"""Repairs lost updates of replicated state within seconds, while the mesh is sparse. Sans-IO.

Theory of operation. In a sparse mesh nearly every broadcast is relayed, and a relay that restarts loses some. Digests
find such a loss late, and by listing all origins. This channel lists only what has changed in the last seconds:

1. Each second, a router polls the next of its neighbours, which answers with its recent versions. A router that has
   missed a broadcast cannot know it, so it must ask: if neighbours told at random, some would be skipped for long.
2. The router requests the versions that it lacks, and gets the origins' full states on their own channels.
3. The routers behind it in the origin's tree have usually missed the same, so it announces those versions to all
   neighbours. A repair thus crosses the mesh nearly as fast as a broadcast.

The digests of `mesh.gossip.replication` repair whatever outlasts this.
Source: docs/protocol/extensions.md, "Quick repair".
"""

import contextlib
import math
import struct
from collections import Counter, defaultdict
from collections.abc import Callable, Collection, Iterable, Mapping
from enum import IntEnum
from itertools import takewhile
from typing import NamedTuple, Protocol

from mesh.base.context import Context
from mesh.base.errors import ProtocolError
from mesh.base.interfaces import Gossiper, GossipError
from mesh.base.names import PeerName
from mesh.base.timers import CoalescedCall
from mesh.gossip.versions import VERSION, Version
from mesh.topology.local_router import LocalRouter

REPAIR_CHANNEL = "repair"
# The most versions of one channel in a message, and of all channels.
_MAX_VERSIONS, _MAX_MESSAGE_VERSIONS = 4096, 65536
# An answer can be much larger than its question, so each neighbour gets only this many between two polls of ours.
_MAX_ANSWERS = 16
_COUNT = struct.Struct(">H")


class RepairKind(IntEnum):
    POLL = 1
    VERSIONS = 2
    REQUEST = 3


class RepairMessage(NamedTuple):
    """A message with versions, by the name of their channel."""

    kind: int
    versions: Mapping[str, Collection[Version]]


def encode_repair(message: RepairMessage) -> bytes:
    parts = [bytes((message.kind,))]
    for channel, versions in message.versions.items():
        name = channel.encode()
        parts += bytes((len(name),)), name, _COUNT.pack(len(versions)), *map(Version.pack, versions)
    return b"".join(parts)


def decode_repair(message: bytes) -> RepairMessage:
    """Decode a message. One of a later kind has no versions. Raises ProtocolError."""
    if not 0 < len(message) <= _MAX_MESSAGE_VERSIONS * VERSION.size:
        raise ProtocolError(f"a repair message has {len(message)} bytes")
    versions, offset = {}, 1
    try:
        while message[0] <= max(RepairKind) and offset < len(message):
            name, count = struct.unpack_from(f">{message[offset]}sH", message, offset + 1)
            offset += 1 + len(name) + _COUNT.size
            (rows,) = struct.unpack_from(f"{count * VERSION.size}s", message, offset)
            offset += len(rows)
            versions[name.decode(errors="replace")] = list(map(Version._make, VERSION.iter_unpack(rows)))
    except struct.error:
        raise ProtocolError(f"a repair message of {len(message)} bytes is truncated") from None
    return RepairMessage(message[0], versions)


class Repairable(Protocol):
    """The replica of one channel (`mesh.gossip.replication.Replica`)."""

    @property
    def version(self) -> Version: ...

    def is_newer(self, version: Version) -> bool: ...

    def send_states(self, peer: PeerName, origins: Iterable[PeerName]) -> bool: ...

    def request_now(self) -> None: ...


class QuickRepair(Gossiper):
    """The gossiper of the channel `repair`. `unicast(neighbour, message)` sends on that channel."""

    def __init__(self, router: LocalRouter, unicast: Callable[[PeerName, bytes], None], context: Context) -> None:
        self._router, self._unicast = router, unicast
        self._scheduler, self._timing = context.scheduler, context.timing
        self.replicas: dict[str, Repairable] = {}
        # For each channel, when each recent version arrived; the oldest first.
        self._recent: defaultdict[str, dict[Version, float]] = defaultdict(dict)
        # When the state of a channel and origin was last requested.
        self._requested: dict[tuple[str, PeerName], float] = {}
        self._unannounced: defaultdict[str, list[Version]] = defaultdict(list)
        self._answers: Counter[PeerName] = Counter()
        self._polls = 0
        self._next_poll = CoalescedCall(self._scheduler, self._timing.repair_poll, self._poll_neighbour)
        self._announcement = CoalescedCall(self._scheduler, self._timing.repair_batch, self._announce_versions)
        router.density.observers.append(self._on_density_changed)

    @property
    def is_active(self) -> bool:
        return self._router.density.is_sparse

    def stop(self) -> None:
        self._next_poll.cancel()
        self._announcement.cancel()
        for state in (self._recent, self._requested, self._unannounced):
            state.clear()

    def _on_density_changed(self) -> None:
        self.stop()
        self._polls = 0
        if self.is_active:
            self._next_poll.request()

    # --- calls from replicas ---

    def add_recent(self, channel: str, version: Version) -> None:
        """Record a version that this router has published, or has received by broadcast."""
        if self.is_active:
            recent = self._recent[channel]
            recent.setdefault(version, self._scheduler.now())
            if len(recent) > _MAX_VERSIONS:
                del recent[next(iter(recent))]

    def accept_response(self, channel: str, version: Version) -> bool:
        """Return whether a state that a unicast has brought was requested here, and then pass its version on."""
        if self._requested.pop((channel, version.origin), None) is None:
            return False
        self._plan_announcement(channel, version)
        return True

    # --- sending ---

    def _poll_neighbour(self) -> None:
        self._next_poll.request()
        if not self._polls:
            self._catch_up()
        self._polls += 1
        self._answers.clear()
        expired = self._scheduler.now() - self._timing.repair_memory
        self._requested = {key: at for key, at in self._requested.items() if at > expired}
        for recent in self._recent.values():
            for version in _list_until(recent, expired):
                del recent[version]
        if neighbours := self._list_neighbours():
            # The name is added so that the routers of a mesh do not all poll their oldest neighbour together.
            self._send(neighbours[(self._polls + self._router.config.name) % len(neighbours)], RepairKind.POLL, {})

    def _catch_up(self) -> None:
        """Exchange the states that are not recent. A router that starts, or was cut off, has just become sparse."""
        for channel, replica in self.replicas.items():
            replica.request_now()
            if replica.version.number:
                self._plan_announcement(channel, replica.version)

    def _plan_announcement(self, channel: str, version: Version) -> None:
        self.add_recent(channel, version)
        if len(self._unannounced[channel]) < _MAX_VERSIONS:
            self._unannounced[channel].append(version)
        self._announcement.request()

    def _announce_versions(self) -> None:
        versions, self._unannounced = self._unannounced, defaultdict(list)
        for neighbour in self._list_neighbours():
            self._send(neighbour, RepairKind.VERSIONS, versions)

    def _list_neighbours(self) -> list[PeerName]:
        """Return the neighbours that know this channel, and whose links carry gossip now."""
        older = self._router.density.older_peers
        return [
            name
            for name, connection in self._router.neighbours.items()
            if not (name in older or connection.withdrawn or connection.paused or connection.is_asleep)
        ]

    def _send(self, neighbour: PeerName, kind: RepairKind, versions: Mapping[str, Collection[Version]]) -> None:
        listed = {channel: some for channel, some in versions.items() if some}
        if listed or kind is RepairKind.POLL:
            # The link may have been withdrawn, and have no detour.
            with contextlib.suppress(GossipError):
                self._unicast(neighbour, encode_repair(RepairMessage(kind, listed)))

    # --- receiving ---

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        kind, versions = decode_repair(message)
        if not self.is_active or sender not in self._router.neighbours or self._answers[sender] >= _MAX_ANSWERS:
            return
        self._answers[sender] += 1
        known = {channel: some for channel, some in versions.items() if channel in self.replicas}
        # The broadcast of a younger version may still be on its way, and so may the answer to a younger request.
        settled = self._scheduler.now() - self._timing.repair_settle
        if kind == RepairKind.POLL:
            recent = {channel: _list_until(times, settled) for channel, times in self._recent.items()}
            self._send(sender, RepairKind.VERSIONS, recent)
        elif kind == RepairKind.VERSIONS:
            missing = {channel: self._claim_missing(channel, some, settled) for channel, some in known.items()}
            self._send(sender, RepairKind.REQUEST, missing)
        elif kind == RepairKind.REQUEST:
            for channel, some in known.items():
                self.replicas[channel].send_states(sender, dict.fromkeys(version.origin for version in some))

    def _claim_missing(self, channel: str, versions: Iterable[Version], settled: float) -> list[Version]:
        """Return a version of each origin that we lack and have not just requested. The caller must request them."""
        recent, replica, missing = self._recent[channel], self.replicas[channel], []
        for version in versions:
            key = channel, version.origin
            if version not in recent and replica.is_newer(version) and self._requested.get(key, -math.inf) < settled:
                self._requested[key] = self._scheduler.now()
                missing.append(version)
        return missing


def _list_until(times: Mapping[Version, float], until: float) -> list[Version]:
    return list(takewhile(lambda version: times[version] <= until, times))
