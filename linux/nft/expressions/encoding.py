"""The operands of expressions, and the loads, masks and comparisons of registers that rules consist of. Sans-IO.

Values are loaded into register 1; the parts of a concatenation follow each other from there.
"""

import sys
from collections.abc import Sequence
from enum import Enum, IntEnum, IntFlag
from functools import cache, lru_cache
from typing import NamedTuple

from linux.netlink.codec import attribute, be32, nested, string

Expression = bytes

# Every check of a table encodes its rules again, and most of their parts recur.
CACHED_ENCODINGS = 128
_IFNAMSIZ = 16
REGISTER = 1
META_PROTOCOL, META_PRIORITY, META_MARK, META_IIF, META_IIFNAME, META_OIFNAME = 1, 2, 3, 4, 6, 7
META_IIFTYPE, ARPHRD_ETHER = 8, (1).to_bytes(2, sys.byteorder)
META_SKUID, NO_UID = 10, 0xFFFFFFFF
META_NFPROTO, META_L4PROTO, META_PKTTYPE, META_SECPATH = 15, 16, 19, 25
META_IIFKIND, META_OIFKIND = 26, 27
SOCKET_CGROUP, CGROUP_ID_BYTES, ROOT_CGROUP_ID = 3, 8, 1
NFPROTO = {4: 2, 6: 10}
LINK_HEADER, NETWORK_HEADER, TRANSPORT_HEADER = 0, 1, 2
SOURCE_ADDRESS = {4: (12, 4), 6: (8, 16)}
DESTINATION_ADDRESS = {4: (16, 4), 6: (24, 16)}
EQUAL, NOT_EQUAL, AT_MOST, AT_LEAST = 0, 1, 3, 5
_LOOKUP_INVERTED = 1
VERDICT_REGISTER = 0
# A register has 16 bytes, and each 4-byte quarter also has a register number of its own.
_REGISTER_SIZE, _FIRST_QUARTER = 16, 8
COUNTER_OBJECT, CT_HELPER_OBJECT = 1, 3
CT_SOURCE = {4: 19, 6: 21}
CT_ORIGINAL, CT_REPLY = 0, 1
ICMP_HEADER_BYTES, ICMP_CHECKSUM, IPV4_CHECKSUM = 8, 2, 10


class TransportProtocol(IntEnum):
    """Transport protocols with ports."""

    TCP = 6
    UDP = 17


class ConntrackState(IntFlag):
    INVALID = 0x1
    ESTABLISHED = 0x2
    RELATED = 0x4
    NEW = 0x8
    UNTRACKED = 0x40


class TcpFlag(IntFlag):
    FIN = 0x1
    SYN = 0x2
    RST = 0x4
    ACK = 0x10


class NftVerdict(NamedTuple):
    """A verdict: its code in nf_tables, and the target chain for `jump` and `goto`."""

    code: int
    chain: str = ""


ACCEPT, DROP, RETURN = NftVerdict(1), NftVerdict(0), NftVerdict(-5)


def goto(chain: str) -> NftVerdict:
    """Return the verdict `goto`: continue in another chain and do not come back."""
    return NftVerdict(-4, chain)


class _FieldLocation(NamedTuple):
    """A payload base and offset, or base 0 and a meta key; the size in bytes; the IP version, 0 for both."""

    base: int
    offset: int
    size: int
    version: int = 0


class PacketField(Enum):
    """Packet fields that can be looked up in a set, alone or as a concatenation."""

    SOURCE4 = _FieldLocation(NETWORK_HEADER, 12, 4, 4)
    SOURCE6 = _FieldLocation(NETWORK_HEADER, 8, 16, 6)
    DESTINATION4 = _FieldLocation(NETWORK_HEADER, 16, 4, 4)
    DESTINATION6 = _FieldLocation(NETWORK_HEADER, 24, 16, 6)
    PROTOCOL = _FieldLocation(0, META_L4PROTO, 1)
    SOURCE_PORT = _FieldLocation(TRANSPORT_HEADER, 0, 2)
    DESTINATION_PORT = _FieldLocation(TRANSPORT_HEADER, 2, 2)
    ICMPV6_TYPE = _FieldLocation(TRANSPORT_HEADER, 0, 1)
    PRIORITY = _FieldLocation(0, META_PRIORITY, 4)


class AddressField(Enum):
    """An address of a packet. Quoted addresses are those of the packet inside an ICMP error."""

    SOURCE = "source"
    DESTINATION = "destination"
    QUOTED_SOURCE = "quoted source"
    QUOTED_DESTINATION = "quoted destination"


class AnonymousSet(NamedTuple):
    """An anonymous set, which belongs to one rule. Its number is valid within its transaction."""

    number: int


