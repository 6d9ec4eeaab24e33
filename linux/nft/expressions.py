"""Encodes matches and actions of rules as nf_tables expressions.

Each function returns the bytes of one or more expressions. A rule is a sequence of them and ends at the first that does
not match. Loaded values are in register 1; several values for one look-up follow each other from there.
Source: linux/netfilter/nf_tables.h.
"""

import struct
import sys
from collections.abc import Sequence
from enum import Enum, IntEnum, IntFlag
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from linux.nft.wire import attribute, nested, string, u32

Expression = bytes

_IFNAMSIZ = 16
_REGISTER = 1
_META_MARK, _META_IIFNAME, _META_OIFNAME = 3, 6, 7
_META_NFPROTO, _META_L4PROTO, _META_SECPATH = 15, 16, 25
_META_IIFKIND, _META_OIFKIND = 26, 27
_RT_XFRM = 4
_NFPROTO = {4: 2, 6: 10}
_ICMPV6 = 58
_NETWORK_HEADER, _TRANSPORT_HEADER = 1, 2
_SOURCE = {4: (12, 4), 6: (8, 16)}
_DESTINATION = {4: (16, 4), 6: (24, 16)}
_EQUAL, _NOT_EQUAL = 0, 1
_ESTABLISHED_OR_RELATED = 0x2 | 0x4
_FIB_ADDRESS_TYPE, _FIB_OF_SOURCE, _FIB_OF_DESTINATION = 3, 1, 2
_LOCAL_ADDRESS, _UNREACHABLE = 2, 7
_TCP_RESET = 1
# struct xt_conntrack_mtinfo3: fields to compare, whether inverted, states; the rest means "any".
_XT_CONNTRACK = struct.Struct("=146xHHH16x")
_XT_CONNTRACK_REVISION, _XT_CONNTRACK_STATE = 3, 1
_LOOKUP_INVERTED = 1
_VERDICT_REGISTER = 0
# A register has 16 bytes; each quarter can be addressed by a number of its own.
_REGISTER_SIZE, _FIRST_QUARTER = 16, 8
_COUNTER_OBJECT = 1
_CT_STATE = 0


class Protocol(IntEnum):
    """Transport protocols with ports."""

    TCP = 6
    UDP = 17


class State(IntFlag):
    """Connection tracking's state of a packet."""

    INVALID = 0x1
    ESTABLISHED = 0x2
    RELATED = 0x4
    NEW = 0x8


class Verdict(NamedTuple):
    """The result for a packet: nft's number, and a chain for some."""

    code: int
    chain: str = ""


ACCEPT, DROP, RETURN = Verdict(1), Verdict(0), Verdict(-5)


def to(chain: str) -> Verdict:
    """Continue in another chain and do not return (`goto`)."""
    return Verdict(-4, chain)


class _Field(NamedTuple):
    """Base and offset in the packet, or a key of meta data; size in bytes; IP version, 0 for both."""

    base: int
    offset: int
    size: int
    version: int = 0


class Field(Enum):
    """Fields of a packet that can be looked up, alone or together."""

    SOURCE4 = _Field(_NETWORK_HEADER, 12, 4, 4)
    SOURCE6 = _Field(_NETWORK_HEADER, 8, 16, 6)
    DESTINATION4 = _Field(_NETWORK_HEADER, 16, 4, 4)
    DESTINATION6 = _Field(_NETWORK_HEADER, 24, 16, 6)
    PROTOCOL = _Field(0, _META_L4PROTO, 1)
    SOURCE_PORT = _Field(_TRANSPORT_HEADER, 0, 2)
    DESTINATION_PORT = _Field(_TRANSPORT_HEADER, 2, 2)
    ICMPV6_TYPE = _Field(_TRANSPORT_HEADER, 0, 1)


class Anonymous(NamedTuple):
    """A set for one rule. Its number is valid within its transaction."""

    number: int


ANONYMOUS_NAME = "__set%d"


def interface_key(name: str) -> bytes:
    """An interface's name in the kernel's encoding."""
    return name.encode(errors="surrogateescape").ljust(_IFNAMSIZ, b"\0")


# --- matches ---


def in_interface(name: str, *, negate: bool = False) -> Expression:
    """Packets that arrived on this interface."""
    return _load_meta(_META_IIFNAME) + _compare(interface_key(name), negate)


def out_interface(name: str, *, negate: bool = False) -> Expression:
    """Packets that leave by this interface."""
    return _load_meta(_META_OIFNAME) + _compare(interface_key(name), negate)


def in_interface_kind(kind: str) -> Expression:
    """Packets that arrived on an interface of this kind, such as `bridge` (Linux 5.2)."""
    return _load_meta(_META_IIFKIND) + _compare(interface_key(kind), negate=False)


