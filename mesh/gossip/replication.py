"""Replicates state of which each router, the *origin*, writes its own part, and all others hold a copy.

Theory of operation. Each part has a single writer, so there are no conflicts and no clocks: a version is the origin,
its incarnation (UID), and the number of changes in that incarnation. A copy is dropped when the topology no longer has
its incarnation, so no tombstones are needed. Copies are eventually consistent:

1. The origin broadcasts each update as a delta. A receiver applies it only on top of the version that it is based on;
   otherwise it notes the version as missing.
2. Anti-entropy: routers gossip a digest of their versions every 30 s, after peers appear, and after a repair.
3. A router that sees a different digest, or misses a version, sends its versions in a request. The response has the
   full state of each origin that is newer there. A peer gets one response in each `Incarnations.convergence_time`.
4. In a mixed mesh (`mesh.gossip.incarnations`) digests may not get through. There each origin also advertises its own
   state (`Advertiser`).
5. A sparse mesh loses more broadcasts, and repairs them within seconds (`mesh.gossip.repair`).

So a copy is current at most 30 s after the last lost message, plus twice the convergence time for each hop that the
repair takes. Each channel has its own wire format (`Codec`) and content (`Store`).
Source: docs/protocol/extensions.md, "Replication".
"""

import contextlib
import math
from collections.abc import Callable, Collection, Iterable
from hashlib import blake2b
from typing import NamedTuple, Protocol

from mesh.base.errors import ProtocolError
from mesh.base.interfaces import GossipError
from mesh.base.names import PeerName
from mesh.base.timers import CoalescedCall
from mesh.gossip.channels import GossipChannel
from mesh.gossip.versions import VERSION as VERSION
from mesh.gossip.versions import Version as Version
from mesh.session.messages import MAX_MESSAGE_BYTES

_MASK = (1 << 64) - 1
# The maximum number of full states in one message, and the size beyond which the message is split.
UPDATES_PER_MESSAGE, _SPLIT_BYTES = 32, MAX_MESSAGE_BYTES // 2
# States are sent in bursts of about this size, at this interval in seconds. All pods of a large cluster at once would
# stall the router, and exceed `Limits.unsent_bytes`.
_BURST_BYTES, _BURST_INTERVAL_S = 2 << 20, 0.1
# The number of peers whose requests can wait. Further ones send another request after the next digest.
_MAX_DEFERRED = 64
# If more peers differ at once, they get our digest instead of a request.
_MAX_REQUESTS = 4


class Update[Content](NamedTuple):
    """The changes from the version with the number `base` to `version`; with base 0 the full state."""

    version: Version
    base: int
    content: Content


class Updates[Content](NamedTuple):
    """An origin's change, or the response to a request."""

    updates: list[Update[Content]]


class VersionDigest(NamedTuple):
    """The sum of the hashes of all versions that the sender holds."""

    sender: PeerName
    value: int


class RepairRequest(NamedTuple):
    """Requests all states that are newer than these versions; with None only the receiver's own state."""

    versions: list[Version] | None


class Codec[Content](Protocol):
    """The wire format of a channel."""

    def encode(self, message: VersionDigest | RepairRequest | Updates[Content]) -> bytes: ...

    def decode(self, sender: PeerName, message: bytes) -> VersionDigest | RepairRequest | Updates[Content] | None:
        """Decode a message; None for one of another kind. Raises ProtocolError."""


class ReplicaStore[Content](Protocol):
    """The states of all origins."""

    def apply(self, update: Update[Content]) -> None:
        """Store another origin's update, which is a full state or follows the stored one."""

    def full_state(self, origin: PeerName) -> Content | None:
        """The state of an origin, this router included; None if it was too large to keep."""

    def empty_update(self) -> Content:
        """The content of an update of this router that changes nothing."""

    def drop(self, origin: PeerName) -> None:
        """Forget the state of an origin."""


