"""The token that `weave invite` prints: all that a host needs to join. Sans-IO.

    weavehost1-  and, in the frame of `weave_py.config.tokens`, fields of a u16 size and bytes: the label, the password,
    the credentials, the peers (separated by spaces), and the value of each of `MESH_FLAGS`

The credentials are empty in a mesh without keys. Later releases may append fields. The values end up in the host's
configuration, so a token names no flag, and each value is checked. Source: docs/protocol/host-keys.md, "Token".
"""

import io
import re
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from weave_py.arguments.fields import Flag
from weave_py.config.flags import Flags
from weave_py.config.tokens import FramingError, decode_frame, encode_frame, normalize_address, strip_pasted
from weave_py.membership.statements import Credentials, MembershipError, decode_credentials, parse_label

PREFIX = "weavehost1-"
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
_VALUE = re.compile(r"[\w.,:/-]*")


class IncompleteTokenError(MembershipError):
    """The text is at most the beginning of a token."""


@dataclass(frozen=True, slots=True)
class Token:
    """`peers` are `HOST:PORT`. `flags` has those of `MESH_FLAGS` that the mesh sets."""

    label: str
    password: bytes = field(repr=False)
    credentials: Credentials | None
    peers: tuple[str, ...]
    flags: Mapping[Flag[Any], str]


def encode_token(token: Token) -> str:
    credentials = token.credentials.encode() if token.credentials else b""
    texts = (" ".join(token.peers), *(token.flags.get(flag, "") for flag in MESH_FLAGS))
    fields = (token.label.encode(), token.password, credentials, *map(str.encode, texts))
    return encode_frame(PREFIX, b"".join(len(each).to_bytes(_SIZE_BYTES) + each for each in fields))


def decode_token(given: str) -> Token:
    """Decode a token, which may be wrapped or in quotes. Raises MembershipError."""
    body = io.BytesIO(_decode_body(strip_pasted(given)))

    def read_field() -> bytes:
        return body.read(int.from_bytes(body.read(_SIZE_BYTES)))

    def read_text() -> str:
        return read_field().decode(errors="replace")

    label, password, key, peers = parse_label(read_text()), read_field(), read_field(), tuple(read_text().split(" "))
    flags = {flag: text for flag in MESH_FLAGS if (text := read_text())}
    has_valid_flags = Flags.ipalloc_range in flags and all(map(_VALUE.fullmatch, flags.values()))
    if not (has_valid_flags and peers == tuple(map(normalize_address, peers))):
        raise MembershipError("the token is malformed: get a new one with 'weave invite'")
    return Token(label, check_password(password), decode_credentials(key) if key else None, peers, flags)


def check_password(password: bytes) -> bytes:
    """Return a password if it can be one line of `--password-file`. Raises MembershipError."""
    if not password.strip() or not re.fullmatch(rb"[^\0\r\n]{1,4096}", password):
        raise MembershipError("the mesh's password is not one line of text: replace it with 'weave password rotate'")
    return password


def _decode_body(text: str) -> bytes:
    if re.match(r"weave[0-9]+-", text):
        raise MembershipError("the token is for a cluster: give it to 'kubectl weave cluster join'")
    if re.match(r"weavehost[0-9]+-", text) and not text.startswith(PREFIX):
        raise MembershipError("the token is of a later release: upgrade this host")
    try:
        return decode_frame(PREFIX, text)
    except FramingError as error:
        kind = IncompleteTokenError if error.is_incomplete else MembershipError
        raise kind(f"{error}: copy the whole line that 'weave invite' prints") from None