def out_interface_kind(kind: str) -> Expression:
    """Packets that leave by an interface of this kind."""
    return _load_meta(_META_OIFKIND) + _compare(interface_key(kind), negate=False)


def mark(value: int, mask: int = 0xFFFFFFFF, *, negate: bool = False) -> Expression:
    """Packets whose mark, under the mask, equals `value`."""
    masked = b"" if mask == 0xFFFFFFFF else _bitwise(_native(mask))
    return _load_meta(_META_MARK) + masked + _compare(_native(value), negate)


def ip_source(network: str, *, negate: bool = False) -> Expression:
    """Packets from an address or network, IPv4 or IPv6. Negated: packets of the same IP version from elsewhere."""
    return _address(network, _SOURCE, negate)


def ip_destination(network: str, *, negate: bool = False, bare: bool = False) -> Expression:
    """Packets to an address or network. `bare`: for a table that contains only this IP version."""
    return _address(network, _DESTINATION, negate, bare)


def from_this_host(*, negate: bool = False) -> Expression:
    """Packets whose source is an address of this host."""
    looked_up = _expression("fib", u32(1, _REGISTER), u32(2, _FIB_ADDRESS_TYPE), u32(3, _FIB_OF_SOURCE))
    return looked_up + _compare(_native(_LOCAL_ADDRESS), negate)


def no_route() -> Expression:
    """Packets to an address that this host has no route to."""
    looked_up = _expression("fib", u32(1, _REGISTER), u32(2, _FIB_ADDRESS_TYPE), u32(3, _FIB_OF_DESTINATION))
    return looked_up + _compare(_native(_UNREACHABLE))


def iptables_known_connection() -> Expression:
    """Packets of established and related connections, in the form of iptables.

    A native `ct` expression in a chain of iptables would keep it from showing or changing the whole table.
    """
    wanted = _XT_CONNTRACK.pack(_XT_CONNTRACK_STATE, 0, _ESTABLISHED_OR_RELATED)
    return _expression("match", string(1, "conntrack"), u32(2, _XT_CONNTRACK_REVISION), attribute(3, wanted))


def source_port(protocol: Protocol, port: int) -> Expression:
    """TCP or UDP packets from this port."""
    return _port(protocol, 0, port)


def destination_port(protocol: Protocol, port: int) -> Expression:
    """TCP or UDP packets to this port."""
    return _port(protocol, 2, port)


def destination_in(name: str, version: int, *, negate: bool = False) -> Expression:
    """Packets of this IP version to an address in the table's set `name`."""
    return _family(version) + _payload(_NETWORK_HEADER, *_DESTINATION[version]) + _lookup(name, negate)


def state(wanted: State) -> Expression:
    """Packets in one of these states."""
    loaded = _expression("ct", u32(1, _REGISTER), u32(2, _CT_STATE))
    return loaded + _bitwise(_native(wanted)) + _compare(bytes(4), negate=True)


def protocol(number: int) -> Expression:
    """Packets of this IP protocol, which may follow extension headers."""
    return _load_meta(_META_L4PROTO) + _compare(bytes((number,)))


def port(number: int) -> Expression:
    """Packets to this port; the rule must have selected a protocol with ports before."""
    return _payload(_TRANSPORT_HEADER, 2, 2) + _compare(number.to_bytes(2, "big"))


def icmpv6(kind: int) -> Expression:
    """ICMPv6 messages of this type."""
    return protocol(_ICMPV6) + _payload(_TRANSPORT_HEADER, 0, 1) + _compare(bytes((kind,)))


def came_in_clear() -> Expression:
    """Arriving packets that IPsec did not decrypt."""
    return _load_meta(_META_SECPATH) + _compare(bytes(1))


def goes_in_clear() -> Expression:
    """Outgoing packets that IPsec will not encrypt."""
    return _expression("rt", u32(1, _REGISTER), u32(2, _RT_XFRM)) + _compare(bytes(1))


def within(fields: Sequence[Field], members: str | Anonymous, *, negate: bool = False) -> Expression:
    """Packets whose fields, together, are in a set. Packets of another IP version do not match."""
    return _row(fields) + _lookup(members, negate)


def verdict_by(fields: Sequence[Field], name: str) -> Expression:
    """Apply the result in a verdict map for these fields; packets without an entry continue."""
    where = (string(1, name), u32(2, _REGISTER), u32(3, _VERDICT_REGISTER))
    return _row(fields) + _expression("lookup", *where)


# --- actions ---


def accept() -> Expression:
    """Accept the packet in this base chain."""
    return _verdict(ACCEPT)


def drop() -> Expression:
    """Drop the packet."""
    return _verdict(DROP)


def reset() -> Expression:
    """Refuse a TCP packet with a reset; the rule must have selected TCP before."""
    return protocol(Protocol.TCP) + _expression("reject", u32(1, _TCP_RESET), attribute(2, bytes(1)))


