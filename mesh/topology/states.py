"""The state of each peer: connected, router away, or gone. Sans-IO.

    state        event                                                            next state
    any          the peer is in the topology, and some path to it answers         connected
    connected    no path answers, as when its host loses power or sleeps          gone
    connected    it leaves the topology, as when its router stops                 router away
    router away  the restart grace has passed, and our kernel has no entry for it gone
    router away  it is removed from the mesh                                      gone
    gone         its kernel answers a probe                                       router away

`fastdp.retention` decides how long the kernel keeps an entry. What a peer has announced, such as its names, is kept
while it is in the topology or its router is away. The work of a change depends only on the number of absent peers.
"""

from collections.abc import Callable, Collection, Mapping
from enum import StrEnum

from mesh.base.context import Context
from mesh.base.names import PeerName
from mesh.base.timers import CoalescedCall
from mesh.topology.awaited import AwaitedPeers
from mesh.topology.peers import Topology

# The handshake feature of a host that is meant to run at all times.
SERVER_FEATURE = "Server"


class PeerState(StrEnum):
    CONNECTED = "connected"
    ROUTER_AWAY = "router away"
    GONE = "gone"


class PeerStates:
    """The states as one router sees them."""

    def __init__(self, topology: Topology, awaited: AwaitedPeers, context: Context) -> None:
        self._topology = topology
        self._awaited = awaited
        awaited.observers.append(self._on_wait_changed)
        self._scheduler, self._timing, self._limits = context.scheduler, context.timing, context.limits
        # The peers of the topology to which no path answers. The mesh monitor sets them.
        self.silent: Collection[PeerName] = ()
        # The neighbours, present and past, whose last handshake had `SERVER_FEATURE`.
        self.servers: set[PeerName] = set()
        # The peers that have left the topology and are not gone, each with the end of its restart grace.
        self._away: dict[PeerName, float] = {}
        self._retained: Mapping[PeerName | None, bool] = {}
        self._removed: set[PeerName] = set()
        self._started_at = self._scheduler.now()
        self._expiry = CoalescedCall(self._scheduler, self._timing.removal_delay, self._expire_peers)
        # Called when what a peer has announced must be dropped, and after a change of `servers`.
        self.on_gone: Callable[[PeerName], None] = lambda name: None
        self.on_servers_changed: Callable[[], None] = lambda: None
        # Called before `on_gone`. Until then, frames for the peer's addresses can wait for it.
        self.forget_macs: Callable[[PeerName], None] = lambda name: None
        # Called when a peer is removed from the mesh.
        self.on_removal: Callable[[PeerName], None] = lambda name: None

    def stop(self) -> None:
        self._expiry.cancel()

    def read_state(self, name: PeerName) -> PeerState:
        if self._topology.knows(name):
            return PeerState.GONE if name in self.silent else PeerState.CONNECTED
        return PeerState.ROUTER_AWAY if name in self._away else PeerState.GONE

    def is_kept(self, name: PeerName) -> bool:
        """Whether a peer's announcements are valid. A silent peer would not repeat them if it answered again."""
        return self._topology.knows(name) or name in self._away or name in self._awaited

    def is_restarting(self, name: PeerName) -> bool:
        """Whether a neighbour's router has said goodbye within the restart grace, and is not back yet."""
        return self._awaited.has_said_goodbye(name)

    def list_restarting(self) -> list[PeerName]:
        return list(filter(self.is_restarting, self._awaited.list_peers()))

    def is_forwarding(self, name: PeerName) -> bool:
        """Whether a peer's kernel has answered the last probe of the entry that ours retains for it."""
        return self._retained.get(name, False)

    def list_leaving(self) -> list[PeerName]:
        """The peers that were removed from the mesh, and are still in the topology."""
        return list(self._removed)

    def list_away(self) -> list[PeerName]:
        return [name for name in self._away if not self._topology.knows(name)]

    def is_resuming(self, *, has_gossip: bool) -> bool:
        """Whether this router has just restarted, and may still lack what its peers have announced.

        That holds while it awaits peers of its predecessor, or its kernel forwards to peers that it has not reached.
        A reboot leaves neither, so it also holds for a router that remembers servers, until the caller has received
        their gossip.
        """
        if self._scheduler.now() >= self._started_at + self._timing.restart_grace:
            return False
        is_unreached = any(name is None or not self._topology.knows(name) for name in self._retained)
        return (
            is_unreached or self._awaited.has_inherited() or (bool(self.servers or self._retained) and not has_gossip)
        )

    # --- events ---

    def on_connected(self, name: PeerName, *, is_server: bool) -> None:
        self._removed.discard(name)
        self._set_server(name, is_server)

    def on_left(self, name: PeerName) -> None:
        """A peer has left the topology."""
        if name in self._removed:
            self.on_removed(name)
        elif name in self.silent and not self.is_restarting(name):
            self._drop_peer(name)
        else:
            self._away[name] = self._scheduler.now() + self._timing.restart_grace
            self._awaited.on_left(name)
            self._expiry.request()

    def on_removed(self, name: PeerName) -> None:
        """A peer was removed by `weave rmpeer`, or is leaving by `weave reset`."""
        self.on_removal(name)
        if self._topology.knows(name):
            self._removed.add(name)
        else:
            self._drop_peer(name)
            self._set_server(name, False)

    def on_probe_round(self, retained: Mapping[PeerName | None, bool]) -> None:
        """Take the kernel's retained entries, each with whether it was answered. None is a peer of unknown name."""
        self._retained = retained
        for name, is_answered in retained.items():
            if name is not None and is_answered and not self._topology.knows(name) and name not in self._away:
                self._away[name] = self._scheduler.now()
                self._expiry.request()

    def _on_wait_changed(self, name: PeerName) -> None:
        if not self.is_kept(name):
            self._drop_peer(name)

    def _set_server(self, name: PeerName, is_server: bool) -> None:
        if name in self.servers and not is_server:
            self.servers.remove(name)
            self.on_servers_changed()
        elif name not in self.servers and is_server and len(self.servers) < self._limits.peers:
            self.servers.add(name)
            self.on_servers_changed()

    def _expire_peers(self) -> None:
        for name, grace_end in list(self._away.items()):
            if self._topology.knows(name):
                del self._away[name]
            elif name not in self._retained and self._scheduler.now() >= grace_end:
                self._drop_peer(name)
        if self._away:
            self._expiry.request()

    def _drop_peer(self, name: PeerName) -> None:
        self._away.pop(name, None)
        self._removed.discard(name)
        if name in self._awaited:
            self._awaited.end_wait(name)
        else:
            self.forget_macs(name)
            self.on_gone(name)
