"""The framing and the addresses of the tokens with which hosts and clusters join. Sans-IO.

    a prefix, and base64url without padding of: u16 size of all, the body, CRC-32 of all before

People paste tokens, so a truncated one is distinguished from a damaged one. No error quotes a token.
"""

import base64
import re
import zlib
from ipaddress import ip_address

_SIZE_BYTES, _CHECKSUM_BYTES = 2, 4
_ADDRESS = re.compile(r"(?:\[(?P<ipv6>[0-9a-f:.]+)\]|(?P<host>[a-z0-9.-]{1,240}))(?::(?P<port>[0-9]{1,5}))?")
_HOST_NAME = re.compile(r"(?:[a-z0-9](?:[a-z0-9-]{0,61}[a-z0-9])?\.)*[a-z](?:[a-z0-9-]{0,61}[a-z0-9])?\.?")


class FramingError(Exception):
    """A token was not copied correctly. With `is_incomplete`, more text may complete it."""

    def __init__(self, text: str, *, is_incomplete: bool = False) -> None:
        super().__init__(text)
        self.is_incomplete = is_incomplete


def encode_frame(prefix: str, body: bytes) -> str:
    checked = (_SIZE_BYTES + len(body) + _CHECKSUM_BYTES).to_bytes(_SIZE_BYTES) + body
    raw = checked + zlib.crc32(checked).to_bytes(_CHECKSUM_BYTES)
    return prefix + base64.urlsafe_b64encode(raw).decode().rstrip("=")


def strip_pasted(given: str) -> str:
    """Remove white space, plain or typographic quotes, and a byte order mark from a token."""
    return "".join(given.split()).strip("\ufeff'\"\u2018\u2019\u201a\u201c\u201d\u201e")


def decode_frame(prefix: str, token: str) -> bytes:
    """Return the body of a stripped token. Raises FramingError."""
    if not token:
        raise FramingError("the token is empty", is_incomplete=True)
    if not token.startswith(prefix):
        raise FramingError(f"the token does not begin with {prefix!r}")
    text, damaged = token.removeprefix(prefix), FramingError("the token is damaged")
    if not re.fullmatch(r"[A-Za-z0-9_-]*", text):
        raise damaged
    # A single character beyond a group of four has no byte.
    whole = text[:-1] if len(text) % 4 == 1 else text
    raw = base64.urlsafe_b64decode(whole + "=" * (-len(whole) % 4))
    size = int.from_bytes(raw[:_SIZE_BYTES])
    if len(raw) < max(size, _SIZE_BYTES):
        raise FramingError(f"the token is truncated after {len(token)} characters", is_incomplete=True)
    if len(raw) > size or zlib.crc32(raw[:-_CHECKSUM_BYTES]) != int.from_bytes(raw[-_CHECKSUM_BYTES:]):
        raise damaged
    return raw[_SIZE_BYTES:-_CHECKSUM_BYTES]


def normalize_address(text: str, default_port: int = 0) -> str | None:
    """Return the canonical `HOST:PORT` of a name or an address with an optional port; None if it is invalid."""
    lowered = text.lower()
    match = _ADDRESS.fullmatch(f"[{lowered}]" if lowered.count(":") > 1 and "[" not in text else lowered)
    if not match or not 0 < (port := int(match["port"] or default_port)) < 1 << 16:
        return None
    try:
        address = ip_address(match["ipv6"] or match["host"])
    except ValueError:
        return f"{match['host']}:{port}" if match["host"] and _HOST_NAME.fullmatch(match["host"]) else None
    if address.is_unspecified or address.is_multicast:
        return None
    return f"[{address}]:{port}" if address.version == 6 else f"{address}:{port}"
