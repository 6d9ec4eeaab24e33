"""Counters of refused calls and data: `Router.Guards` in the report, `weave_mesh_guards_total` in metrics."""

from collections import Counter
from enum import StrEnum


class Guard(StrEnum):
    """Something that a caller or peer did and the router refused."""

    # Callers whose connection ended before the handshake was complete.
    CALLERS_REFUSED = "callers-refused"
    # Callers that had been silent longest and were dropped for new ones.
    CALLERS_REPLACED = "callers-replaced"
    # Calls beyond the rate allowed for one source.
    CALLS_REFUSED = "calls-refused"
    # Handshakes whose versions or features were changed on the way.
    VERSIONS_LOWERED = "versions-lowered"
    # Connections from a second host with a peer's name.
    NAMESAKES_REFUSED = "namesakes-refused"
    # Peers in gossip beyond the limit of known peers.
    PEERS_REFUSED = "peers-refused"
    # States of nodes that did not fit into the view of the mesh.
    VIEWS_REFUSED = "views-refused"
    # Connections of peers that ended because of a malformed message, or one beyond a limit.
    MESSAGES_REFUSED = "messages-refused"
    # Connections that ended because the peer did not read what it was sent.
    SLOW_PEERS = "slow-peers"
    # Password changes that were malformed, could not be stored, or came over an unencrypted connection.
    CHANGES_REFUSED = "changes-refused"


def counters() -> Counter[Guard]:
    """All of them, at zero."""
    return Counter(dict.fromkeys(Guard, 0))
