"""Fuzz targets for the token, the grant and the request of an invitation. The frame is fuzzed with the clusters'."""

from functools import partial

from mesh.base.names import PeerName
from tests.fuzz.target import Target
from weave_py.hosts.invitations.book import Invitation, InvitationBook, Seat
from weave_py.hosts.invitations.relay import InvitationRelay
from weave_py.hosts.invitations.wire import build_request
from weave_py.hosts.membership.statements import MembershipError
from weave_py.hosts.membership.token import GRANT_PREFIX, TOKEN_PREFIX, decode_token
from weave_py.shared.config.tokens import encode_frame

_GRANT = b"\0\6laptop\0\2pw\0\0\0\x08hub:6783\0\x0c10.32.0.0/12"
_TOKEN = b"\0\6laptop\0\x20" + bytes(32) + b"\0\6peer-1\0\0\0\x08hub:6783"
_REQUEST = b"\0" + build_request(PeerName(1), b"key", b"p" * 32).encode()


def _decode_body(prefix: str, body: bytes) -> None:
    decode_token(encode_frame(prefix, body[:60_000]))


def _answer_message(message: bytes) -> None:
    book = InvitationBook("", lambda name: False)
    book.add_seat(Invitation("laptop", b"key".hex(), 0, 1), Seat("laptop", 0, "00"), is_new_key=True)
    InvitationRelay(PeerName(1), lambda request, _: book.claim_seat(request, 0)).on_unicast(PeerName(2), message)


TARGETS = {
    "grant": Target(partial(_decode_body, GRANT_PREFIX), (MembershipError,), [_GRANT]),
    "token": Target(partial(_decode_body, TOKEN_PREFIX), (MembershipError,), [_TOKEN]),
    "request": Target(_answer_message, (), [_REQUEST]),
}
