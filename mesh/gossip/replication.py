"""Replicates state of which each router, the *origin*, writes its own part and all others hold a copy.

A version is origin, run (the router's UID) and the number of changes in that run. A copy ends with its run.

1. The origin broadcasts each update.
2. Routers gossip a digest of their versions: every 30 s, after peers appear, and after a repair.
3. A router that sees another digest, or learns of a newer version, sends its versions in a request. The answer has the
   whole state of each origin that is newer there. A peer gets one answer in each `Membership.settling`.
4. In a mixed mesh (`mesh.gossip.membership`) digests may not pass. There each origin also advertises its own state
   (`Advertiser`), and for origins that do not, it sends requests to new peers, and to one peer after another.

So a copy is current at most 30 s after the last lost message, plus `Membership.settling` twice for each hop that the
repair takes. Each channel has its own wire format (`Codec`) and content (`Store`).
Source: docs/protocol/extensions.md, "Replication".
"""

import contextlib
import math
import struct
from collections.abc import Callable, Collection, Iterable
from dataclasses import dataclass
from hashlib import blake2b
from typing import Generic, NamedTuple, Protocol, TypeVar

from mesh.base.errors import ProtocolError
from mesh.base.interfaces import GossipError
from mesh.base.names import PeerName
from mesh.base.timers import CoalescedCall
from mesh.gossip.channels import Channel
from mesh.session.messages import MAX_MESSAGE_BYTES

Content = TypeVar("Content")

VERSION = struct.Struct(">QQI")
_MASK = (1 << 64) - 1
# The greatest number of whole states in one message, and the size beyond which the message is split.
UPDATES_PER_MESSAGE, _SPLIT_BYTES = 32, MAX_MESSAGE_BYTES // 2
# The number of peers whose requests can wait. Further ones send another request after the next digest.
_MAX_DEFERRED = 64
# The messages of one answer lead to one digest.
_GOSSIP_DELAY_S = 0.1


class Version(NamedTuple):
    """A state of an origin: the UID of its run, and the number of changes in that run."""

    origin: PeerName
    run: int
    number: int

    def pack(self) -> bytes:
        return VERSION.pack(*self)


@dataclass(frozen=True, slots=True)
class Update(Generic[Content]):
    """The changes from the version with the number `base` to `version`; with base 0 the whole state."""

    version: Version
    base: int
    content: Content


@dataclass(frozen=True, slots=True)
class Updates(Generic[Content]):
    """An origin's change, or the answer to a request."""

    updates: list[Update[Content]]


class Digest(NamedTuple):
    """The sum of the hashes of all versions that the sender holds."""

    sender: PeerName
    value: int


class Request(NamedTuple):
    """Requests all states that are newer than these versions; with None only the receiver's own state."""

    versions: list[Version] | None


class Codec(Protocol[Content]):
    """The wire format of a channel."""

    def encode(self, message: Digest | Request | Updates[Content]) -> bytes: ...

    def decode(self, sender: PeerName, message: bytes) -> Digest | Request | Updates[Content] | None:
        """None for a message of another kind. Raises ProtocolError."""


class Store(Protocol[Content]):
    """The states of all origins."""

    def apply(self, update: Update[Content]) -> None:
        """Store another origin's update, which is a whole state or follows the stored one."""

    def whole(self, origin: PeerName) -> Content | None:
        """The state of an origin, this router included; None if it was too large to keep."""

    def unchanged(self) -> Content:
        """The content of an update of this router that changes nothing."""

    def drop(self, origin: PeerName) -> None:
        """Forget the state of an origin."""


class Advertiser:
    """Sends this router's own state in a mixed mesh: `whole` to each peer that appears, `beacon` to all every 30 s.

    Both give None while there is nothing to send.
    """

    def __init__(self, channel: Channel, whole: Callable[[], bytes | None], beacon: Callable[[], bytes | None]) -> None:
        self._channel = channel
        self._membership = channel.membership
        self._whole = whole
        self._beacon = beacon
        # The notice that the mesh is mixed may come after the peers, so they are kept until a heartbeat.
        self._appeared: dict[PeerName, float] = {}
        self._push = CoalescedCall(self._membership.scheduler, 0.0, self._push_state)
        self._membership.subscribe(self)

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        self._appeared |= dict.fromkeys(appeared, self._membership.scheduler.now())
        if self._appeared and self._membership.mixed:
            self._push.request(self._membership.settling)

    def on_heartbeat(self) -> None:
        before = self._membership.scheduler.now() - 4 * self._membership.settling
        self._appeared = {name: since for name, since in self._appeared.items() if since > before}
        if self._membership.mixed and (beacon := self._beacon()) is not None:
            self._channel.broadcast(beacon)

    def _push_state(self) -> None:
        appeared, self._appeared = self._appeared, {}
        if (whole := self._whole()) is not None:
            for name in appeared:
                # A peer without a route gets the next beacon.
                with contextlib.suppress(GossipError):
                    self._channel.unicast(name, whole)


