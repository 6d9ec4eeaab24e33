"""The token that `weave invite` prints, and the grant for which `weave join` exchanges it. Sans-IO.

Both have a prefix and, in the frame of `weave_py.shared.config.tokens`, fields of a u16 size and bytes:

    weavehost2-  token: the name, the secret, the inviter's peer name, the authority's public key, and the peers
    weavehost1-  grant: the label, the password, the credentials, the peers, and the value of each of `MESH_FLAGS`

Peers are separated by spaces. The authority and the credentials are empty in a mesh without keys. Later releases may
append fields. The values end up in the host's configuration, so a grant names no flag, and each value is checked.
0.4.0 printed the grant itself. Source: docs/protocol/host-keys.md, "Invitations".
"""

import hashlib
import io
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from nacl.exceptions import CryptoError
from nacl.secret import SecretBox

from mesh.base.names import NAME_SIZE, PeerName, peer_name_from_bytes, peer_name_to_bytes
from weave_py.hosts.membership.statements import Credentials, MembershipError, decode_credentials, parse_label
from weave_py.shared.arguments.fields import Flag
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.tokens import FramingError, decode_frame, encode_frame, normalize_address, strip_pasted

TOKEN_PREFIX, GRANT_PREFIX = "weavehost2-", "weavehost1-"
SECRET_BYTES = 32
# The flags in which all hosts must agree. Their order is part of the format.
MESH_FLAGS: tuple[Flag[Any], ...] = (
    Flags.ipalloc_range,
    Flags.ipalloc_default_subnet,
    Flags.ipalloc_range6,
    Flags.family_order,
    Flags.dns_domain,
    Flags.port,
)
_SIZE_BYTES = 2
_MALFORMED = "the token is malformed: get a new one with 'weave invite'"
_VALUE = re.compile(r"[\w.,:/-]*")


class IncompleteTokenError(MembershipError):
    """The text is at most the beginning of a token."""


@dataclass(frozen=True, slots=True)
class Grant:
    """All that a host needs to join."""

    label: str
    password: bytes = field(repr=False)
    credentials: Credentials | None
    peers: tuple[str, ...]  # as `HOST:PORT`
    flags: Mapping[Flag[Any], str]  # those of `MESH_FLAGS` that the mesh sets


@dataclass(frozen=True, slots=True)
class Token:
    """An invitation as its hosts get it."""

    name: str
    secret: bytes = field(repr=False)  # `SECRET_BYTES` random bytes
    inviter: PeerName
    authority: bytes
    peers: tuple[str, ...]

    @property
    def proof_key(self) -> bytes:
        """The key that the inviter's router gets. The grants cannot be read with it."""
        return self._derive_key(b"weave proof key")

    def encrypt_grant(self, grant: Grant) -> bytes:
        return bytes(SecretBox(self._derive_key(b"weave grant key")).encrypt(encode_grant(grant).encode()))

    def decrypt_grant(self, encrypted: bytes) -> Grant | None:
        """Return None unless the grant is for this token. Raises MembershipError if it is malformed."""
        try:
            text = SecretBox(self._derive_key(b"weave grant key")).decrypt(encrypted).decode(errors="replace")
        except CryptoError:
            return None
        grant = _decode_grant(text)
        # Whoever has seen the token can encrypt a grant, but cannot lead the host into another mesh with it.
        return grant if (grant.credentials.authority if grant.credentials else b"") == self.authority else None

    def _derive_key(self, purpose: bytes) -> bytes:
        return hashlib.blake2b(key=self.secret, person=purpose, digest_size=SecretBox.KEY_SIZE).digest()


def encode_token(token: Token) -> str:
    inviter, peers = peer_name_to_bytes(token.inviter), " ".join(token.peers).encode()
    return _encode_fields(TOKEN_PREFIX, token.name.encode(), token.secret, inviter, token.authority, peers)


def encode_grant(grant: Grant) -> str:
    credentials = grant.credentials.encode() if grant.credentials else b""
    texts = (" ".join(grant.peers), *(grant.flags.get(flag, "") for flag in MESH_FLAGS))
    return _encode_fields(GRANT_PREFIX, grant.label.encode(), grant.password, credentials, *map(str.encode, texts))


def decode_token(given: str) -> Token | Grant:
    """Decode a token, which may be wrapped or in quotes. That of 0.4.0 is a grant. Raises MembershipError."""
    if (text := strip_pasted(given)).startswith(GRANT_PREFIX):
        return _decode_grant(text)
    if re.match(r"weave[0-9]+-", text):
        raise MembershipError("the token is for a cluster: give it to 'kubectl weave cluster join'")
    if re.match(r"weavehost[0-9]+-", text) and not text.startswith(TOKEN_PREFIX):
        raise MembershipError("the token is of a later release: upgrade this host")
    name, secret, inviter, authority, peers = _decode_fields(TOKEN_PREFIX, text, 5)
    if (len(secret), len(inviter)) != (SECRET_BYTES, NAME_SIZE):
        raise MembershipError(_MALFORMED)
    return Token(_parse_name(name), secret, peer_name_from_bytes(inviter), authority, _parse_peers(peers))


def _decode_grant(text: str) -> Grant:
    label, password, key, peers, *values = _decode_fields(GRANT_PREFIX, text, 4 + len(MESH_FLAGS))
    flags = {flag: value.decode(errors="replace") for flag, value in zip(MESH_FLAGS, values, strict=True) if value}
    name, addresses = _parse_name(label), _parse_peers(peers)
    if Flags.ipalloc_range not in flags or not all(map(_VALUE.fullmatch, flags.values())):
        raise MembershipError(_MALFORMED)
    return Grant(name, check_password(password), decode_credentials(key) if key else None, addresses, flags)


def check_password(password: bytes) -> bytes:
    """Return a password if it can be one line of `--password-file`. Raises MembershipError."""
    if not password.strip() or not re.fullmatch(rb"[^\0\r\n]{1,4096}", password):
        raise MembershipError("the mesh's password is not one line of text: replace it with 'weave password rotate'")
    return password


def _parse_name(encoded: bytes) -> str:
    return parse_label(encoded.decode(errors="replace"))


def _parse_peers(encoded: bytes) -> tuple[str, ...]:
    peers = tuple(encoded.decode(errors="replace").split(" "))
    if peers != tuple(map(normalize_address, peers)):
        raise MembershipError(_MALFORMED)
    return peers


def _encode_fields(prefix: str, *fields: bytes) -> str:
    return encode_frame(prefix, b"".join(len(each).to_bytes(_SIZE_BYTES) + each for each in fields))


def _decode_fields(prefix: str, text: str, count: int) -> list[bytes]:
    """Return the first fields; those that are missing are empty."""
    try:
        body = io.BytesIO(decode_frame(prefix, text))
    except FramingError as error:
        kind = IncompleteTokenError if error.is_incomplete else MembershipError
        raise kind(f"{error}: copy the whole line that 'weave invite' prints") from None
    return [body.read(int.from_bytes(body.read(_SIZE_BYTES))) for _ in range(count)]
