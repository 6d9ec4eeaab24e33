"""Gossip that waits to be sent on one connection, merged while it waits and encoded when it is sent.

A slow link therefore carries fewer and newer messages, and a slow neighbour can use only so much memory. Topology waits
as peer names, other channels as messages; too many messages of a channel, or of all, are replaced by whole states.
Source: docs/protocol/gossip.md, "Sending".
"""

from dataclasses import dataclass, field

from mesh.base.config import Limits
from mesh.base.names import PeerName

# What a waiting message takes besides its bytes.
_OVERHEAD_BYTES = 256


@dataclass(slots=True)
class Pending:
    """Waiting messages of one channel. `whole`: send the channel's whole state instead, as it is at that time."""

    messages: list[bytes] = field(default_factory=list)
    size: int = 0
    whole: bool = False


class Outbox:
    """The waiting gossip of one connection, by channel, and pending broadcasts by channel and source."""

    __slots__ = ("_limits", "_size", "broadcasts", "gossip", "names", "notices")

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.names: set[PeerName] = set()
        self.notices: set[PeerName] = set()
        self.gossip: dict[str, Pending] = {}
        self.broadcasts: dict[tuple[str, PeerName], Pending] = {}
        # What was added since the last `take`, in bytes.
        self._size = 0

    def __bool__(self) -> bool:
        return bool(self.names or self.notices or self.gossip or self.broadcasts)

    def add_gossip(self, channel: str, message: bytes) -> None:
        """Add a message to the neighbour, unless an equal message or the whole state already waits."""
        pending = self.gossip.setdefault(channel, Pending())
        if not pending.whole:
            self._append(pending, message)
            self._limit()

    def add_whole(self, channel: str) -> None:
        """Send the channel's whole state."""
        self.gossip[channel] = Pending(whole=True)

    def add_broadcast(self, channel: str, source: PeerName, message: bytes) -> None:
        """Add a broadcast of `source`; beyond the limit the channel's whole state replaces all of them."""
        key = (channel, source)
        pending = self.broadcasts.setdefault(key, Pending())
        self._append(pending, message)
        if pending.whole:
            del self.broadcasts[key]
            self.add_whole(channel)
        self._limit()

    def _append(self, pending: Pending, message: bytes) -> None:
        if message in pending.messages:
            return
        pending.messages.append(message)
        pending.size += len(message)
        self._size += len(message) + _OVERHEAD_BYTES
        if len(pending.messages) > self._limits.pending_messages or pending.size > self._limits.pending_bytes:
            pending.messages.clear()
            pending.size = 0
            pending.whole = True

    def _limit(self) -> None:
        """Broadcasts can come under thousands of names, so what waits is limited in all, too."""
        if self._size > self._limits.outbox_bytes:
            for channel in {*self.gossip, *(channel for channel, _ in self.broadcasts)}:
                self.add_whole(channel)
            self.broadcasts.clear()
            self._size = 0

    def take_topology(self) -> tuple[set[PeerName], set[PeerName]]:
        """Take the names whose entries are to be sent, and those whose notices are."""
        taken = self.names, self.notices
        self.names, self.notices = set(), set()
        return taken

    def take(self) -> tuple[dict[str, Pending], dict[tuple[str, PeerName], Pending]]:
        """Take all waiting gossip and broadcasts."""
        gossip, broadcasts = self.gossip, self.broadcasts
        self.gossip, self.broadcasts, self._size = {}, {}, 0
        return gossip, broadcasts
