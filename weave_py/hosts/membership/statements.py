"""The statements that an authority signs, and the credentials of a host. Sans-IO.

    certificate  signature (64), the host's public key (32), its peer name (6), its label (ASCII)
    revocation   signature (64), the host's public key (32), its peer name (6)
    credentials  the authority's public key (32), the host's private key (32), its certificate

No statement has a date, since edge hosts have bad clocks. Source: docs/protocol/host-keys.md.
"""

import hashlib
import re
from collections.abc import Iterable
from dataclasses import dataclass, field
from typing import NamedTuple

from linux.errors import HostError
from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes, peer_name_to_bytes
from mesh.session.signatures import KEY_BYTES, SIGNATURE_BYTES, PrivateKey, verify_signature

_CERTIFICATE_CONTEXT, _REVOCATION_CONTEXT = b"weave host certificate 1\0", b"weave host revocation 1\0"
_GUEST_CONTEXT = b"weave guest certificate 1\0"
_HOST_BYTES = KEY_BYTES + NAME_SIZE
_REVOCATION_BYTES = SIGNATURE_BYTES + _HOST_BYTES
_LABEL = re.compile(r"[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?")


class MembershipError(HostError):
    """A key, a label or a statement is unusable. The message is one line, and quotes no key."""


class Certificate(NamedTuple):
    """A certificate that the holder of `key` is the peer `name`."""

    key: bytes
    name: PeerName
    label: str
    encoded: bytes  # includes the signature
    # Whether the host was invited as a guest. 0.4.0, which could not confine it, takes such a signature for invalid.
    is_guest: bool = False


class Revocation(NamedTuple):
    """A statement that `key` admits nobody."""

    key: bytes
    name: PeerName  # identifies its holder for routers that have no link to it
    encoded: bytes


@dataclass(frozen=True, slots=True)
class Credentials:
    """A host's identity."""

    authority: bytes = field(repr=False)  # a public key
    seed: bytes = field(repr=False)  # the host's private key
    certificate: Certificate

    def encode(self) -> bytes:
        return self.authority + self.seed + self.certificate.encoded


def parse_label(text: str, kind: str = "host") -> str:
    """Return a host's label in lower case. It is also a DNS label (RFC 1123). Raises MembershipError."""
    if not text.isascii() or not _LABEL.fullmatch(text.lower()):
        # A long text may be a token that was pasted in the wrong place.
        shown = repr(text) if len(text) < 64 else f"of {len(text)} characters"
        raise MembershipError(f"invalid {kind} name {shown}: use up to 63 letters, digits and inner hyphens")
    return text.lower()


def sign_certificate(
    authority: PrivateKey, key: bytes, name: PeerName, label: str, *, is_guest: bool = False
) -> Certificate:
    body = key + peer_name_to_bytes(name) + label.encode()
    signature = authority.sign(_GUEST_CONTEXT if is_guest else _CERTIFICATE_CONTEXT, body)
    return Certificate(key, name, label, signature + body, is_guest)


def sign_revocation(authority: PrivateKey, certificate: Certificate) -> Revocation:
    body = certificate.key + peer_name_to_bytes(certificate.name)
    return Revocation(certificate.key, certificate.name, authority.sign(_REVOCATION_CONTEXT, body) + body)


def verify_certificate(authority: bytes, encoded: bytes) -> Certificate | None:
    """Decode a certificate; None unless this authority has signed it."""
    signature, body = encoded[:SIGNATURE_BYTES], encoded[SIGNATURE_BYTES:]
    for context in (_CERTIFICATE_CONTEXT, _GUEST_CONTEXT):
        if verify_signature(authority, context, body, signature):
            label = body[_HOST_BYTES:].decode("ascii", "replace")
            return Certificate(*_decode_host(body), label, encoded, is_guest=context == _GUEST_CONTEXT)
    return None


def verify_revocation(authority: bytes, encoded: bytes) -> Revocation | None:
    """Decode a revocation; None unless this authority has signed it."""
    signature, body = encoded[:SIGNATURE_BYTES], encoded[SIGNATURE_BYTES:]
    if not verify_signature(authority, _REVOCATION_CONTEXT, body, signature):
        return None
    return Revocation(*_decode_host(body), encoded)


def encode_revocations(revocations: Iterable[Revocation]) -> bytes:
    return b"".join(revocation.encoded for revocation in revocations)


def split_revocations(encoded: bytes) -> list[bytes]:
    return [encoded[start : start + _REVOCATION_BYTES] for start in range(0, len(encoded), _REVOCATION_BYTES)]


def format_fingerprint(key: bytes) -> str:
    """Return a short hash by which people can compare two public keys."""
    return hashlib.sha256(key).hexdigest()[:16]


def decode_credentials(encoded: bytes) -> Credentials:
    """Decode credentials, and check that their three parts belong together. Raises MembershipError."""
    authority, seed = encoded[:KEY_BYTES], encoded[KEY_BYTES : 2 * KEY_BYTES]
    certificate = verify_certificate(authority, encoded[2 * KEY_BYTES :])
    if certificate is None or certificate.key != PrivateKey(seed).public or not _LABEL.fullmatch(certificate.label):
        raise MembershipError("the host's key has no valid certificate: get a new token with 'weave invite'")
    return Credentials(authority, seed, certificate)


def _decode_host(body: bytes) -> tuple[bytes, PeerName]:
    return body[:KEY_BYTES], peer_name_from_bytes(body[KEY_BYTES:_HOST_BYTES])