def jump(chain: str) -> Expression:
    """Continue in another chain of the table, then return here."""
    return _verdict(Verdict(-3, chain))


def leave() -> Expression:
    """Return to the calling chain; in a base chain apply its policy (`return`)."""
    return _verdict(RETURN)


def counter() -> Expression:
    """Count packets and bytes that reach this expression."""
    return _expression("counter")


def count(name: str) -> Expression:
    """Count packets and bytes in a named counter of the table."""
    return _expression("objref", u32(1, _COUNTER_OBJECT), string(2, name))


def limit(per_second: int, burst: int) -> Expression:
    """Match packets up to this rate."""
    rate = (attribute(1, per_second.to_bytes(8, "big")), attribute(2, (1).to_bytes(8, "big")))
    return _expression("limit", *rate, u32(3, burst))


def log(prefix: str, group: int, snaplen: int) -> Expression:
    """Send the first bytes of the packet to a group of nfnetlink_log."""
    return _expression("log", attribute(1, group.to_bytes(2, "big")), string(2, prefix), u32(3, snaplen))


def notrack() -> Expression:
    """Exclude the packet from connection tracking; only in chains with a priority of -300 (`raw`) or lower."""
    return _expression("notrack")


def masquerade() -> Expression:
    """Use the address of the outgoing interface as source; only in chains of type nat."""
    return _expression("masq")


# --- encoding ---


def _expression(name: str, *attributes: bytes) -> Expression:
    return nested(1, string(1, name), nested(2, *attributes))


def _native(value: int) -> bytes:
    """A number in host byte order, which the kernel uses for its own ones, such as marks and interfaces."""
    return value.to_bytes(4, sys.byteorder)


def _load_meta(key: int, register: int = _REGISTER) -> Expression:
    return _expression("meta", u32(1, register), u32(2, key))


def _compare(value: bytes, negate: bool = False) -> Expression:
    operation = _NOT_EQUAL if negate else _EQUAL
    return _expression("cmp", u32(1, _REGISTER), u32(2, operation), nested(3, attribute(1, value)))


def _payload(base: int, offset: int, size: int, register: int = _REGISTER) -> Expression:
    return _expression("payload", u32(1, register), u32(2, base), u32(3, offset), u32(4, size))


def _row(fields: Sequence[Field]) -> Expression:
    """Load fields one after another; before them check their IP version."""
    version = next((field.value.version for field in fields if field.value.version), 0)
    row, position = [_family(version)] if version else [], 0
    for field in fields:
        what = field.value
        register = _FIRST_QUARTER + position // 4 if position % _REGISTER_SIZE else 1 + position // _REGISTER_SIZE
        if what.base:
            row.append(_payload(what.base, what.offset, what.size, register))
        else:
            row.append(_load_meta(what.offset, register))
        position += what.size + -what.size % 4
    return b"".join(row)


def _bitwise(mask: bytes) -> Expression:
    zero = nested(5, attribute(1, bytes(len(mask))))
    masked = nested(4, attribute(1, mask))
    return _expression("bitwise", u32(1, _REGISTER), u32(2, _REGISTER), u32(3, len(mask)), masked, zero)


def _lookup(members: str | Anonymous, negate: bool) -> Expression:
    inverted = (u32(5, _LOOKUP_INVERTED),) if negate else ()
    if isinstance(members, Anonymous):
        return _expression("lookup", string(1, ANONYMOUS_NAME), u32(2, _REGISTER), u32(4, members.number), *inverted)
    return _expression("lookup", string(1, members), u32(2, _REGISTER), *inverted)


def _family(version: int) -> Expression:
    return _load_meta(_META_NFPROTO) + _compare(bytes((_NFPROTO[version],)))


def _address(network: str, field: dict[int, tuple[int, int]], negate: bool, bare: bool = False) -> Expression:
    net: IPv4Network | IPv6Network = ip_network(network, strict=False)
    offset, size = field[net.version]
    loaded = (b"" if bare else _family(net.version)) + _payload(_NETWORK_HEADER, offset, size)
    masked = b"" if net.prefixlen == net.max_prefixlen else _bitwise(net.netmask.packed)
    return loaded + masked + _compare(net.network_address.packed, negate)


def _port(protocol: Protocol, offset: int, number: int) -> Expression:
    transport = _load_meta(_META_L4PROTO) + _compare(bytes((protocol,)))
    return transport + _payload(_TRANSPORT_HEADER, offset, 2) + _compare(number.to_bytes(2, "big"))


def verdict_data(verdict: Verdict) -> bytes:
    """Encode a verdict for a rule or an element."""
    chain = (string(2, verdict.chain),) if verdict.chain else ()
    return nested(2, u32(1, verdict.code), *chain)


def _verdict(verdict: Verdict) -> Expression:
    return _expression("immediate", u32(1, _VERDICT_REGISTER), nested(2, verdict_data(verdict)))