class Advertiser:
    """Sends our own state in a mixed mesh: `full_state()` to each peer that appears, and `beacon()` to all every 30 s.

    Both return None while there is nothing to send.
    """

    def __init__(
        self, channel: GossipChannel, full_state: Callable[[], bytes | None], beacon: Callable[[], bytes | None]
    ) -> None:
        self._channel = channel
        self._incarnations = channel.incarnations
        self._make_full_state = full_state
        self._make_beacon = beacon
        # The notice that the mesh is mixed may come after the peers, so they are kept until a heartbeat.
        self._appeared: dict[PeerName, float] = {}
        self._push = CoalescedCall(self._incarnations.scheduler, 0.0, self._push_state)
        self._incarnations.subscribe(channel.name, self)

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        self._appeared |= dict.fromkeys(appeared, self._incarnations.scheduler.now())
        if self._appeared and self._incarnations.mixed:
            self._push.request(self._incarnations.convergence_time)

    def on_heartbeat(self) -> None:
        before = self._incarnations.scheduler.now() - 4 * self._incarnations.convergence_time
        self._appeared = {name: since for name, since in self._appeared.items() if since > before}
        if self._incarnations.mixed and (beacon := self._make_beacon()) is not None:
            self._channel.broadcast(beacon)

    def _push_state(self) -> None:
        appeared, self._appeared = self._appeared, {}
        if (state := self._make_full_state()) is not None:
            for name in appeared:
                # A peer without a route gets the next beacon.
                with contextlib.suppress(GossipError):
                    self._channel.unicast(name, state)


