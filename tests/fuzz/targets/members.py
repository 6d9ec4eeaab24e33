"""Fuzz targets for the authority's document. The second signs its input, since no forgery reaches the JSON parser."""

from functools import partial

from mesh.base.names import PeerName
from mesh.session.signatures import PrivateKey
from tests.fuzz.target import Target
from weave_py.hosts.membership.document import Document, Member, sign_document, verify_document
from weave_py.hosts.membership.members.listing import Presence, describe_members

_AUTHORITY = PrivateKey(bytes(32))
_MEMBER = Member(bytes(32), PeerName(1), "hub", True, ("10.32.0.1",), 5, ("servers",), 6, {"owner": "ann"})
_SIGNED = sign_document(_AUTHORITY, Document(sections={"rules": ""}), {_MEMBER.id: _MEMBER}).encoded


def _decode_text(text: bytes) -> None:
    if document := verify_document(_AUTHORITY.public, _AUTHORITY.sign(b"weave mesh document 1\0", text) + text):
        describe_members(document.members.values(), (), Presence({}, (), {}))
        successor = verify_document(_AUTHORITY.public, sign_document(_AUTHORITY, document, document.members).encoded)
        assert successor is not None and successor.members.keys() == document.members.keys()


TARGETS = {
    "document": Target(partial(verify_document, _AUTHORITY.public), (), [_SIGNED]),
    "text": Target(_decode_text, (), [_SIGNED[64:]]),
}
