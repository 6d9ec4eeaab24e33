"""Echo messages: gossip unicasts that show whether a peer's router answers, directly or through a relay.

    u8 kind, then the name of the peer whose link is in doubt

Our routers answer a request on the connection that brought it. For Weave Net, we address the
reply to ourselves, and the neighbour relays it back. Source: docs/protocol/failover.md, "Echo".
"""

from mesh.base.errors import ProtocolError
from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes, peer_name_to_bytes
from mesh.base.probing import ProbeKind

ECHO_CHANNEL = "echo"


def encode_echo(kind: ProbeKind, peer: PeerName) -> bytes:
    return bytes((kind,)) + peer_name_to_bytes(peer)


def decode_echo(message: bytes) -> tuple[ProbeKind, PeerName]:
    """Return the kind and the peer. Raises ProtocolError."""
    if len(message) != 1 + NAME_SIZE or message[0] not in tuple(ProbeKind):
        raise ProtocolError(f"malformed echo message of {len(message)} bytes")
    return ProbeKind(message[0]), peer_name_from_bytes(message[1:])
