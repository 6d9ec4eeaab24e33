"""Sends the unicasts of NAT traversal, and chooses the neighbour that relays them: the rendezvous."""

from random import Random

from mesh.base.names import PeerName
from mesh.nat.wire import NAT_CHANNEL, MessageKind
from mesh.session.connection import Connection
from mesh.session.messages import Tag, encode_gossip_unicast
from mesh.topology.local_router import LocalRouter


def send_on_connection(
    router: LocalRouter, connection: Connection, destination: PeerName, kind: MessageKind, body: bytes
) -> None:
    """Send a message to the neighbour on this connection, or through it to another peer."""
    unicast = encode_gossip_unicast(NAT_CHANNEL, router.config.name, destination, bytes((kind,)) + body)
    connection.send(Tag.GOSSIP_UNICAST, unicast)


def choose_rendezvous(router: LocalRouter, peer: PeerName, rng: Random) -> Connection | None:
    """Return the connection on which to reach a peer: to a common neighbour, or else to the next hop.

    The route is only the last choice, since it may be the very link that has gone silent. TCP is preferred because a
    gateway's reboot takes all punched links at once. The draw is random, so that a retry avoids a dying rendezvous.
    """
    entry, ours = router.topology.get(peer), router.topology.ourself.links
    theirs = set() if entry is None else set(entry.links).difference(entry.pending)
    common = [
        connection
        for name, connection in router.connections.items()
        if name in theirs and name in ours and connection.established
    ]
    if common:
        return rng.choice([connection for connection in common if not connection.punched] or common)
    hop = router.fresh_routes().unicast_all.get(peer)
    return None if hop is None else router.connections.get(hop)
