"""The authority's signed document, which lists the members of a mesh. Sans-IO.

    document  signature (64), a JSON object in UTF-8

Later releases add keys to the object and to its members. A router passes on the signed bytes, and the authority copies
unknown keys into the next document, so neither loses them. Source: docs/protocol/host-keys.md, "The document".
"""

import hashlib
import json
from base64 import b64decode, b64encode
from collections.abc import Iterable, Mapping
from typing import Any, NamedTuple

from mesh.base.names import InvalidPeerNameError, PeerName, format_peer_name, parse_peer_name
from mesh.session.signatures import KEY_BYTES, SIGNATURE_BYTES, PrivateKey, verify_signature
from weave_py.hosts.membership.statements import MembershipError, parse_label

_CONTEXT = b"weave mesh document 1\0"
# This holds about 7,000 members.
MAX_DOCUMENT_BYTES = 1 << 20
# The reserved group whose hosts are confined.
GUESTS = "guests"


class Member(NamedTuple):
    """The entry of a certified key. A host has several if it was invited again after a revocation or a new name."""

    key: bytes
    peer: PeerName
    name: str
    # Whether the authority's router has seen the host in the mesh.
    joined: bool = False
    # The addresses that its name had then. A guest may use no others.
    addresses: tuple[str, ...] = ()
    # This grows with each change of the name.
    renamed: int = 0
    # The groups, sorted.
    groups: tuple[str, ...] = ()
    # This grows with each change of the groups.
    regrouped: int = 0
    # The JSON keys of later releases.
    unknown: Mapping[str, object] = {}

    @property
    def id(self) -> tuple[bytes, PeerName]:
        return self.key, self.peer

    @property
    def is_guest(self) -> bool:
        return GUESTS in self.groups


Members = dict[tuple[bytes, PeerName], Member]


class Document(NamedTuple):
    """A version of the document. The default stands for none, and ranks below every signed one."""

    serial: int = 0
    members: Members = {}
    # The other JSON keys: those of features such as routes, and of later releases.
    sections: Mapping[str, object] = {}
    # The signature and the JSON text.
    encoded: bytes = b""

    @property
    def rank(self) -> tuple[int, bytes]:
        """The value by which the newer of two documents is the greater."""
        return self.serial, hashlib.sha256(self.encoded).digest()


def sign_document(authority: PrivateKey, previous: Document, members: Members) -> Document:
    """Return the successor of a document. Raises MembershipError if it is too large."""
    serial = previous.serial + 1
    content = {**previous.sections, "serial": serial, "members": list(map(_encode_member, members.values()))}
    text = json.dumps(content, separators=(",", ":")).encode()
    if SIGNATURE_BYTES + len(text) > MAX_DOCUMENT_BYTES:
        raise MembershipError(f"the list of members has no room for {len(members)} keys: revoke hosts that have left")
    return Document(serial, members, previous.sections, authority.sign(_CONTEXT, text) + text)


def verify_document(authority: bytes, encoded: bytes) -> Document | None:
    """Decode a document; None unless this authority has signed it, and it is well-formed."""
    signature, text = encoded[:SIGNATURE_BYTES], encoded[SIGNATURE_BYTES:]
    if len(encoded) > MAX_DOCUMENT_BYTES or not verify_signature(authority, _CONTEXT, text, signature):
        return None
    try:
        content = _require(json.loads(text), dict)
        serial = _require(content.pop("serial"), int)
        members = {each.id: each for each in map(_decode_member, _require(content.pop("members"), list))}
    except ValueError, KeyError, RecursionError, InvalidPeerNameError, MembershipError:
        return None
    return Document(serial, members, content, encoded) if 0 < serial < 1 << 64 else None


def merge_members(members: Members, others: Iterable[Member]) -> None:
    """Add what other versions of the document know. Nothing is undone, so two copies of an authority converge."""
    for other in others:
        member = members.setdefault(other.id, other)
        if other.renamed > member.renamed:
            member = member._replace(name=other.name, renamed=other.renamed)
        if (other.regrouped, other.groups) > (member.regrouped, member.groups):
            member = member._replace(groups=other.groups, regrouped=other.regrouped)
            if other.is_guest:
                member = member._replace(addresses=other.addresses)
        if other.joined and not member.joined:
            member = member._replace(joined=True, addresses=other.addresses)
        members[other.id] = member


def _encode_member(member: Member) -> dict[str, object]:
    fields = {"key": b64encode(member.key).decode(), "peer": format_peer_name(member.peer), "name": member.name}
    optional = {"joined": member.joined, "addresses": member.addresses, "renamed": member.renamed}
    optional |= {"groups": member.groups, "regrouped": member.regrouped}
    return {**member.unknown, **fields, **{key: value for key, value in optional.items() if value}}


def _decode_member(value: object) -> Member:
    fields: dict[str, Any] = _require(value, dict)
    if len(key := b64decode(_require(fields.pop("key"), str), validate=True)) != KEY_BYTES:
        raise ValueError("invalid key")
    return Member(
        key,
        parse_peer_name(_require(fields.pop("peer"), str)),
        parse_label(_require(fields.pop("name"), str)),
        _require(fields.pop("joined", False), bool),
        tuple(_require(address, str) for address in _require(fields.pop("addresses", []), list)),
        _require(fields.pop("renamed", 0), int),
        tuple(_require(group, str) for group in _require(fields.pop("groups", []), list)),
        _require(fields.pop("regrouped", 0), int),
        fields,
    )


def _require[T](value: object, kind: type[T]) -> T:
    if not isinstance(value, kind):
        raise ValueError(f"expected {kind.__name__}")
    return value
