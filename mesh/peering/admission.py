"""Why a router refuses a peer: it has our name, its connection is a duplicate, or the connection limit is reached.

Source: docs/protocol/handshake.md, "Adding a connection".
"""

from mesh.base.config import Limits, MeshConfig
from mesh.base.errors import MeshError
from mesh.base.names import peer_label
from mesh.session.connection import Connection
from mesh.topology.peers import Entry

# The feature that names the connection which a new one replaces: dead for the sender, perhaps not yet for the receiver.
REPLACES_FEATURE = "Replaces"


class NeverAgainError(MeshError):
    """The address leads to ourselves, or to a peer with our name: it is not dialled again."""


class SelfConnectionError(NeverAgainError):
    """The address leads to ourselves."""


def duplicates_kept(existing: int, new: int) -> tuple[bool, bool]:
    """Decide between two connections to one peer by their uids: (existing one stays, new one stays).

    The lower uid wins, so both ends decide alike; with equal uids both connections end. Source:
    docs/protocol/handshake.md, "Adding a connection".
    """
    return existing < new, new < existing


def check_identity(connection: Connection, ours: Entry) -> None:
    """Raises NeverAgainError if the peer has our name."""
    features = connection.features
    assert features is not None
    if features.name != ours.name:
        return
    if features.uid == ours.uid:
        raise SelfConnectionError("cannot connect to ourself")
    ourselves = peer_label(ours.name, ours.nickname)
    raise NeverAgainError(f'local "{ourselves}" and remote "{connection.label}" peer names collision')


def check_duplicate(connection: Connection, existing: Connection, ours: Entry) -> None:
    """Close the existing connection to the same peer if it loses. Raises MeshError if the new one does."""
    error = MeshError(f"Multiple connections to {connection.label} added to {peer_label(ours.name, ours.nickname)}")
    keep_existing, keep_new = duplicates_kept(existing.uid, connection.uid)
    if connection.features is not None and connection.features.raw.get(REPLACES_FEATURE) == str(existing.uid):
        keep_existing, keep_new = False, True
    if not keep_existing:
        existing.close(error)
    if not keep_new:
        raise error


def check_room(connection: Connection, neighbours: int, config: MeshConfig, limits: Limits, *, relayed: bool) -> None:
    """Raises MeshError beyond the connection limit, or beyond `--mesh-degree` if the peer is `relayed` already."""
    if config.conn_limit and neighbours >= config.conn_limit:
        raise MeshError(f"Connection limit reached ({config.conn_limit})")
    degree = config.mesh_degree
    if degree is None or connection.outbound or not connection.speaks_summaries:
        return
    enough = degree * limits.degree_slack
    if neighbours >= enough and relayed:
        raise MeshError(f"Connection limit reached ({enough} of --mesh-degree {degree})")
