"""Relays gossip of a channel that this router does not use, without reading it.

A message is relayed once: duplicates within 30 s are dropped. The hashes of messages are remembered, limited in age and
number; the oldest are evicted first. Source: docs/protocol/gossip.md, "Unknown channels".
"""

from collections import OrderedDict
from hashlib import blake2b

from mesh.base.config import Limits
from mesh.base.names import PeerName
from mesh.base.timers import Scheduler


class Surrogate:
    """One unknown channel (`mesh.base.interfaces.Gossiper`)."""

    __slots__ = ("_limits", "_memory", "_scheduler", "_seen")

    def __init__(self, scheduler: Scheduler, memory: float, limits: Limits) -> None:
        self._scheduler = scheduler
        self._memory = memory
        self._limits = limits
        self._seen: OrderedDict[bytes, float] = OrderedDict()

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Ignore the message, since the channel has no gossiper here."""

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

    def gossip(self) -> bytes | None:
        return None

    def _expire_digests(self, now: float) -> None:
        while self._seen:
            digest, seen_at = next(iter(self._seen.items()))
            if len(self._seen) <= self._limits.surrogate_messages and now - seen_at <= self._memory:
                return
            del self._seen[digest]
