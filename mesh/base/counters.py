"""Refusal counters: `Router.Guards` in the report, `weave_mesh_guards_total` in metrics."""

from collections import Counter
from enum import StrEnum


class RefusalReason(StrEnum):
    """A reason for which the router refused a connection or a message. The values are the report's keys."""

    # Inbound connections that ended before the handshake was complete.
    CALLERS_REFUSED = "callers-refused"
    # Pending handshakes that had been silent longest and were evicted for new ones.
    CALLERS_REPLACED = "callers-replaced"
    # Inbound connections beyond the rate limit of their source.
    CALLS_REFUSED = "calls-refused"
    # Handshakes whose versions or features were altered in transit.
    VERSIONS_LOWERED = "versions-lowered"
    # Name collisions: connections from a second host with a peer's name.
    NAME_COLLISIONS = "namesakes-refused"
    # Peers in gossip beyond the limit of known peers.
    PEERS_REFUSED = "peers-refused"
    # States of nodes that did not fit into the mesh monitor.
    MONITOR_STATES_REFUSED = "views-refused"
    # Connections of peers that ended because of a malformed message, or one beyond a limit.
    MESSAGES_REFUSED = "messages-refused"
    # Connections that ended because the peer did not read what it was sent.
    SLOW_PEERS = "slow-peers"
    # Password changes that were malformed, could not be stored, or came over an unencrypted connection.
    CHANGES_REFUSED = "changes-refused"
    # Messages of NAT traversal that were malformed, and offers beyond the rate limit.
    TRAVERSAL_REFUSED = "traversal-refused"


def zeroed_counters() -> Counter[RefusalReason]:
    return Counter(dict.fromkeys(RefusalReason, 0))
