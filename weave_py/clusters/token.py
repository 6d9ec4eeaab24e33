"""The token that `cluster invite` prints: an invitation's secret, who has issued it, and where that cluster listens.

    weave2-  and base64url without padding of:
    u16 size of all, mesh id (8), secret (32), the inviter's key (32; not after weave1-), texts (u8 size and ASCII): the
    name, then the addresses, an empty text, bytes of later releases, CRC-32 of all before

No error quotes a token. Source: docs/protocol/clusters.md, "Token".
"""

import base64
import io
import re
import zlib
from dataclasses import dataclass, field
from ipaddress import ip_address
from typing import Annotated

from weave_py.clusters.names import ClusterError, check_cluster_name, quote_value

MESH_ID_BYTES, SECRET_BYTES, KEY_BYTES = 8, 32, 32
MAX_ADDRESSES = 8

_PREFIX, _KEYLESS_PREFIX = "weave2-", "weave1-"
_SIZE_BYTES, _CHECKSUM_BYTES = 2, 4
_REMEDY = "copy the whole line that 'kubectl weave cluster invite' prints"
_ADDRESS = re.compile(r"(?:\[(?P<ipv6>[0-9a-f:.]+)\]|(?P<host>[a-z0-9.-]{1,240}))(?::(?P<port>[0-9]{1,5}))?")
_HOST_NAME = re.compile(r"(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.)*[a-z](?:[a-z0-9-]{0,61}[a-z0-9])?\.?")


@dataclass(frozen=True, slots=True)
class Token:
    """`addresses` are `HOST:PORT` of the cluster `inviter`. A token of 0.2.0 has no `inviter_key`."""

    mesh_id: bytes
    secret: bytes = field(repr=False)
    inviter: str
    addresses: tuple[str, ...]
    inviter_key: bytes = b""


def parse_address(text: str, default_port: int = 0) -> str:
    """Return the canonical `HOST:PORT` of a name or an address, with an optional port. Raises ClusterError."""
    lowered = text.lower()
    match = _ADDRESS.fullmatch(f"[{lowered}]" if lowered.count(":") > 1 and "[" not in text else lowered)
    if match and 0 < (port := int(match["port"] or default_port)) < 1 << 16:
        try:
            address = ip_address(match["ipv6"] or match["host"])
        except ValueError:
            if match["host"] and _HOST_NAME.fullmatch(match["host"]):
                return f"{match['host']}:{port}"
        else:
            if not address.is_unspecified and not address.is_multicast:
                return f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"
    raise ClusterError(f"invalid address {quote_value(text)}: give HOST or HOST:PORT, such as 203.0.113.7:30783")


Address = Annotated[str, parse_address]
Key = Annotated[bytes, (KEY_BYTES,)]


def encode_token(token: Token) -> str:
    texts = b"".join(bytes((len(text),)) + text.encode() for text in (token.inviter, *token.addresses, ""))
    body = token.mesh_id + token.secret + token.inviter_key + texts
    checked = (_SIZE_BYTES + len(body) + _CHECKSUM_BYTES).to_bytes(_SIZE_BYTES) + body
    raw = checked + zlib.crc32(checked).to_bytes(_CHECKSUM_BYTES)
    return (_PREFIX if token.inviter_key else _KEYLESS_PREFIX) + base64.urlsafe_b64encode(raw).decode().rstrip("=")


def decode_token(given: str) -> Token:
    """Decode a token, which may be wrapped, in quotes, or after a byte order mark. Raises ClusterError."""
    text = "".join(given.split()).strip("\ufeff'\"")
    if not text:
        raise ClusterError(f"the token is empty: {_REMEDY}")
    if not text.startswith((_PREFIX, _KEYLESS_PREFIX)):
        if re.match(r"weave[0-9]+-", text):
            raise ClusterError("the token is of a later release: upgrade this cluster's weave-net")
        raise ClusterError(f"the token does not begin with {_PREFIX!r}: {_REMEDY}")
    body = io.BytesIO(_check_bytes(text[len(_PREFIX) :])[_SIZE_BYTES:-_CHECKSUM_BYTES])
    mesh_id, secret, key = map(body.read, (MESH_ID_BYTES, SECRET_BYTES, KEY_BYTES if text.startswith(_PREFIX) else 0))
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


def _check_bytes(text: str) -> bytes:
    """Decode base64url, and check the size and the checksum."""
    damaged = ClusterError(f"the token is damaged: {_REMEDY}")
    if not re.fullmatch(r"[A-Za-z0-9_-]*", text):
        raise damaged
    # A single character beyond a group of four has no byte.
    whole = text[:-1] if len(text) % 4 == 1 else text
    raw = base64.urlsafe_b64decode(whole + "=" * (-len(whole) % 4))
    size = int.from_bytes(raw[:_SIZE_BYTES])
    if len(raw) < max(size, _SIZE_BYTES):
        raise ClusterError(f"the token is truncated after {len(_PREFIX) + len(text)} characters: {_REMEDY}")
    if len(raw) > size or zlib.crc32(raw[:-_CHECKSUM_BYTES]) != int.from_bytes(raw[-_CHECKSUM_BYTES:]):
        raise damaged
    return raw
