"""The token that `cluster invite` prints: an invitation's secret, who has issued it, and where that cluster listens.

    weave2-  and, in the frame of `weave_py.shared.config.tokens`: mesh id (8), secret (32), the inviter's key (32),
    texts (u8 size and ASCII): the name, then the addresses, an empty text, bytes of later releases

No error quotes a token. Source: docs/protocol/clusters.md, "Token".
"""

import io
import re
from dataclasses import dataclass, field
from typing import Annotated

from weave_py.kubernetes.clusters.names import ClusterError, check_cluster_name, quote_value
from weave_py.shared.config.tokens import FramingError, decode_frame, encode_frame, normalize_address, strip_pasted

MESH_ID_BYTES, SECRET_BYTES, KEY_BYTES = 8, 32, 32
MAX_ADDRESSES = 8

_PREFIX, _RETIRED_PREFIX = "weave2-", "weave1-"
_REMEDY = "copy the whole line that 'kubectl weave cluster invite' prints"


@dataclass(frozen=True, slots=True)
class Token:
    """An invitation to a set of clusters. `addresses` are `HOST:PORT` of the cluster `inviter`."""

    mesh_id: bytes
    secret: bytes = field(repr=False)
    inviter: str
    addresses: tuple[str, ...]
    inviter_key: bytes


def parse_address(text: str, default_port: int = 0) -> str:
    """Return the canonical `HOST:PORT` of a name or an address, with an optional port. Raises ClusterError."""
    if address := normalize_address(text, default_port):
        return address
    raise ClusterError(f"invalid address {quote_value(text)}: give HOST or HOST:PORT, such as 203.0.113.7:30783")


Address = Annotated[str, parse_address]
Key = Annotated[bytes, (KEY_BYTES,)]


def encode_token(token: Token) -> str:
    texts = b"".join(bytes((len(text),)) + text.encode() for text in (token.inviter, *token.addresses, ""))
    body = token.mesh_id + token.secret + token.inviter_key + texts
    return encode_frame(_PREFIX, body)


def decode_token(given: str) -> Token:
    """Decode a token, which may be wrapped, in quotes, or after a byte order mark. Raises ClusterError."""
    text = strip_pasted(given)
    if text.startswith(_RETIRED_PREFIX):
        raise ClusterError("the token's format is no longer accepted: upgrade the inviting cluster, and invite again")
    if re.match(r"weave[0-9]+-", text) and not text.startswith(_PREFIX):
        raise ClusterError("the token is of a later release: upgrade this cluster's weave-net")
    try:
        body = io.BytesIO(decode_frame(_PREFIX, text))
    except FramingError as error:
        raise ClusterError(f"{error}: {_REMEDY}") from None
    mesh_id, secret, key = map(body.read, (MESH_ID_BYTES, SECRET_BYTES, KEY_BYTES))
    texts: list[str] = []
    while len(texts) <= MAX_ADDRESSES + 1 and (size := int.from_bytes(body.read(1))):
        texts.append(body.read(size).decode("ascii", "replace"))
    try:
        inviter, addresses = check_cluster_name("".join(texts[:1])), tuple(map(parse_address, texts[1:]))
    except ClusterError:
        inviter, addresses = "", ()
    if not 0 < len(addresses) <= MAX_ADDRESSES:
        raise ClusterError("the token is malformed: get a new one with 'kubectl weave cluster invite'")
    return Token(mesh_id, secret, inviter, addresses, key)
