"""Gossip that waits to be sent on one connection, merged while it waits and encoded when it is sent.

A slow link therefore carries fewer and newer messages, and a slow neighbour costs bounded memory. Topology gossip waits
as peer names, other channels as messages. Too many messages, of one channel or of all, are replaced by full states.
Source: docs/protocol/gossip.md, "Sending".
"""

from dataclasses import dataclass, field

from mesh.base.config import Limits
from mesh.base.names import PeerName

# The memory that a waiting message takes in addition to its bytes.
_OVERHEAD_BYTES = 256


@dataclass(slots=True, eq=False, repr=False)
class PendingGossip:
    """The waiting messages of one channel."""

    messages: list[bytes] = field(default_factory=list)
    size: int = 0
    full_state: bool = False  # the channel's state at the time of sending replaces the messages


class Outbox:
    """The waiting gossip of one connection, by channel, and pending broadcasts by channel and source."""

    __slots__ = ("_limits", "_size", "broadcasts", "gossip", "names", "notices")

    def __init__(self, limits: Limits) -> None:
        self._limits = limits
        self.names: set[PeerName] = set()
        self.notices: set[PeerName] = set()
        self.gossip: dict[str, PendingGossip] = {}
        self.broadcasts: dict[tuple[str, PeerName], PendingGossip] = {}
        # The bytes added since the last `take`.
        self._size = 0

    def add_gossip(self, channel: str, message: bytes) -> None:
        """Queue a message, unless an equal message or the full state is queued already."""
        pending = self.gossip.setdefault(channel, PendingGossip())
        if not pending.full_state:
            self._queue_message(pending, message)
            self._enforce_total_limit()

    def add_full_state(self, channel: str) -> None:
        self.gossip[channel] = PendingGossip(full_state=True)

    def add_broadcast(self, channel: str, source: PeerName, message: bytes) -> None:
        """Queue a broadcast of `source`; beyond the limit the channel's full state replaces all of them."""
        key = (channel, source)
        pending = self.broadcasts.setdefault(key, PendingGossip())
        self._queue_message(pending, message)
        if pending.full_state:
            del self.broadcasts[key]
            self.add_full_state(channel)
        self._enforce_total_limit()

    def _queue_message(self, pending: PendingGossip, message: bytes) -> None:
        if message in pending.messages:
            return
        pending.messages.append(message)
        pending.size += len(message)
        self._size += len(message) + _OVERHEAD_BYTES
        if len(pending.messages) > self._limits.pending_messages or pending.size > self._limits.pending_bytes:
            pending.messages.clear()
            pending.size = 0
            pending.full_state = True

    def _enforce_total_limit(self) -> None:
        """Limit the total too, since broadcasts can have thousands of sources."""
        if self._size > self._limits.outbox_bytes:
            for channel in {*self.gossip, *(channel for channel, _ in self.broadcasts)}:
                self.add_full_state(channel)
            self.broadcasts.clear()
            self._size = 0

    def take_topology(self) -> tuple[set[PeerName], set[PeerName]]:
        """Take the names of the peers whose entries are queued, and of those whose notices are."""
        taken = self.names, self.notices
        self.names, self.notices = set(), set()
        return taken

    def take(self) -> tuple[dict[str, PendingGossip], dict[tuple[str, PeerName], PendingGossip]]:
        """Take all waiting gossip and broadcasts."""
        gossip, broadcasts = self.gossip, self.broadcasts
        self.gossip, self.broadcasts, self._size = {}, {}, 0
        return gossip, broadcasts
