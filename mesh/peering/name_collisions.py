"""Detects peer name collisions: two hosts with one name, usually clones of one machine.

A router that restarts gets a new UID. When a connection brings a new UID for a connected peer, the *incumbent*, it
therefore waits while the incumbent gets an echo. If that returns, there are two hosts: the newcomer is refused, and
both are notified. Otherwise the peer has restarted. A rebooted host resets its old stream, which ends the wait.

An incumbent behind a relay is asked only if the newcomer says that its state has moved, since its entry outlasts every
ordinary restart. The notice is a u8 (1 if the connection is refused), followed by the other host's address.
"""

from collections import Counter
from collections.abc import Callable
from functools import partial
from typing import Protocol

from mesh.base.context import Context
from mesh.base.counters import RefusalReason
from mesh.base.errors import MeshError, NameCollisionError, ProtocolError
from mesh.base.names import PeerName, peer_label
from mesh.base.text import sanitise_text
from mesh.session.connection import Connection
from mesh.session.features import has_extension
from mesh.session.messages import ExtensionTag
from mesh.topology.local_router import LocalRouter

COLLISION_EXTENSION = "namesake"
MOVED_FEATURE = "Moved"
_MAX_NAMES, _ADDRESS_BYTES = 1024, 100
# A previous incarnation leaves a few versions of its entry behind. Only a running router keeps exceeding ours.
_MAX_STALE_ENTRIES = 8


class FailureDetection(Protocol):
    """The members are documented in `mesh.failover.links.Failover`."""

    on_peer_echo: Callable[[PeerName], None]

    def is_stalled(self, connection: Connection) -> bool: ...

    def request_echo(self, hop: Connection, peer: PeerName) -> None: ...


class NameCollisions:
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
        self._superseded_entries = 0
        # Whether this router's state comes from another machine, which may still run.
        self.is_moved = False
        # Called when another host with this router's name is known to run.
        self.on_own_collision: Callable[[], None] = lambda: None
        failover.on_peer_echo = self._refuse_newcomers

    def current_collisions(self) -> dict[PeerName, tuple[str, ...]]:
        """The addresses of hosts that share a name; for this host's own name, those of the others."""
        since = self._scheduler.now() - self._timing.collision_memory
        self._collisions = {name: entry for name, entry in self._collisions.items() if entry[0] > since}
        return {name: addresses for name, (_, addresses) in self._collisions.items()}

    def request_admission(self, new: Connection) -> None:
        """Admit a connection now, or once its incumbent has failed to answer. Raises MeshError."""
        hop = self._find_hop_to_incumbent(new)
        if hop is None or self._failover.is_stalled(hop):
            self._replace_incumbent(new)
            return
        self._newcomers[new] = hop
        self._scheduler.call_later(self._timing.incumbent_timeout, partial(self._end_wait, new))
        self._failover.request_echo(hop, new.name)

    def _find_hop_to_incumbent(self, new: Connection) -> Connection | None:
        assert new.features is not None
        router = self._router
        if (existing := router.connections.get(new.name)) is not None:
            return existing if _has_other_uid(existing, new) else None
        entry, hop = router.topology.get(new.name), router.routes.unicast_all.get(new.name)
        if MOVED_FEATURE not in new.features.raw or entry is None or hop is None or entry.uid in (0, new.features.uid):
            return None
        return router.connections.get(hop)

    def _replace_incumbent(self, new: Connection) -> None:
        existing = self._router.connections.get(new.name)
        if existing is not None and _has_other_uid(existing, new):
            # The peer must not leave the topology between its two connections.
            self._router.topology.hold(new.name)
            existing.close(MeshError(f"{new.label} was restarted"))
            self._router.topology.release(new.name)
        self._admit(new)

    def _end_wait(self, new: Connection) -> None:
        if self._newcomers.pop(new, None) is not None:
            new.resume_admission(self._replace_incumbent)

    def _refuse_newcomers(self, name: PeerName) -> None:
        for new, hop in [(new, hop) for new, hop in self._newcomers.items() if new.name == name and hop.active]:
            first_host = hop.remote[0] if hop.name == name else f"a host behind {hop.remote[0]}"
            self._refusals[RefusalReason.NAME_COLLISIONS] += 1
            self._record_collision(name, first_host, new.remote[0])
            if hop.name == name:
                _notify_peer(hop, new.remote[0], refused=False)
            _notify_peer(new, first_host, refused=True)
            new.close(
                NameCollisionError(f"peer names collision: {first_host} and {new.remote[0]} are both {new.label}")
            )

    def on_closed(self, connection: Connection) -> None:
        self._newcomers.pop(connection, None)
        for new, hop in self._newcomers.items():
            if hop is connection:
                self._scheduler.call_later(0.0, partial(self._end_wait, new))
        theirs = connection.features
        if theirs is not None and theirs.name == self._name and theirs.uid != self._router.topology.ourself.uid:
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


def _has_other_uid(one: Connection, other: Connection) -> bool:
    return one.features is not None and other.features is not None and one.features.uid != other.features.uid


def _notify_peer(connection: Connection, address: str, *, refused: bool) -> None:
    """Send the other host's address to a peer that understands the message."""
    assert connection.features is not None
    if has_extension(connection.features, COLLISION_EXTENSION):
        connection.send(ExtensionTag.NAME_COLLISION, bytes((refused,)) + address.encode())
