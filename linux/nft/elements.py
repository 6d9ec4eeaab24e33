"""Encodes the keys and elements of sets and maps. Sans-IO.

A key is one value, or a concatenation of several, each padded to four bytes. In an interval set, an interval of single
values takes two elements: its start, and the value after its end. An interval of concatenations is one element with two
keys. Source: linux/netfilter/nf_tables.h, libnftnl (user data).
"""

from collections.abc import Iterable, Iterator, Sequence
from enum import Enum
from functools import lru_cache
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from linux.netlink.codec import attribute, be32, nested
from linux.nft.expressions import NftVerdict, encode_ifname, encode_verdict_data

INTERVAL_END = 1
# The largest list of elements in bytes: an attribute's length has 16 bits, and the list is not alone in its message.
_MAX_LIST_BYTES = 60_000
_TYPE_BITS = 6
_COMMENT = 0
_MAX_COMMENT_BYTES = 127


class _DataType(NamedTuple):
    """nft's number for a data type, and its size in bytes."""

    number: int
    size: int


class Key(Enum):
    """The data types of a key's parts. Networks and ranges need a set that was created with `interval`."""

    IPV4 = _DataType(7, 4)
    IPV6 = _DataType(8, 16)
    ICMPV6_TYPE = _DataType(29, 1)
    PROTOCOL = _DataType(12, 1)
    PORT = _DataType(13, 2)
    INTERFACE = _DataType(41, 16)
    TC_CLASS = _DataType(23, 4)


KeyType = Key | tuple[Key, ...]


class SetMember(NamedTuple):
    """A set element: its key, the last key if it is an interval, and its verdict or value if the set is a map."""

    key: bytes
    last: bytes = b""
    verdict: NftVerdict | None = None
    comment: str = ""
    value: bytes = b""


def split_key_type(key_type: KeyType) -> tuple[Key, ...]:
    return key_type if isinstance(key_type, tuple) else (key_type,)


def get_part_sizes(key_type: KeyType) -> tuple[int, ...]:
    """Return the size of each part in bytes; only the parts of a concatenation are padded."""
    key_parts = split_key_type(key_type)
    return (key_parts[0].value.size,) if len(key_parts) == 1 else tuple((key.value.size + 3) & ~3 for key in key_parts)


def get_type_number(key_type: KeyType) -> int:
    """Return nft's number for a key type; the first part of a concatenation has the highest bits."""
    number = 0
    for key in split_key_type(key_type):
        number = number << _TYPE_BITS | key.value.number
    return number


def encode_key(key_type: KeyType, *values: str) -> bytes:
    """Encode a key that is given as text. Raises ValueError if the text does not fit the type."""
    key_parts = split_key_type(key_type)
    if len(key_parts) == 1:
        return _encode_part(key_parts[0], values[0])
    return b"".join(_pad_part(_encode_part(key, value)) for key, value in zip(key_parts, values, strict=True))


def parse_interval(key_type: Key, value: str) -> SetMember:
    """Convert a network or an address to an interval. Raises ValueError."""
    net = ip_network(value)
    if len(net.network_address.packed) != key_type.value.size:
        raise ValueError(f"{value} does not have the address family of the set")
    return SetMember(net.network_address.packed, net.broadcast_address.packed)


def encode_members(members: Iterable[SetMember], key_type: KeyType, *, interval: bool) -> Iterator[bytes]:
    """Yield the encoded elements that represent these members in a set."""
    is_concatenation = len(split_key_type(key_type)) > 1
    for member in members:
        if not interval:
            yield _encode_element(member)
        elif is_concatenation:
            yield _encode_element(member, end=member.last or member.key)
        else:
            yield _encode_element(member)
            after_end = int.from_bytes(member.last or member.key, "big") + 1
            # An interval that includes the highest value has no end element.
            if not after_end >> 8 * len(member.key):
                yield nested(
                    1, nested(1, attribute(1, after_end.to_bytes(len(member.key), "big"))), be32(3, INTERVAL_END)
                )


def _encode_element(member: SetMember, end: bytes = b"") -> bytes:
    if not (member.value or member.comment or end or len(member.key) % 4):
        return member.key.join(_encode_around_key(len(member.key), member.verdict))
    attributes = [nested(1, attribute(1, member.key))]
    if member.verdict is not None:
        attributes.append(nested(2, encode_verdict_data(member.verdict)))
    if member.value:
        attributes.append(nested(2, attribute(1, member.value)))
    if member.comment:
        attributes.append(encode_comment(6, member.comment))
    if end:
        attributes.append(nested(10, attribute(1, end)))
    return nested(1, *attributes)


def encode_keys(keys: Sequence[bytes]) -> Iterator[bytes]:
    """Yield lists of plain elements that each fit into a message. The keys have one size, a multiple of four."""
    if keys:
        headers, _ = _encode_around_key(len(keys[0]), None)
        step = _MAX_LIST_BYTES // (len(headers) + len(keys[0]))
        yield from (headers + headers.join(keys[start : start + step]) for start in range(0, len(keys), step))


@lru_cache(maxsize=1024)
def _encode_around_key(size: int, verdict: NftVerdict | None) -> tuple[bytes, bytes]:
    """What precedes and follows the key in an element with at most a verdict. Large tables have 100,000 of them."""
    after = b"" if verdict is None else nested(2, encode_verdict_data(verdict))
    return nested(1, nested(1, attribute(1, bytes(size))), after)[: -size - len(after)], after


def chunk_elements(elements: Iterable[bytes]) -> Iterator[Sequence[bytes]]:
    """Split encoded elements into lists that each fit into a message."""
    chunk: list[bytes] = []
    size = 0
    for element in elements:
        if size + len(element) > _MAX_LIST_BYTES:
            yield chunk
            chunk, size = [], 0
        chunk.append(element)
        size += len(element)
    if chunk:
        yield chunk


def encode_comment(kind: int, comment: str, tag: int = _COMMENT, others: bytes = b"") -> bytes:
    """Encode a comment as nft's user data, truncated to the length that nft permits, after any `others` entries."""
    if not comment:
        return attribute(kind, others) if others else b""
    encoded_text = comment.encode()[:_MAX_COMMENT_BYTES].decode(errors="ignore").encode() + b"\0"
    return attribute(kind, others + bytes((tag, len(encoded_text))) + encoded_text)


def _encode_part(key: Key, value: str) -> bytes:
    if key is Key.INTERFACE:
        return encode_ifname(value)
    if key in (Key.IPV4, Key.IPV6):
        return ip_address(value).packed
    return int(value).to_bytes(key.value.size, "big")


def _pad_part(value: bytes) -> bytes:
    return value + bytes(-len(value) % 4)
