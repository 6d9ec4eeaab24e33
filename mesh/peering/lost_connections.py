"""What a router remembers of a closed connection, so that the next one can replace it at the peer."""

from typing import NamedTuple

from mesh.session.connection import Connection

# A replacing connection gets a lower uid than the old one. Below this bound, its uid would be easy to guess.
_MIN_UID_BOUND = 1 << 40


class LostConnection(NamedTuple):
    """A closed connection that the peer may still hold, so that it would refuse a new one as a duplicate.

    Weave Net 2.8 prefers the new connection only if its uid is below `uid_bound`; 0 means no bound.
    """

    uid: int = 0
    uid_bound: int = 0
    expires_at: float = 0.0
    # Why we close it, if it is still open when the new one is ready.
    reason: str = "replaced, since it did not answer"

    @classmethod
    def describe(cls, connection: Connection, expires_at: float) -> "LostConnection":
        # Choosing a lower uid delays the handshake, which is needless if the peer closed the connection itself.
        bound = 0 if connection.ended_by_peer or connection.uid < _MIN_UID_BOUND else connection.uid
        return cls(connection.uid, bound, expires_at)
