"""Detects peer name collisions: two hosts with one name, usually clones of one machine.

A router that restarts gets a new UID and never reuses an old one. So if a peer returns with a UID that another had
replaced, there are two hosts. A router that is connected to both detects this and notifies them. The message is a u8
(1 if the connection is refused), followed by the other host's address.
"""

from collections import Counter, OrderedDict

from mesh.base.config import MeshConfig
from mesh.base.context import Context
from mesh.base.counters import RefusalReason
from mesh.base.errors import MeshError, NameCollisionError, ProtocolError
from mesh.base.names import PeerName, peer_label
from mesh.base.text import sanitise_text
from mesh.session.connection import Connection
from mesh.session.features import has_extension
from mesh.session.messages import ExtensionTag

COLLISION_EXTENSION = "namesake"
_MAX_NAMES, _MAX_UIDS, _ADDRESS_BYTES = 1024, 8, 100


class NameCollisions:
    """Remembers the replaced UIDs of each peer, and the names that several hosts have."""

    def __init__(self, config: MeshConfig, refusals: Counter[RefusalReason], context: Context) -> None:
        self._name, self._label = config.name, peer_label(config.name, config.nickname)
        self._scheduler, _, self._timing, _, self._log = context
        self._refusals = refusals
        self._previous_uids: OrderedDict[PeerName, list[int]] = OrderedDict()
        self._collisions: dict[PeerName, tuple[float, tuple[str, ...]]] = {}

    def current_collisions(self) -> dict[PeerName, tuple[str, ...]]:
        """The addresses of hosts that share a name; for this host's own name, those of the others."""
        since = self._scheduler.now() - self._timing.collision_memory
        self._collisions = {name: entry for name, entry in self._collisions.items() if entry[0] > since}
        return {name: addresses for name, (_, addresses) in self._collisions.items()}

    def replace_if_restarted(self, existing: Connection, new: Connection) -> bool:
        """If the new connection is from a later incarnation of the peer, close the existing one and return True.

        This end may not have noticed the end of the previous incarnation, if its host lost power. Raises
        NameCollisionError if the new connection is from another host.
        """
        assert existing.features is not None
        assert new.features is not None
        name, uid = new.name, new.features.uid
        if existing.features.uid == uid:
            return False
        if uid in self._previous_uids.get(name, ()):
            self._refusals[RefusalReason.NAME_COLLISIONS] += 1
            first_host, second_host = existing.remote[0], new.remote[0]
            self._record_collision(name, first_host, second_host)
            _notify_peer(existing, second_host, refused=False)
            _notify_peer(new, first_host, refused=True)
            raise NameCollisionError(f"peer names collision: {first_host} and {second_host} are both {new.label}")
        uids = self._previous_uids.pop(name, [])
        self._previous_uids[name] = [*uids[1 - _MAX_UIDS :], existing.features.uid]
        if len(self._previous_uids) > _MAX_NAMES:
            self._previous_uids.popitem(last=False)
        existing.close(MeshError(f"{new.label} was restarted"))
        return True

    def on_notice(self, payload: bytes) -> None:
        """Handle a peer's notice of another host with our name. Raises NameCollisionError if the peer refuses us."""
        if not 1 < len(payload) <= _ADDRESS_BYTES:
            raise ProtocolError(f"name collision notice with an address of {len(payload) - 1} bytes")
        address = sanitise_text(payload[1:].decode(errors="replace"))
        self._record_collision(self._name, address)
        text = f"peer names collision: {address} is {self._label} too"
        if payload[0]:
            raise NameCollisionError(text)
        self._log.error("%s; give one of the two hosts another --name", text)

    def _record_collision(self, name: PeerName, *addresses: str) -> None:
        if name in self._collisions or len(self._collisions) < _MAX_NAMES:
            self._collisions[name] = (self._scheduler.now(), addresses)


def _notify_peer(connection: Connection, address: str, *, refused: bool) -> None:
    """Send the other host's address to a peer that understands the message."""
    assert connection.features is not None
    if has_extension(connection.features, COLLISION_EXTENSION):
        connection.send(ExtensionTag.NAME_COLLISION, bytes((refused,)) + address.encode())
