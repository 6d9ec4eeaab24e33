"""Tracks the peers' incarnations for replicated state, and detects Weave Net in the mesh.

Weave Net does not carry digests reliably: a relay that does not use a channel drops gossip that it has seen before. A
router with such a neighbour therefore broadcasts a notice, and while notices arrive the mesh is *mixed*.
Source: docs/protocol/extensions.md, "Replication".
"""

import math
from collections.abc import Callable, Collection
from typing import Protocol

from mesh.base.context import Context
from mesh.base.interfaces import Gossiper
from mesh.base.names import PeerName
from mesh.base.timers import CoalescedCall
from mesh.gossip.isolation import isolate_channel
from mesh.topology.local_router import LocalRouter

MIXED_CHANNEL = "mixed"
_NOTICE = b"\1"


class Subscriber(Protocol):
    """Receives the events of `Incarnations`."""

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        """Incarnations appeared or ended; a restarted peer is in both. Also called when the mesh becomes mixed."""

    def on_heartbeat(self) -> None:
        """Called every 30 s."""


class Incarnations(Gossiper):
    """The gossiper of the channel `mixed`. `broadcast` sends on that channel."""

    def __init__(self, router: LocalRouter, broadcast: Callable[[bytes], None], context: Context) -> None:
        self.scheduler, self.timing = context.scheduler, context.timing
        self.ourself = router.config.name
        self._router, self._topology = router, router.topology
        self.congestion_delay = router.congestion_delay
        self._broadcast = broadcast
        self._log = context.log
        self._subscribers: list[tuple[str, Subscriber]] = []
        # The UIDs of the other peers at the last refresh.
        self._uids: dict[PeerName, int] = {}
        self._mixed_until = -math.inf
        self._notice = CoalescedCall(self.scheduler, self.timing.convergence_time.base, self._broadcast_notice)

    def subscribe(self, channel: str, subscriber: Subscriber) -> None:
        """Add a channel's subscriber, for which all known peers appear now."""
        self.refresh()
        self._subscribers.append((channel, subscriber))
        subscriber.on_peers(list(self._uids), ())
        self._notice.request()

    def incarnation_of(self, name: PeerName) -> int | None:
        """The UID of a router's current incarnation; None if the topology does not have it."""
        entry = self._topology.get(name)
        return None if entry is None else entry.uid or None

    @property
    def peers(self) -> Collection[PeerName]:
        """All routers except this one."""
        return self._uids.keys()

    @property
    def mixed(self) -> bool:
        return self.scheduler.now() < self._mixed_until

    @property
    def convergence_time(self) -> float:
        """Seconds in which a broadcast or a topology change normally reaches all routers."""
        return self.timing.convergence_time.for_peers(len(self._topology)) + self.congestion_delay()

    def refresh(self) -> None:
        """Read the incarnations from the topology, and notify the subscribers of changes."""
        uids = {entry.name: entry.uid for entry in self._topology.entries() if entry.uid and entry.name != self.ourself}
        if uids == self._uids:
            return
        previous, self._uids = self._uids, uids
        appeared = [name for name, uid in uids.items() if previous.get(name) != uid]
        ended = [name for name, uid in previous.items() if uids.get(name) != uid]
        self._notify_subscribers(lambda subscriber: subscriber.on_peers(appeared, ended))
        if appeared and self._subscribers:
            self._notice.request(self.convergence_time)

    def on_heartbeat(self) -> None:
        """Run the subscribers' periodic work."""
        if self._subscribers:
            self.refresh()
            self._broadcast_notice()
            self._notify_subscribers(lambda subscriber: subscriber.on_heartbeat())

    def _notify_subscribers(self, notify: Callable[[Subscriber], None]) -> None:
        for channel, subscriber in self._subscribers:
            with isolate_channel(channel, self._log):
                notify(subscriber)

    def _broadcast_notice(self) -> None:
        if any(connection.is_weave_net for connection in self._router.connections.values()):
            self._broadcast(_NOTICE)
            self._become_mixed()

    def _become_mixed(self) -> None:
        was_mixed, self._mixed_until = self.mixed, self.scheduler.now() + self.timing.mixed_lifetime
        if not was_mixed:
            self._notify_subscribers(lambda subscriber: subscriber.on_peers((), ()))

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        self._become_mixed()
        return message