class Replica[Content]:
    """One router's copy of a channel's state, and the channel's gossiper (`mesh.base.interfaces.Gossiper`).

    `open_channel` is `Router.open_channel`. `other_unicast(sender, message)` gets the unicasts that `codec` declines.
    `on_ignored(update)` gets the broadcasts that are no newer than our copy.
    """

    def __init__(
        self,
        name: str,
        open_channel: Callable[..., GossipChannel],
        codec: Codec[Content],
        store: ReplicaStore[Content],
        other_unicast: Callable[[PeerName, bytes], None] = lambda sender, message: None,
        on_ignored: Callable[[Update[Content]], None] = lambda update: None,
    ) -> None:
        self._codec = codec
        self._store = store
        self._other_unicast = other_unicast
        self._on_ignored = on_ignored
        self.channel = open_channel(name, self, digest=True)
        self._incarnations = incarnations = self.channel.incarnations
        self._ourself = incarnations.ourself
        self._versions: dict[PeerName, Version] = {}
        self._digest = 0
        # The peers whose last digest equals our current one.
        self._agreeing: set[PeerName] = set()
        # Newer versions that are known to exist.
        self._missing: dict[PeerName, Version] = {}
        # The reasons for requests: peers that hold a missing version, with its origin; the digests that differed.
        self._holders: dict[PeerName, PeerName] = {}
        self._differing: dict[PeerName, int] = {}
        # Our digest when we last sent a request because of a differing one, while other peers still wait.
        self._requested_with: int | None = None
        # The time of the last response to each peer, and the newest request of each that must wait for the next.
        self._answered_at: dict[PeerName, float] = {}
        self._deferred: dict[PeerName, list[Version] | None] = {}
        self._answer_later = CoalescedCall(incarnations.scheduler, 0.0, self._answer_deferred)
        # The origins whose states are still to be sent to each peer, the longest waiting peer first.
        self._unsent: dict[PeerName, set[PeerName]] = {}
        self._next_burst = CoalescedCall(incarnations.scheduler, _BURST_INTERVAL_S, self._send_next_burst)
        self._next_request = CoalescedCall(incarnations.scheduler, 0.0, self._send_next_request)
        self._digest_delay = incarnations.timing.digest_delay
        self._next_digest = CoalescedCall(incarnations.scheduler, self._digest_delay, self._send_digest)
        self._repair = self.channel.repair
        self._repair.replicas[name] = self
        incarnations.subscribe(name, self)
        Advertiser(self.channel, self._encode_own_state, self._make_beacon)

    @property
    def version(self) -> Version:
        """This router's own version; its number is 0 before the first update."""
        first = Version(self._ourself, self._incarnations.incarnation_of(self._ourself) or 0, 0)
        return self._versions.get(self._ourself, first)

    def summary(self) -> tuple[int, int]:
        """A digest of the incarnations whose state is current here, and their number. Updates do not change it."""
        current = [version for origin, version in self._versions.items() if origin not in self._missing]
        return sum(version.incarnation ^ version.origin for version in current) & _MASK, len(current)

    def publish(self, changes: Content) -> None:
        """Broadcast changes of this router's state, which the store has already."""
        base = self.version
        self._set_version(base._replace(number=base.number + 1))
        self._repair.add_recent(self.channel.name, self.version)
        self.channel.broadcast_update(self._codec.encode(Updates([Update(self.version, base.number, changes)])))

    # --- receiving ---

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """Merge an origin's update. Messages of later formats are relayed, too."""
        match self._decode_message(source, message):
            case Updates([update]) if update.version.origin == source != self._ourself:
                if self._merge_update(source, update):
                    self._repair.add_recent(self.channel.name, update.version)
                elif not self.is_newer(update.version):
                    self._on_ignored(update)
        return message

    def on_gossip(self, message: bytes) -> None:
        digest = self._decode_message(self._ourself, message)
        # A relay that does not use the channel passes a digest on, also back to its sender.
        if not isinstance(digest, VersionDigest) or digest.sender == self._ourself:
            return
        if digest.value != self._digest:
            self._agreeing.discard(digest.sender)
            self._differing[digest.sender] = digest.value
            self._next_request.request(self._incarnations.convergence_time)
        elif self._incarnations.incarnation_of(digest.sender) is not None:
            self._agreeing.add(digest.sender)

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        match self._decode_message(sender, message):
            case RepairRequest(versions):
                self._answer_request(sender, versions)
            case Updates(updates):
                for update in updates:
                    is_new = self._merge_update(sender, update)
                    if is_new and not self._repair.accept_response(self.channel.name, update.version):
                        # Neighbours often missed the same broadcast.
                        self._next_digest.request(self._digest_delay + self._incarnations.congestion_delay())
            case None:
                self._other_unicast(sender, message)

    def _decode_message(
        self, sender: PeerName, message: bytes
    ) -> VersionDigest | RepairRequest | Updates[Content] | None:
        try:
            return self._codec.decode(sender, message)
        except ProtocolError as error:
            raise GossipError(f"{self.channel.name}: {error}") from error

    def _merge_update(self, sender: PeerName, update: Update[Content]) -> bool:
        """Apply an update if it is new and fits. Return whether it did."""
        version = update.version
        if not self.is_newer(version):
            return False
        if update.base not in (0, self._held_number(version)):
            self._note_missing(version, sender)
            return False
        self._store.apply(update)
        self._set_version(version)
        return True

    def _answer_request(self, peer: PeerName, versions: list[Version] | None) -> None:
        now = self._incarnations.scheduler.now()
        if (wait := self._answered_at.get(peer, -math.inf) + self._incarnations.convergence_time - now) > 0:
            if peer in self._deferred or len(self._deferred) < _MAX_DEFERRED:
                self._deferred[peer] = versions
                self._answer_later.request(max(wait, self._digest_delay))
            return
        self._deferred.pop(peer, None)
        theirs = {(origin, uid): number for origin, uid, number in versions or ()}
        held = [self.version] if versions is None else self._versions.values()
        # The sender's name is not authenticated, and each forged name would get a rate limit of its own.
        if self._incarnations.incarnation_of(peer) is not None:
            newer = (version.origin for version in held if version.number > theirs.get(version[:2], 0))
            if self.send_states(peer, newer):
                self._answered_at[peer] = now
        others = (version for version in versions or () if version != self._versions.get(version.origin))
        for version in filter(self.is_newer, others):
            self._note_missing(version, peer)

    def _answer_deferred(self) -> None:
        deferred, self._deferred = self._deferred, {}
        for peer, versions in deferred.items():
            self._answer_request(peer, versions)

    # --- versions ---

    def is_newer(self, version: Version) -> bool:
        """Whether this is a version of another origin's current incarnation, and newer than ours."""
        origin, uid, number = version
        return (
            origin != self._ourself
            and uid == self._incarnations.incarnation_of(origin)
            and number > self._held_number(version)
        )

    def _held_number(self, version: Version) -> int:
        """The version number that we hold of this version's incarnation."""
        held = self._versions.get(version.origin)
        return held.number if held is not None and held.incarnation == version.incarnation else 0

    def _set_version(self, version: Version) -> None:
        self._remove_version(version.origin)
        self._versions[version.origin] = version
        self._digest = (self._digest + _hash_version(version)) & _MASK
        if version.origin in self._missing and not self.is_newer(self._missing[version.origin]):
            del self._missing[version.origin]

    def _remove_version(self, origin: PeerName) -> None:
        self._agreeing.clear()
        if origin in self._versions:
            self._digest = (self._digest - _hash_version(self._versions.pop(origin))) & _MASK

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        if ended:
            self._agreeing.difference_update(ended)
            # All copies are checked, since an incarnation may have come and gone between two calls.
            self._drop_ended_incarnations()
        if appeared and not self._repair.is_active:
            self._next_digest.request(self._incarnations.convergence_time)

    def _drop_ended_incarnations(self) -> None:
        for origin, uid, _ in list(self._versions.values()):
            if uid != self._incarnations.incarnation_of(origin):
                self._remove_version(origin)
                self._store.drop(origin)
        self._missing = {origin: version for origin, version in self._missing.items() if self.is_newer(version)}

    # --- repair ---

    def gossip(self) -> bytes | None:
        return self._codec.encode(VersionDigest(self._ourself, self._digest))

    def agrees_with(self, neighbour: PeerName) -> bool:
        """Whether the neighbour has shown that it holds our versions (`mesh.gossip.channels.DigestGossiper`)."""
        return neighbour in self._agreeing

    def _send_digest(self) -> None:
        if (digest := self.gossip()) is not None:
            self.channel.send_to_neighbours(digest)

    def on_heartbeat(self) -> None:
        self._drop_ended_incarnations()
        recent = self._incarnations.scheduler.now() - self._incarnations.convergence_time
        self._answered_at = {peer: at for peer, at in self._answered_at.items() if at > recent}
        # If a version is still missing, a request or its response was lost.
        for origin, version in self._missing.items():
            self._note_missing(version, origin)

    def _note_missing(self, version: Version, holder: PeerName) -> None:
        """Schedule a request. It waits, since the version may still be in flight, and one response carries many."""
        self._missing[version.origin] = version
        self._holders[holder] = version.origin
        self._next_request.request(self._incarnations.convergence_time)

    def request_now(self) -> None:
        """Send the next request without the usual wait, if one is planned."""
        self._next_request.run_now()

    def _send_next_request(self) -> None:
        """Send one request at a time, since its response may make the others unnecessary."""
        self._holders = {holder: origin for holder, origin in self._holders.items() if origin in self._missing}
        if self._holders:
            peer = next(iter(self._holders))
            del self._holders[peer]
            self._send_request(peer)
        self._request_from_differing()
        if self._holders or self._differing:
            self._next_request.request(self._incarnations.convergence_time)

    def _request_from_differing(self) -> None:
        """Send a request to one peer with a different digest, or to all of them if the last response had nothing new.

        In that case they are the ones that lack something, and the versions in our request show them what.
        """
        differing = [peer for peer, value in self._differing.items() if value != self._digest]
        chosen = differing if self._requested_with == self._digest else differing[-1:]
        self._differing = {peer: self._differing[peer] for peer in differing if peer not in chosen}
        self._requested_with = self._digest if self._differing else None
        for peer in chosen:
            # Most digests are outdated by now, and a request lists all versions. A peer that still differs will ask.
            if len(chosen) > _MAX_REQUESTS and not self._incarnations.mixed:
                self.channel.send_state(self.channel.name, peer)
            else:
                self._send_request(peer)

    def _send_request(self, peer: PeerName) -> None:
        self._send_unicast(peer, self._codec.encode(RepairRequest(list(self._versions.values()))))

    def send_states(self, peer: PeerName, origins: Iterable[PeerName]) -> bool:
        """Send the full states that we hold of these origins. Return whether there were any."""
        updates = self._full_states(filter(None, map(self._versions.get, origins)))
        size = 0
        for at in range(0, len(updates), UPDATES_PER_MESSAGE):
            if size >= _BURST_BYTES:
                self._unsent.setdefault(peer, set()).update(update.version.origin for update in updates[at:])
                self._next_burst.request()
                break
            size += self._send_updates(peer, updates[at : at + UPDATES_PER_MESSAGE])
        return bool(updates)

    def _send_next_burst(self) -> None:
        peer = next(iter(self._unsent))
        self.send_states(peer, self._unsent.pop(peer))
        if self._unsent:
            self._next_burst.request()

    def _send_updates(self, peer: PeerName, updates: list[Update[Content]]) -> int:
        """Send states in messages below the mesh's limit, which would end the connection. Return their size."""
        message = self._codec.encode(Updates(updates))
        if len(message) <= _SPLIT_BYTES:
            self._send_unicast(peer, message)
        elif half := len(updates) // 2:
            self._send_updates(peer, updates[:half])
            self._send_updates(peer, updates[half:])
        return len(message)

    def _send_unicast(self, peer: PeerName, message: bytes) -> None:
        # Without a route, the next digest leads to another attempt.
        with contextlib.suppress(GossipError):
            self.channel.unicast(peer, message)

    def _full_states(self, versions: Iterable[Version]) -> list[Update[Content]]:
        states = ((version, self._store.full_state(version.origin)) for version in versions if version.number)
        return [Update(version, 0, state) for version, state in states if state is not None]

    def _encode_own_state(self) -> bytes | None:
        updates = self._full_states([self.version])
        return self._codec.encode(Updates(updates)) if updates else None

    def _make_beacon(self) -> bytes | None:
        """An update without changes, by which a receiver notices that it missed one."""
        version = self.version
        update = Update(version, version.number, self._store.empty_update())
        return self._codec.encode(Updates([update])) if version.number else None


def _hash_version(version: Version) -> int:
    return int.from_bytes(blake2b(version.pack(), digest_size=8).digest(), "big")