ANONYMOUS_NAME = "__set%d"


def encode_ifname(name: str) -> bytes:
    """Encode an interface name as the kernel compares it."""
    return name.encode(errors="surrogateescape").ljust(_IFNAMSIZ, b"\0")


def encode_expression(name: str, *attributes: bytes) -> Expression:
    return nested(1, string(1, name), nested(2, *attributes))


def pack_native(value: int) -> bytes:
    """Encode a number in host byte order, in which the kernel keeps marks, states and address types."""
    return value.to_bytes(4, sys.byteorder)


def load_cgroup(level: int) -> Expression:
    return encode_expression("socket", be32(1, SOCKET_CGROUP), be32(2, REGISTER), be32(3, level))


def load_cgroup_digest(level: int) -> Expression:
    """Load a hash of the socket's cgroup ID.

    nft would list a plain ID as a path, and refuse a saved ruleset as a whole once that cgroup is gone.
    """
    modulus_and_seed = (be32(4, 0xFFFFFFFF), be32(5, 1))
    registers = (be32(1, REGISTER), be32(2, REGISTER))
    return load_cgroup(level) + encode_expression("hash", *registers, be32(3, CGROUP_ID_BYTES), *modulus_and_seed)


def load_ct_destination(version: int) -> Expression:
    reply_source = (be32(2, CT_SOURCE[version]), attribute(3, bytes((CT_REPLY,))))
    return match_family(version) + encode_expression("ct", be32(1, REGISTER), *reply_source)


@cache
def load_meta(key: int, register: int = REGISTER) -> Expression:
    return encode_expression("meta", be32(1, register), be32(2, key))


@lru_cache(CACHED_ENCODINGS)
def compare_register(value: bytes, negate: bool = False) -> Expression:
    operation = NOT_EQUAL if negate else EQUAL
    return encode_expression("cmp", be32(1, REGISTER), be32(2, operation), nested(3, attribute(1, value)))


@cache
def load_payload(base: int, offset: int, size: int, register: int = REGISTER) -> Expression:
    return encode_expression("payload", be32(1, register), be32(2, base), be32(3, offset), be32(4, size))


def load_fields(fields: Sequence[PacketField]) -> Expression:
    """Load fields into consecutive registers, after checking the packet's IP version."""
    version = next((field.value.version for field in fields if field.value.version), 0)
    expressions, position = [match_family(version)] if version else [], 0
    for field in fields:
        location = field.value
        register = _FIRST_QUARTER + position // 4 if position % _REGISTER_SIZE else 1 + position // _REGISTER_SIZE
        if location.base:
            expressions.append(load_payload(location.base, location.offset, location.size, register))
        else:
            expressions.append(load_meta(location.offset, register))
        position += location.size + -location.size % 4
    return b"".join(expressions)


def locate_address(field: AddressField, version: int) -> tuple[int, int, int]:
    """Return the payload base, offset and size of an address."""
    is_source = field in (AddressField.SOURCE, AddressField.QUOTED_SOURCE)
    offset, size = (SOURCE_ADDRESS if is_source else DESTINATION_ADDRESS)[version]
    if field in (AddressField.SOURCE, AddressField.DESTINATION):
        return NETWORK_HEADER, offset, size
    return TRANSPORT_HEADER, ICMP_HEADER_BYTES + offset, size


@lru_cache(CACHED_ENCODINGS)
def mask_register(mask: bytes, xor: bytes = b"") -> Expression:
    added = nested(5, attribute(1, xor or bytes(len(mask))))
    masked = nested(4, attribute(1, mask))
    return encode_expression("bitwise", be32(1, REGISTER), be32(2, REGISTER), be32(3, len(mask)), masked, added)


@lru_cache(CACHED_ENCODINGS)
def match_set(members: str | AnonymousSet, negate: bool) -> Expression:
    inverted = (be32(5, _LOOKUP_INVERTED),) if negate else ()
    if isinstance(members, AnonymousSet):
        return encode_expression(
            "lookup", string(1, ANONYMOUS_NAME), be32(2, REGISTER), be32(4, members.number), *inverted
        )
    return encode_expression("lookup", string(1, members), be32(2, REGISTER), *inverted)


@cache
def match_family(version: int) -> Expression:
    return load_meta(META_NFPROTO) + compare_register(bytes((NFPROTO[version],)))


def encode_verdict_data(verdict: NftVerdict) -> bytes:
    """Encode a verdict for a rule or a map element."""
    chain = (string(2, verdict.chain),) if verdict.chain else ()
    return nested(2, be32(1, verdict.code), *chain)
