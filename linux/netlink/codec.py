"""The wire format that all netlink protocols share: message headers and attributes. Sans-IO.

A datagram holds messages, and a message holds a protocol's fixed header followed by type-length-value attributes. Both
are padded to four bytes, and their headers are in host byte order. Values are in host byte order in rtnetlink (`u32`)
and in network byte order in netfilter (`be32`). Source: netlink(7), linux/netlink.h, linux/netfilter/nfnetlink.h.
"""

import errno
import struct
import sys
from collections.abc import Iterator

NLMSG_ERROR, NLMSG_DONE, NLMSG_OVERRUN = 2, 3, 4
NLM_F_ACK, NLM_F_DUMP_INTR, NLM_F_DUMP = 0x4, 0x10, 0x300
NLM_F_REPLACE, NLM_F_EXCL, NLM_F_CREATE, NLM_F_APPEND = 0x100, 0x200, 0x400, 0x800
NETLINK_NETFILTER, NFGENMSG_SIZE = 12, 4
_NLM_F_REQUEST = 0x1
# Flags of an error message: the request's payload is left out (NLM_F_CAPPED), and attributes follow (NLM_F_ACK_TLVS).
_EXTENDED_ACK, _NLMSGERR_ATTR_MSG = 0x100 | 0x200, 1
_NLA_F_NESTED, _NLA_TYPE_MASK = 0x8000, 0x3FFF
_NLMSGHDR, _NLATTR, _ERROR_CODE = struct.Struct("=IHHII"), struct.Struct("=HH"), struct.Struct("=i")

Attributes = dict[int, bytes]


# --- messages ---


def encode_request(kind: int, flags: int, sequence: int, payload: bytes) -> bytes:
    return _NLMSGHDR.pack(_NLMSGHDR.size + len(payload), kind, flags | _NLM_F_REQUEST, sequence, 0) + payload


def encode_nfgenmsg(family: int, resource_id: int = 0) -> bytes:
    """Encode the fixed header of netfilter messages, whose type has the subsystem in its upper byte."""
    return struct.pack(">BBH", family, 0, resource_id)


def split_messages(datagram: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """Yield type, flags, sequence number and payload of each message."""
    offset = 0
    while offset + _NLMSGHDR.size <= len(datagram):
        size, kind, flags, sequence, _port = _NLMSGHDR.unpack_from(datagram, offset)
        if size < _NLMSGHDR.size:
            return
        yield kind, flags, sequence, datagram[offset + _NLMSGHDR.size : offset + size]
        offset += (size + 3) & ~3


def decode_errno(payload: bytes) -> int:
    """Return the error number in an NLMSG_ERROR or NLMSG_DONE message; 0 means success."""
    return max(0, -int(_ERROR_CODE.unpack_from(payload)[0])) if len(payload) >= _ERROR_CODE.size else 0


def decode_extended_ack(flags: int, payload: bytes) -> str:
    """Return the kernel's explanation in an NLMSG_ERROR message, or an empty string."""
    if flags & _EXTENDED_ACK != _EXTENDED_ACK:
        return ""
    return decode_string(parse_attributes(payload, _ERROR_CODE.size + _NLMSGHDR.size).get(_NLMSGERR_ATTR_MSG, b""))


# --- encoding attributes ---


def attribute(kind: int, payload: bytes) -> bytes:
    """Encode one attribute. Raises OSError if it exceeds the 16-bit length field."""
    size = _NLATTR.size + len(payload)
    if size > 0xFFFF:
        raise OSError(errno.EMSGSIZE, f"attribute {kind & _NLA_TYPE_MASK} of {size} bytes is too long for one message")
    return _NLATTR.pack(size, kind) + payload + bytes(-size % 4)


def nested(kind: int, *attributes: bytes) -> bytes:
    return attribute(kind | _NLA_F_NESTED, b"".join(attributes))


def string(kind: int, text: str) -> bytes:
    return attribute(kind, text.encode(errors="surrogateescape") + b"\0")


def u8(kind: int, value: int) -> bytes:
    return attribute(kind, bytes((value,)))


def u32(kind: int, value: int) -> bytes:
    return attribute(kind, value.to_bytes(4, sys.byteorder, signed=value < 0))


def be16(kind: int, value: int) -> bytes:
    return attribute(kind, value.to_bytes(2, "big"))


def be32(kind: int, value: int) -> bytes:
    return attribute(kind, value.to_bytes(4, "big", signed=value < 0))


def be64(kind: int, value: int) -> bytes:
    return attribute(kind, value.to_bytes(8, "big"))


# --- decoding attributes ---


def split_attributes(payload: bytes, offset: int = 0) -> Iterator[tuple[int, bytes]]:
    """Yield type and value of each attribute from `offset` on. Raises OSError if one is truncated."""
    # These are looked up once, because attaching a container parses ten links of forty attributes each.
    end, header_size, unpack = len(payload), _NLATTR.size, _NLATTR.unpack_from
    while offset + header_size <= end:
        size, kind = unpack(payload, offset)
        if not header_size <= size <= end - offset:
            raise OSError(errno.EBADMSG, "a netlink attribute is truncated")
        yield kind & _NLA_TYPE_MASK, payload[offset + header_size : offset + size]
        offset += (size + 3) & ~3


def parse_attributes(payload: bytes, offset: int = 0) -> Attributes:
    """Return the attributes from `offset` on, by type. Raises OSError if one is truncated."""
    return dict(split_attributes(payload, offset))


def decode_string(value: bytes) -> str:
    """Decode a NUL-terminated string. Kernel names are arbitrary bytes, so invalid UTF-8 is kept as surrogates."""
    return value.partition(b"\0")[0].decode(errors="surrogateescape")


def decode_u32(value: bytes) -> int:
    return int.from_bytes(value, sys.byteorder)


def decode_be(value: bytes | None) -> int:
    """Decode a number of any size in network byte order. A missing attribute counts as 0."""
    return int.from_bytes(value or b"", "big")
