"""Follows the peers' runs for replicated state, and detects whether the mesh has routers of older releases.

Older routers do not carry digests reliably: a relay that does not use a channel drops gossip that it has seen before,
and a41a6b5 has no digests of the view. A router with such a neighbour therefore broadcasts a notice, and while notices
arrive the mesh is *mixed*. Source: docs/protocol/extensions.md, "Replication".
"""

import math
from collections.abc import Callable, Collection, Mapping
from typing import Protocol

from mesh.base.names import PeerName
from mesh.base.scheduler import counted
from mesh.base.timers import CoalescedCall, Scheduler
from mesh.session.connection import Connection
from mesh.session.features import announces
from mesh.topology.peers import Topology

CHANNEL = "mixed"
REPLICATION_EXTENSION = "replication"
_NOTICE = b"\1"
# Three heartbeats and a margin.
_MIXED_FOR_S = 100.0
_SETTLE_S, _SETTLE_S_PER_PEER = 0.5, 0.03


class Subscriber(Protocol):
    """A user of `Membership`."""

    def on_peers(self, appeared: Collection[PeerName], ended: Collection[PeerName]) -> None:
        """Runs have appeared and ended; a restarted peer is in both. Also called when the mesh becomes mixed."""

    def on_heartbeat(self) -> None:
        """Called every 30 s."""


class Membership:
    """The user of the channel `mixed` (`mesh.base.interfaces.Gossiper`). `broadcast` sends on that channel."""

    def __init__(
        self,
        topology: Topology,
        connections: Callable[[], Mapping[PeerName, Connection]],
        congestion_delay: Callable[[], float],
        broadcast: Callable[[bytes], None],
        scheduler: Scheduler,
    ) -> None:
        self.scheduler = scheduler
        self.ourself = topology.ourself.name
        self._topology = topology
        self._connections = connections
        self._congestion_delay = congestion_delay
        self._broadcast = broadcast
        self._subscribers: list[Subscriber] = []
        # The UIDs of the other peers at the last refresh.
        self._runs: dict[PeerName, int] = {}
        self._mixed_until = -math.inf
        self._notice = CoalescedCall(scheduler, _SETTLE_S, self._broadcast_notice)

    def subscribe(self, subscriber: Subscriber) -> None:
        """Add a subscriber, for which all known peers appear now."""
        self.refresh()
        self._subscribers.append(subscriber)
        subscriber.on_peers(list(self._runs), ())
        self._notice.request()

    def run_of(self, name: PeerName) -> int | None:
        """The UID of a router's present run; None if the topology does not have it."""
        entry = self._topology.get(name)
        return None if entry is None else entry.uid or None

    @property
    def peers(self) -> Collection[PeerName]:
        """All routers except this one."""
        return self._runs.keys()

    @property
    def mixed(self) -> bool:
        return self.scheduler.now() < self._mixed_until

    @property
    def settling(self) -> float:
        """Seconds in which a broadcast or a change of the topology usually reaches all routers."""
        return _SETTLE_S + counted(len(self._topology)) * _SETTLE_S_PER_PEER + self._congestion_delay()

    def refresh(self) -> None:
        """Read the runs from the topology, and notify the subscribers of changes."""
        runs = {entry.name: entry.uid for entry in self._topology.entries() if entry.uid and entry.name != self.ourself}
        if runs == self._runs:
            return
        previous, self._runs = self._runs, runs
        appeared = [name for name, run in runs.items() if previous.get(name) != run]
        ended = [name for name, run in previous.items() if runs.get(name) != run]
        for subscriber in self._subscribers:
            subscriber.on_peers(appeared, ended)
        if appeared and self._subscribers:
            self._notice.request(self.settling)

    def heartbeat(self) -> None:
        """Run the subscribers' periodic work."""
        if self._subscribers:
            self.refresh()
            self._broadcast_notice()
            for subscriber in self._subscribers:
                subscriber.on_heartbeat()

    def _broadcast_notice(self) -> None:
        features = (connection.features for connection in self._connections().values())
        if any(each is not None and not announces(each, REPLICATION_EXTENSION) for each in features):
            self._broadcast(_NOTICE)
            self._become_mixed()

    def _become_mixed(self) -> None:
        was_mixed, self._mixed_until = self.mixed, self.scheduler.now() + _MIXED_FOR_S
        if not was_mixed:
            for subscriber in self._subscribers:
                subscriber.on_peers((), ())

    def on_broadcast(self, source: PeerName, message: bytes) -> bytes:
        self._become_mixed()
        return message

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """This channel has no unicasts."""

    def on_gossip(self, message: bytes) -> None:
        """This channel has no gossip between neighbours."""

    def gossip(self) -> None:
        """This channel has no state."""
