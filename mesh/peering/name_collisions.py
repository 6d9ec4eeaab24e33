"""Detects peer name collisions: two hosts with one name, usually clones of one machine.

A router that restarts gets a new UID. When a connection brings a new UID for a connected peer, the *incumbent*, it
therefore waits while the incumbent gets an echo. If that returns, there are two hosts: the newcomer is refused.
Otherwise the peer has restarted. A rebooted host resets its old stream, which ends the wait.

An incumbent behind a relay is asked only if the newcomer announces that its state has moved, since its entry outlasts
every ordinary restart. It is asked for its UID, since the route may lead to the newcomer already.

The notice is a u8 (1 if the connection is refused), followed by the other host's address.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Protocol

from mesh.base.context import Context
from mesh.base.counters import RefusalReason
from mesh.base.errors import MeshError, NameCollisionError, ProtocolError
from mesh.base.interfaces import Gossiper
from mesh.base.names import PeerName, peer_label
from mesh.base.text import sanitise_text
from mesh.session.connection import Connection
from mesh.session.messages import ExtensionTag, Tag, encode_gossip_unicast
from mesh.topology.local_router import LocalRouter

MOVED_FEATURE = "Moved"
UID_CHANNEL = "uid"
_MAX_NAMES, _ADDRESS_BYTES, _UID_BYTES = 1024, 100, 8
# A previous incarnation leaves a few versions of its entry behind. Only a running router keeps exceeding ours.
_MAX_STALE_ENTRIES = 8


class FailureDetection(Protocol):
    """What name collisions need of `mesh.failover.links.Failover`, where the members are documented."""

    on_direct_echo: Callable[[Connection], None]

    def is_stalled(self, connection: Connection) -> bool: ...

    def request_echo(self, connection: Connection) -> None: ...


class NameCollisions(Gossiper):
    """Decides between incumbents and newcomers. `admit` adds a connection to the mesh, or raises MeshError."""

    def __init__(
        self,
        router: LocalRouter,
        failover: FailureDetection,
        admit: Callable[[Connection], None],
        refusals: Counter[RefusalReason],
        context: Context,
    ) -> None:
        self._router, self._failover, self._admit = router, failover, admit
        self._name, self._label = router.config.name, peer_label(router.config.name, router.config.nickname)
        self._scheduler, _, self._timing, _, self._log = context
        self._refusals = refusals
        self._collisions: dict[PeerName, tuple[float, tuple[str, ...]]] = {}
        # Each waiting newcomer, with the connection on which its incumbent was asked.
        self._newcomers: dict[Connection, Connection] = {}
        # The time of the first notice to each incumbent that is still connected.
        self._notified_at: dict[Connection, float] = {}
        self._superseded_entries = 0
        # Whether this router's state comes from another machine, which may still run.
        self.is_moved = False
        # Called when another host with this router's name is known to run.
        self.on_own_collision: Callable[[], None] = lambda: None
        # Whether a peer's kernel answers that no router runs on its host.
        self.is_router_away: Callable[[PeerName], bool] = lambda name: False
        failover.on_direct_echo = lambda connection: self._refuse_newcomers(connection.name, _get_uid(connection))

    def current_collisions(self) -> dict[PeerName, tuple[str, ...]]:
        """Return the addresses of hosts that share a name. This host itself is left out."""
        since = self._scheduler.now() - self._timing.collision_memory
        self._collisions = {name: entry for name, entry in self._collisions.items() if entry[0] > since}
        return {name: addresses for name, (_, addresses) in self._collisions.items()}

    def request_admission(self, new: Connection) -> None:
        """Admit a connection now, or once its incumbent has failed to answer. Raises MeshError."""
        if _is_moved(new) and new.name not in self._router.connections and self.is_router_away(new.name):
            # It gets no notice, since the original's router may have been stopped for a move.
            raise MeshError(f"the host from which the state of {new.label} comes still forwards frames")
        hop = self._find_hop_to_incumbent(new)
        if hop is None or self._failover.is_stalled(hop):
            self._replace_incumbent(new)
            return
        self._newcomers[new] = hop
        self._scheduler.call_later(self._timing.incumbent_timeout, partial(self._end_wait, new))
        if hop.name == new.name:
            self._failover.request_echo(hop)
        else:
            self._send_unicast(new.name, b"")

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        """Handle a request for our UID, which is empty, or a reply."""
        if not message:
            self._send_unicast(sender, self._router.topology.ourself.uid.to_bytes(_UID_BYTES, "big"))
        elif len(message) == _UID_BYTES:
            self._refuse_newcomers(sender, int.from_bytes(message, "big"))

    def _send_unicast(self, peer: PeerName, message: bytes) -> None:
        if (hop := self._find_hop(peer)) is not None:
            hop.send(Tag.GOSSIP_UNICAST, encode_gossip_unicast(UID_CHANNEL, self._name, peer, message))

    def _find_hop(self, peer: PeerName) -> Connection | None:
        return self._router.connections.get(self._router.routes.unicast_all.get(peer, peer))

    def _find_hop_to_incumbent(self, new: Connection) -> Connection | None:
        if (existing := self._router.connections.get(new.name)) is not None:
            return existing if _get_uid(existing) != _get_uid(new) else None
        entry = self._router.topology.get(new.name)
        if not _is_moved(new) or entry is None or entry.uid in (0, _get_uid(new)):
            return None
        return self._find_hop(new.name)

    def _replace_incumbent(self, new: Connection) -> None:
        existing = self._router.connections.get(new.name)
        if existing is not None and _get_uid(existing) != _get_uid(new):
            # The peer must not leave the topology between its two connections.
            self._router.topology.hold(new.name)
            existing.close(MeshError(f"{new.label} was restarted"))
            self._router.topology.release(new.name)
        self._admit(new)

    def _end_wait(self, new: Connection) -> None:
        if self._newcomers.pop(new, None) is not None:
            new.resume_admission(self._replace_incumbent)

    def _refuse_newcomers(self, name: PeerName, live_uid: int) -> None:
        for new, hop in list(self._newcomers.items()):
            if new.name == name and _get_uid(new) != live_uid and hop.active:
                self._refuse_newcomer(new, hop)

    def _refuse_newcomer(self, new: Connection, hop: Connection) -> None:
        """Refuse a newcomer.

        A host whose state has moved renames itself on a notice, so it is reported only if it stays connected.
        """
        first_host = hop.remote[0] if hop.name == new.name else f"a host behind {hop.remote[0]}"
        self._refusals[RefusalReason.NAME_COLLISIONS] += 1
        if _is_moved(new):
            _notify_peer(new, first_host, refused=True)
        else:
            now = self._scheduler.now()
            notified_at = self._notified_at.setdefault(hop, now)
            if not _is_moved(hop) or now - notified_at > self._timing.rename_timeout:
                self._record_collision(new.name, first_host, new.remote[0])
                _notify_peer(new, first_host, refused=True)
            _notify_peer(hop, new.remote[0], refused=False)
        new.close(NameCollisionError(f"peer names collision: {first_host} and {new.remote[0]} are both {new.label}"))

    def on_closed(self, connection: Connection) -> None:
        self._newcomers.pop(connection, None)
        self._notified_at.pop(connection, None)
        for new, hop in self._newcomers.items():
            if hop is connection:
                self._scheduler.call_later(0.0, partial(self._end_wait, new))
        theirs = connection.features
        if theirs is None or theirs.name != self._name or theirs.uid == self._router.topology.ourself.uid:
            return
        # If both states have moved, only the dialer yields.
        if connection.outbound or not _is_moved(connection):
            self.on_own_collision()

    def on_entry_superseded(self) -> None:
        """An entry with our name and another UID had reached our version. This needs no common neighbour."""
        self._superseded_entries += 1
        if self._superseded_entries > _MAX_STALE_ENTRIES:
            self.on_own_collision()

    def on_notice(self, payload: bytes) -> None:
        """Handle a peer's notice of another host with our name. Raises NameCollisionError if the peer refuses us."""
        if not 1 < len(payload) <= _ADDRESS_BYTES:
            raise ProtocolError(f"name collision notice with an address of {len(payload) - 1} bytes")
        address = sanitise_text(payload[1:].decode(errors="replace"))
        self._record_collision(self._name, address)
        self.on_own_collision()
        text = f"peer names collision: {address} is {self._label} too"
        if payload[0]:
            raise NameCollisionError(text)
        self._log.error("%s; give one of the two hosts another --name", text)

    def _record_collision(self, name: PeerName, *addresses: str) -> None:
        if name in self._collisions or len(self._collisions) < _MAX_NAMES:
            self._collisions[name] = (self._scheduler.now(), addresses)


def _get_uid(connection: Connection) -> int:
    assert connection.features is not None
    return connection.features.uid


def _is_moved(connection: Connection) -> bool:
    return connection.features is not None and MOVED_FEATURE in connection.features.raw


def _notify_peer(connection: Connection, address: str, *, refused: bool) -> None:
    """Send the other host's address to a peer that understands the message."""
    if not connection.is_weave_net:
        connection.send(ExtensionTag.NAME_COLLISION, bytes((refused,)) + address.encode())