class Replica(Generic[Content]):
    """One router's copy of a channel's state, and the channel's user (`mesh.base.interfaces.Gossiper`).

    `open_channel` is `Router.open_channel`. `other_unicast(sender, message)` gets the unicasts that `codec` declines.
    """

    def __init__(
        self,
        name: str,
        open_channel: Callable[..., Channel],
        codec: Codec[Content],
        store: Store[Content],
        other_unicast: Callable[[PeerName, bytes], None] = lambda sender, message: None,
    ) -> None:
        self._codec = codec
        self._store = store
        self._other_unicast = other_unicast
        self.channel = open_channel(name, self, digest=True)
        self._membership = membership = self.channel.membership
        self._ourself = membership.ourself
        self._versions: dict[PeerName, Version] = {}
        self._digest = 0
        # Newer versions that are known to exist.
        self._missing: dict[PeerName, Version] = {}
        # The reasons for requests: peers that hold a missing version, with its origin; the digests that differed.
        self._holders: dict[PeerName, PeerName] = {}
        self._differing: dict[PeerName, int] = {}
        # Our digest at the last request for a differing one, while others still wait.
        self._requested_with: int | None = None
        # For a mixed mesh: new peers whose state has not arrived, and the peer of the last periodic request.
        self._unknown: set[PeerName] = set()
        self._polled = self._ourself
        # The time of the last answer to each peer, and the newest request of those that must wait for the next.
        self._answered: dict[PeerName, float] = {}
        self._deferred: dict[PeerName, list[Version] | None] = {}
        self._answer_later = CoalescedCall(membership.scheduler, 0.0, self._answer_deferred)
        self._request = CoalescedCall(membership.scheduler, 0.0, self._send_next_request)
        self._gossip = CoalescedCall(
            membership.scheduler, _GOSSIP_DELAY_S, lambda: self.channel.neighbours(self.gossip())
        )
        membership.subscribe(self)
        Advertiser(self.channel, self._own_state, self._beacon)

    @property
    def version(self) -> Version:
        """This router's own version; its number is 0 before the first update."""
        first = Version(self._ourself, self._membership.run_of(self._ourself) or 0, 0)
        return self._versions.get(self._ourself, first)

    def summary(self) -> tuple[int, int]:
        """A digest of the runs whose state is current here, and their number. Updates do not change it."""
        current = [version for origin, version in self._versions.items() if origin not in self._missing]
        return sum(version.run ^ version.origin for version in current) & _MASK, len(current)

    def publish(self, changes: Content) -> None:
        """Broadcast changes of this router's state, which the store has already."""
        base = self.version
        self._set_version(base._replace(number=base.number + 1))
        self.channel.broadcast(self._codec.encode(Updates([Update(self.version, base.number, changes)])))

    # --- receiving ---

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        """Merge an origin's update. Messages of later formats are relayed, too."""
        match self._decode(source, message):
            case Updates([update]) if update.version.origin == source:
                self._merge(source, update)
        return message

    def on_gossip(self, message: bytes) -> None:
        digest = self._decode(self._ourself, message)
        # A relay that does not use the channel passes a digest on, also back to its sender.
        if isinstance(digest, Digest) and digest.sender != self._ourself and digest.value != self._digest:
            self._differing[digest.sender] = digest.value
            self._request.request(self._membership.settling)

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        match self._decode(sender, message):
            case Request(versions):
                self._answer(sender, versions)
            case Updates(updates):
                before = self._digest
                for update in updates:
                    self._merge(sender, update)
                if self._digest != before:
                    # Neighbours often missed the same broadcast.
                    self._gossip.request()
            case None:
                self._other_unicast(sender, message)

    def _decode(self, sender: PeerName, message: bytes) -> Digest | Request | Updates[Content] | None:
        try:
            return self._codec.decode(sender, message)
        except ProtocolError as error:
            raise GossipError(f"{self.channel.name}: {error}") from error

    def _merge(self, sender: PeerName, update: Update[Content]) -> None:
        version = update.version
        if not self._lacks(version):
            return
        if update.base in (0, self._number(version)):
            self._store.apply(update)
            self._set_version(version)
        else:
            self._miss(version, sender)

    def _answer(self, peer: PeerName, versions: list[Version] | None) -> None:
        now = self._membership.scheduler.now()
        if (wait := self._answered.get(peer, -math.inf) + self._membership.settling - now) > 0:
            if peer in self._deferred or len(self._deferred) < _MAX_DEFERRED:
                self._deferred[peer] = versions
                self._answer_later.request(max(wait, _GOSSIP_DELAY_S))
            return
        self._deferred.pop(peer, None)
        theirs = {(origin, run): number for origin, run, number in versions or ()}
        held = [self.version] if versions is None else self._versions.values()
        # The sender's name is not authenticated, and invented ones would each have their own rate.
        if self._membership.run_of(peer) is not None:
            updates = self._whole_states(version for version in held if version.number > theirs.get(version[:2], 0))
            for at in range(0, len(updates), UPDATES_PER_MESSAGE):
                self._answered[peer] = now
                self._send_updates(peer, updates[at : at + UPDATES_PER_MESSAGE])
        for version in filter(self._lacks, versions or ()):
            self._miss(version, peer)

    def _answer_deferred(self) -> None:
        deferred, self._deferred = self._deferred, {}
        for peer, versions in deferred.items():
            self._answer(peer, versions)

    # --- versions ---

    def _lacks(self, version: Version) -> bool:
        """Whether this is a version of another origin's present run, and newer than ours."""
        origin, run, number = version
        return origin != self._ourself and run == self._membership.run_of(origin) and number > self._number(version)

    def _number(self, version: Version) -> int:
        """The number that we hold of this version's run."""
        held = self._versions.get(version.origin)
        return held.number if held is not None and held.run == version.run else 0

    def _set_version(self, version: Version) -> None:
        self._remove_version(version.origin)
        self._versions[version.origin] = version
        self._digest = (self._digest + _hash(version)) & _MASK
        if version.origin in self._missing and not self._lacks(self._missing[version.origin]):
            del self._missing[version.origin]

    def _remove_version(self, origin: PeerName) -> None:
        if origin in self._versions:
            self._digest = (self._digest - _hash(self._versions.pop(origin))) & _MASK

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        if ended:
            # All copies are checked: a run may have come and gone between two calls.
            self._drop_ended_runs()
        if appeared:
            self._gossip.request(self._membership.settling)
        self._unknown = self._unknown.difference(ended).union(appeared)
        if self._unknown and self._membership.mixed:
            self._request.request(2 * self._membership.settling)

    def _drop_ended_runs(self) -> None:
        for origin, run, _ in list(self._versions.values()):
            if run != self._membership.run_of(origin):
                self._remove_version(origin)
                self._store.drop(origin)
        self._missing = {origin: version for origin, version in self._missing.items() if self._lacks(version)}

    # --- repair ---

    def gossip(self) -> bytes:
        """The digest."""
        return self._codec.encode(Digest(self._ourself, self._digest))

    def on_heartbeat(self) -> None:
        self._drop_ended_runs()
        recent = self._membership.scheduler.now() - self._membership.settling
        self._answered = {peer: at for peer, at in self._answered.items() if at > recent}
        # A request or its answer was lost.
        for origin, version in self._missing.items():
            self._miss(version, origin)
        if self._membership.mixed and (peers := self._membership.peers):
            self._polled = min(peers, key=lambda name: (name <= self._polled, name))
            self._send_request(self._polled)

    def _miss(self, version: Version, holder: PeerName) -> None:
        """Plan a request for a version. It waits, since the version may be on its way, and one answer has many."""
        self._missing[version.origin] = version
        self._holders[holder] = version.origin
        self._request.request(self._membership.settling)

    def _send_next_request(self) -> None:
        """Send one request; its answer may make the others needless."""
        self._holders = {holder: origin for holder, origin in self._holders.items() if origin in self._missing}
        if self._holders:
            peer = next(iter(self._holders))
            del self._holders[peer]
            self._send_request(peer)
        self._request_from_differing()
        self._unknown -= self._versions.keys()
        if polls := bool(self._unknown) and self._membership.mixed:
            self._send_request(self._unknown.pop())
        if self._holders or self._differing or polls:
            self._request.request(self._membership.settling)

    def _request_from_differing(self) -> None:
        """Send a request to one peer with another digest, or to all if the last answer had nothing new.

        Then it is they who lack something, and the versions in a request show them what.
        """
        differing = [peer for peer, value in self._differing.items() if value != self._digest]
        chosen = differing if self._requested_with == self._digest else differing[-1:]
        self._differing = {peer: self._differing[peer] for peer in differing if peer not in chosen}
        self._requested_with = self._digest if self._differing else None
        for peer in chosen:
            self._send_request(peer)

    def _send_request(self, peer: PeerName) -> None:
        self._send(peer, self._codec.encode(Request(list(self._versions.values()))))

    def _send_updates(self, peer: PeerName, updates: list[Update[Content]]) -> None:
        """Send states in messages that are small enough, since one beyond the mesh's limit ends the connection."""
        message = self._codec.encode(Updates(updates))
        if len(message) <= _SPLIT_BYTES:
            self._send(peer, message)
        elif half := len(updates) // 2:
            self._send_updates(peer, updates[:half])
            self._send_updates(peer, updates[half:])

    def _send(self, peer: PeerName, message: bytes) -> None:
        # Without a route, the next digest leads to another attempt.
        with contextlib.suppress(GossipError):
            self.channel.unicast(peer, message)

    def _whole_states(self, versions: Iterable[Version]) -> list[Update[Content]]:
        states = ((version, self._store.whole(version.origin)) for version in versions if version.number)
        return [Update(version, 0, state) for version, state in states if state is not None]

    def _own_state(self) -> bytes | None:
        updates = self._whole_states([self.version])
        return self._codec.encode(Updates(updates)) if updates else None

    def _beacon(self) -> bytes | None:
        """An update without changes, by which a receiver notices that it missed one."""
        version = self.version
        update = Update(version, version.number, self._store.unchanged())
        return self._codec.encode(Updates([update])) if version.number else None


def _hash(version: Version) -> int:
    return int.from_bytes(blake2b(version.pack(), digest_size=8).digest(), "big")
