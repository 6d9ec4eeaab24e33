"""Carries a new host's request from the mesh's port to the inviter, and the response back. Sans-IO.

The host's connection stays a pending handshake, so the limits and the timeout of those apply to it. A member that
relays keeps nothing beyond that connection. Source: docs/protocol/host-keys.md, "Invitations".
"""

import contextlib
from collections.abc import Callable
from functools import partial

from mesh.base.errors import ProtocolError
from mesh.base.interfaces import Gossip, Gossiper, GossipError
from mesh.base.names import PeerName
from mesh.session.connection import Connection
from weave_py.hosts.invitations.wire import REQUEST_BYTES, JoinRequest, Status, decode_request, encode_response

CHANNEL = "invitations"
_REQUEST, _RESPONSE = b"\0", b"\1"

Respond = Callable[[bytes], None]


class InvitationRelay(Gossiper):
    """Passes the requests of invited hosts to their inviter.

    `answer` gets each request for this router, and a function that sends its response.
    """

    gossip_channel: Gossip

    def __init__(self, ourself: PeerName, answer: Callable[[JoinRequest, Respond], None]) -> None:
        self._ourself, self._answer = ourself, answer
        self._waiting: dict[Connection, JoinRequest] = {}

    def accept_invitee(self, connection: Connection) -> Callable[[bytes], None]:
        """Return the receiver of a connection's bytes, which raises ProtocolError."""
        received = bytearray()

        def receive(chunk: bytes) -> None:
            received.extend(chunk)
            if len(received) >= REQUEST_BYTES:
                if (request := decode_request(bytes(received))) is None:
                    raise ProtocolError("malformed request for an invitation")
                self._route_request(connection, request)

        return receive

    def _route_request(self, connection: Connection, request: JoinRequest) -> None:
        if request.inviter == self._ourself:
            self._answer(request, connection.answer_invitee)
            return
        self._waiting = {other: each for other, each in self._waiting.items() if not other.closed}
        try:
            self.gossip_channel.unicast(request.inviter, _REQUEST + request.encode())
        except GossipError:
            connection.answer_invitee(encode_response(Status.UNREACHABLE))
        else:
            self._waiting[connection] = request

    def on_unicast(self, sender: PeerName, message: bytes) -> None:
        kind, request = message[:1], decode_request(message[1 : 1 + REQUEST_BYTES])
        if request is not None and kind == _REQUEST:
            self._answer(request, partial(self._return_response, sender, request))
        elif request is not None and kind == _RESPONSE and sender == request.inviter:
            for connection in [connection for connection, each in self._waiting.items() if each == request]:
                del self._waiting[connection]
                connection.answer_invitee(message[1 + REQUEST_BYTES :])

    def _return_response(self, member: PeerName, request: JoinRequest, response: bytes) -> None:
        # The host asks again.
        with contextlib.suppress(GossipError):
            self.gossip_channel.unicast(member, _RESPONSE + request.encode() + response)
