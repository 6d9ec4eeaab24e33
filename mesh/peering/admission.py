"""Admits a peer after its handshake: checks its name, duplicates and the connection limit, and prepares the overlay.

Of two connections to one peer, that with the lower UID stays. But a new one replaces a connection that is punched,
stalled, unencrypted, or named in its feature `Replaces`. Unlike in Weave Net, the peer then gets the full state again.

With twice `--mesh-degree` neighbours, a router refuses a weave_py peer that a relay reaches, unless that peer has
restarted or was recently a neighbour. Any other peer behind a dead relay is refused until the relay's links time out.
Source: docs/protocol/handshake.md, "Adding a connection".
"""

from mesh.base.config import Limits, MeshConfig
from mesh.base.errors import DuplicateError, MeshError, MeshFullError
from mesh.base.interfaces import ConnectionEvents, ConnectionParams, Overlay, OverlayError
from mesh.base.names import peer_label
from mesh.session.connection import Connection
from mesh.session.messages import ExtensionTag
from mesh.topology.peers import PeerEntry

# The feature that names the connection which a new one replaces. The receiver may not know yet that it is dead.
REPLACES_FEATURE = "Replaces"


class PermanentError(MeshError):
    """The address leads to ourselves, or to a peer with our name, so it is not dialled again."""


class SelfConnectionError(PermanentError):
    """The address leads to ourselves."""


def break_tie(existing_uid: int, new_uid: int) -> tuple[bool, bool]:
    """Which of two connections to one peer stay. The lower uid wins, so both ends agree; with equal uids both end."""
    return existing_uid < new_uid, new_uid < existing_uid


def check_identity(connection: Connection, ours: PeerEntry) -> None:
    """Raises PermanentError if the peer has our name."""
    features = connection.features
    assert features is not None
    if features.name != ours.name:
        return
    if features.uid == ours.uid:
        raise SelfConnectionError("cannot connect to ourself")
    ourselves = peer_label(ours.name, ours.nickname)
    raise PermanentError(f'local "{ourselves}" and remote "{connection.label}" peer names collision')


def is_abandoned(existing: Connection, connection: Connection, silent_since: float) -> bool:
    """Whether the peer dials the same way again, and its pending connection has been silent since that time.

    If our half of that handshake was lost, the peer never learned the UID, and cannot name it as replaced.
    """
    is_same_way = (existing.remote[0], existing.local) == (connection.remote[0], connection.local)
    return is_same_way and not (existing.outbound or existing.established) and existing.last_received_at <= silent_since


def check_duplicate(connection: Connection, existing: Connection, ours: PeerEntry, *, stalled: bool) -> None:
    """Close the existing connection to the same peer if it loses. Raises MeshError if the new one does."""
    ourselves = peer_label(ours.name, ours.nickname)
    error: MeshError = DuplicateError(f"Multiple connections to {connection.label} added to {ourselves}")
    keep_existing, keep_new = break_tie(existing.uid, connection.uid)
    if existing.punched != connection.punched:
        keep_existing, keep_new = connection.punched, existing.punched
        error = MeshError("replaced by a TCP connection")
    elif connection.features is not None and connection.features.raw.get(REPLACES_FEATURE) == str(existing.uid):
        keep_existing, keep_new = False, True
    elif stalled:
        keep_existing, keep_new, error = False, True, MeshError("replaced, since it did not answer")
    elif existing.session_key is None and connection.session_key is not None:
        keep_existing, keep_new, error = False, True, MeshError("replaced by an encrypted connection")
    if not keep_existing:
        existing.close(error)
    if not keep_new:
        raise error


def check_room(connection: Connection, neighbours: int, config: MeshConfig, limits: Limits, *, relayed: bool) -> None:
    """Check that there is room for a connection.

    Raises MeshError beyond the connection limit, or beyond `--mesh-degree` if the peer is `relayed` already.
    """
    if config.is_at_limit(neighbours):
        raise MeshError(f"Connection limit reached ({config.conn_limit})")
    degree = config.mesh_degree
    if degree is None or connection.outbound or connection.is_weave_net:
        return
    limit = degree * limits.degree_slack
    if neighbours >= limit and relayed:
        raise MeshError(f"Connection limit reached ({limit} of --mesh-degree {degree})")


def check_membership(connection: Connection, members: int, limits: Limits) -> None:
    """Raise MeshFullError if the mesh has no room for a new peer, and tell that peer."""
    if members >= limits.members:
        if not connection.is_weave_net:
            connection.send(ExtensionTag.MESH_FULL, limits.members.to_bytes(4, "big"))
        raise MeshFullError(limits.members)


def prepare_overlay(connection: Connection, overlay: Overlay, events: ConnectionEvents, config: MeshConfig) -> None:
    """Give the connection its data path. Raises MeshError."""
    features = connection.features
    assert features is not None
    # Frames stay unencrypted only if both ends have the other in a trusted subnet.
    trusted = features.trusted and config.trusts(connection.remote[0])
    params = ConnectionParams(
        remote=features.name,
        remote_nickname=features.nickname,
        connection_uid=connection.uid,
        session_key=None if trusted else connection.session_key,
        local_address=connection.local,
        remote_address=connection.remote,
        outbound=connection.outbound,
        features=features.raw,
        punched=connection.punched,
    )
    connection.encrypted_overlay = params.session_key is not None
    try:
        connection.overlay = overlay.prepare_connection(params, events)
    except OverlayError as error:
        raise MeshError(str(error)) from error
