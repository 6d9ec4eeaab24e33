"""Encodes the matches and statements of rules as nf_tables expressions. Sans-IO.

Each function returns the bytes of one or more expressions. A rule is a sequence of them, and its evaluation ends at the
first that does not match. Values are loaded into register 1; the parts of a concatenation follow each other from there.
Source: linux/netfilter/nf_tables.h.
"""

import struct
import sys
from collections.abc import Sequence
from enum import Enum, IntEnum, IntFlag
from functools import cache
from ipaddress import IPv4Network, IPv6Network, ip_network
from typing import NamedTuple

from linux.netlink.codec import attribute, be16, be32, be64, nested, string

Expression = bytes

_IFNAMSIZ = 16
_REGISTER = 1
_META_PROTOCOL, _META_PRIORITY, _META_MARK, _META_IIF, _META_IIFNAME, _META_OIFNAME = 1, 2, 3, 4, 6, 7
_META_IIFTYPE, _ARPHRD_ETHER = 8, (1).to_bytes(2, sys.byteorder)
_META_SKUID, _NO_UID = 10, 0xFFFFFFFF
_META_NFPROTO, _META_L4PROTO, _META_PKTTYPE, _META_SECPATH = 15, 16, 19, 25
_META_IIFKIND, _META_OIFKIND = 26, 27
_RT_XFRM = 4
_SOCKET_CGROUP, _CGROUP_ID_BYTES, _ROOT_CGROUP_ID = 3, 8, 1
_SOCKET_TRANSPARENT = 0
_NAT_SOURCE, _NAT_DESTINATION = 0, 1
_NFPROTO = {4: 2, 6: 10}
_ICMPV6 = 58
_LINK_HEADER, _NETWORK_HEADER, _TRANSPORT_HEADER = 0, 1, 2
_SOURCE = {4: (12, 4), 6: (8, 16)}
_DESTINATION = {4: (16, 4), 6: (24, 16)}
_EQUAL, _NOT_EQUAL, _AT_MOST, _AT_LEAST = 0, 1, 3, 5
_ESTABLISHED_OR_RELATED = 0x2 | 0x4
_FIB_INTERFACE, _FIB_INTERFACE_NAME, _FIB_ADDRESS_TYPE = 1, 2, 3
_FIB_OF_SOURCE, _FIB_OF_DESTINATION, _FIB_THROUGH_INPUT = 1, 2, 8
_UNICAST, _LOCAL_ADDRESS, _UNREACHABLE = 1, 2, 7
_TCP_RESET = 1
# struct xt_conntrack_mtinfo3: the fields to compare, which are inverted, and the states; the rest means "any".
_XT_CONNTRACK = struct.Struct("=146xHHH16x")
_XT_CONNTRACK_REVISION, _XT_CONNTRACK_STATE = 3, 1
# struct xt_tcp and struct xt_udp: the ranges of source and destination ports; the rest means "any".
_XT_PORTS = struct.Struct("=4H8x")
_LOOKUP_INVERTED = 1
_DYNSET_UPDATE, _DYNSET_DELETE = 1, 2
_ATTRIBUTE_HEADER_BYTES = 4
_VERDICT_REGISTER = 0
# A register has 16 bytes, and each 4-byte quarter also has a register number of its own.
_REGISTER_SIZE, _FIRST_QUARTER = 16, 8
COUNTER_OBJECT, CT_HELPER_OBJECT = 1, 3
_CT_STATE, _CT_DIRECTION, _CT_STATUS = 0, 1, 2
_CT_SOURCE = {4: 19, 6: 21}
_IPS_EXPECTED, _IPS_CONFIRMED, _IPS_DST_NAT = 1 << 0, 1 << 3, 1 << 5
_CT_ORIGINAL, _CT_REPLY = 0, 1
_QUEUE_BYPASS = 1
# struct xt_NFQ_info_v3: the first queue, the number of queues, and flags.
_XT_NFQUEUE, _XT_NFQUEUE_REVISION = struct.Struct("=HHH2x"), 3
_IPS_HELPER = 1 << 13
_TCP_FLAGS_WORD = 12
_UDP_HEADER_BYTES = 8
_UPDATE_TRANSPORT_CHECKSUM = 1
_INTERNET_CHECKSUM = 1
_TCP_CHECKSUM, _UDP_CHECKSUM = 16, 6
_ICMP_PROTOCOL = {4: 1, 6: _ICMPV6}
_ICMP_HEADER_BYTES, _ICMP_CHECKSUM, _IPV4_CHECKSUM = 8, 2, 10
_MAC_SOURCE, _ETHERTYPE = (6, 6), (12, 2)
_HOP_LIMIT = 7
_IPV4_WITHOUT_OPTIONS = b"\x45"
_TCP_OPTION, _TCP_OPTION_MSS = 1, 2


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

    SOURCE4 = _FieldLocation(_NETWORK_HEADER, 12, 4, 4)
    SOURCE6 = _FieldLocation(_NETWORK_HEADER, 8, 16, 6)
    DESTINATION4 = _FieldLocation(_NETWORK_HEADER, 16, 4, 4)
    DESTINATION6 = _FieldLocation(_NETWORK_HEADER, 24, 16, 6)
    PROTOCOL = _FieldLocation(0, _META_L4PROTO, 1)
    SOURCE_PORT = _FieldLocation(_TRANSPORT_HEADER, 0, 2)
    DESTINATION_PORT = _FieldLocation(_TRANSPORT_HEADER, 2, 2)
    ICMPV6_TYPE = _FieldLocation(_TRANSPORT_HEADER, 0, 1)
    PRIORITY = _FieldLocation(0, _META_PRIORITY, 4)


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


# --- matches ---


def in_interface(name: str, *, negate: bool = False) -> Expression:
    """Packets that arrived on this interface. As in nft, a final `*` stands for any characters."""
    return _load_meta(_META_IIFNAME) + _compare_register(_encode_ifname_pattern(name), negate)


def out_interface(name: str, *, negate: bool = False) -> Expression:
    """Packets that leave by this interface. As in nft, a final `*` stands for any characters."""
    return _load_meta(_META_OIFNAME) + _compare_register(_encode_ifname_pattern(name), negate)


def _encode_ifname_pattern(name: str) -> bytes:
    return name[:-1].encode() if name.endswith("*") else encode_ifname(name)


def in_interface_prefix(prefix: str) -> Expression:
    """Packets that arrived on an interface whose name begins like this."""
    return _load_meta(_META_IIFNAME) + _compare_register(prefix.encode())


def out_interface_prefix(prefix: str) -> Expression:
    """Packets that leave by an interface whose name begins like this."""
    return _load_meta(_META_OIFNAME) + _compare_register(prefix.encode())


def in_interface_in(name: str) -> Expression:
    """Packets that arrived on an interface whose name is in a set."""
    return _load_meta(_META_IIFNAME) + _match_set(name, negate=False)


def out_interface_in(name: str) -> Expression:
    """Packets that leave by an interface whose name is in a set."""
    return _load_meta(_META_OIFNAME) + _match_set(name, negate=False)


def out_interface_and_destination_in(name: str, *, negate: bool = False) -> Expression:
    """Packets whose output interface and IPv4 destination are in a set. The IP version is not checked."""
    destination = _load_payload(_NETWORK_HEADER, *_DESTINATION[4], _REGISTER + 1)
    return _load_meta(_META_OIFNAME) + destination + _match_set(name, negate)


def has_socket() -> Expression:
    """Packets that a process of this namespace has sent. A tunnel's packet keeps the socket of the inner one."""
    return _load_meta(_META_SKUID) + _compare_register(_pack_native(_NO_UID), negate=True)


def finds_bound_socket() -> Expression:
    """Arriving packets for which this host has a socket."""
    load = _encode_expression("socket", be32(1, _SOCKET_TRANSPARENT), be32(2, _REGISTER))
    return load + _compare_register(b"\0")


def socket_of_other_user(uid: int) -> Expression:
    """Packets of a socket that another user has created."""
    return _load_meta(_META_SKUID) + _compare_register(_pack_native(uid), negate=True)


def socket_cgroup(level: int, digest: int) -> Expression:
    """Packets whose socket is in or below the cgroup (v2) at this level whose ID has this hash. Not at POSTROUTING."""
    return _load_cgroup_digest(level) + _compare_register(_pack_native(digest))


def socket_below_root_cgroup(level: int) -> Expression:
    """Packets whose socket has a cgroup (v2) at this level that is not the machine's root."""
    root = _ROOT_CGROUP_ID.to_bytes(_CGROUP_ID_BYTES, sys.byteorder)
    return _load_cgroup(level) + _compare_register(root, negate=True)


def has_no_input() -> Expression:
    """Packets without an input interface. At POSTROUTING, that of a tunnel's packet is its device (since Linux 5.5)."""
    return _load_meta(_META_IIF) + _compare_register(_pack_native(0))


def in_interface_kind(kind: str) -> Expression:
    """Packets that arrived on an interface of this kind, such as `bridge` (since Linux 5.2)."""
    return _load_meta(_META_IIFKIND) + _compare_register(encode_ifname(kind), negate=False)


def out_interface_kind(kind: str) -> Expression:
    """Packets that leave by an interface of this kind."""
    return _load_meta(_META_OIFKIND) + _compare_register(encode_ifname(kind), negate=False)


def mark(value: int, mask: int = 0xFFFFFFFF, *, negate: bool = False) -> Expression:
    """Packets whose mark, under the mask, equals `value`."""
    masked = b"" if mask == 0xFFFFFFFF else _mask_register(_pack_native(mask))
    return _load_meta(_META_MARK) + masked + _compare_register(_pack_native(value), negate)


def priority(value: int, mask: int = 0xFFFFFFFF, *, negate: bool = False) -> Expression:
    """Packets whose tc priority, under the mask, equals `value`."""
    masked = b"" if mask == 0xFFFFFFFF else _mask_register(_pack_native(mask))
    return _load_meta(_META_PRIORITY) + masked + _compare_register(_pack_native(value), negate)


def packet_type(number: int) -> Expression:
    """Packets of this type, such as PACKET_HOST."""
    return _load_meta(_META_PKTTYPE) + _compare_register(bytes((number,)))


def ip_version(version: int) -> Expression:
    return _match_family(version)


def to_group_mac() -> Expression:
    """Packets whose link-layer header has Ethernet's group bit. This is much cheaper than `to_macs`."""
    return _load_payload(_LINK_HEADER, 0, 1) + _mask_register(b"\1") + _compare_register(b"\1")


def ip_source(network: str, *, negate: bool = False) -> Expression:
    """Packets from an address or network, IPv4 or IPv6. Negated: packets of the same IP version from elsewhere."""
    return _match_address(network, _SOURCE, negate)


def ip_destination(network: str, *, negate: bool = False, bare: bool = False) -> Expression:
    """Packets to an address or network. `bare` omits the check of the IP version, for a table of one family."""
    return _match_address(network, _DESTINATION, negate, bare)


def address_in(field: AddressField, network: IPv4Network | IPv6Network) -> Expression:
    """Packets with this address in a network. For a quoted address, the rule must already have matched an error."""
    load = _match_family(network.version) + _load_payload(*_locate_address(field, network.version))
    return load + _mask_register(network.netmask.packed) + _compare_register(network.network_address.packed)


def mac_source(mac: bytes) -> Expression:
    """Packets that arrived in a frame from this MAC address."""
    return _load_payload(_LINK_HEADER, *_MAC_SOURCE) + _compare_register(mac)


def to_macs(prefix: str, mask: str) -> Expression:
    """Packets in an Ethernet frame whose destination has these bits under a mask. Both are hexadecimal."""
    is_ethernet = _load_meta(_META_IIFTYPE) + _compare_register(_ARPHRD_ETHER)
    has_bits = _mask_register(bytes.fromhex(mask)) + _compare_register(bytes.fromhex(prefix))
    return is_ethernet + _load_payload(_LINK_HEADER, 0, 6) + has_bits


def ethertype(number: int) -> Expression:
    """Frames with this EtherType after the MAC addresses. For a tagged frame, it is that of the outermost tag."""
    return _load_payload(_LINK_HEADER, *_ETHERTYPE) + _compare_register(number.to_bytes(2, "big"))


def network_protocol(number: int) -> Expression:
    """Frames with this EtherType once their outermost VLAN tag, if any, is removed."""
    return _load_meta(_META_PROTOCOL) + _compare_register(number.to_bytes(2, "big"))


def network_bytes(offset: int, value: bytes, mask: bytes = b"", *, negate: bool = False) -> Expression:
    """Packets that have `value`, under a mask, at this offset of the network header.

    In a frame with several VLAN tags, that header begins with the second tag's priority and VLAN ID.
    """
    masked = _mask_register(mask) if mask.strip(b"\xff") else b""
    return _load_payload(_NETWORK_HEADER, offset, len(value)) + masked + _compare_register(value, negate)


def network_bytes_in(offset: int, size: int, name: str) -> Expression:
    """Packets whose bytes at this offset of the network header are in a set. The IP version is not checked."""
    return _load_payload(_NETWORK_HEADER, offset, size) + _match_set(name, negate=False)


def hop_limit(hops: int) -> Expression:
    """IPv6 packets with this hop limit."""
    return _match_family(6) + network_bytes(_HOP_LIMIT, bytes((hops,)))


def has_ipv4_options() -> Expression:
    """IPv4 packets with options, such as a source route."""
    return _match_family(4) + _load_payload(_NETWORK_HEADER, 0, 1) + _compare_register(_IPV4_WITHOUT_OPTIONS, True)


def from_this_host(*, negate: bool = False) -> Expression:
    """Packets whose source is an address of this host."""
    return _load_address_type(_FIB_OF_SOURCE) + _compare_register(_pack_native(_LOCAL_ADDRESS), negate)


def to_this_host(*, negate: bool = False) -> Expression:
    """Packets whose destination is an address of this host."""
    return _load_address_type(_FIB_OF_DESTINATION) + _compare_register(_pack_native(_LOCAL_ADDRESS), negate)


def source_behind(interface: str) -> Expression:
    """Packets whose source this host reaches through that interface. Only at PREROUTING."""
    route = _encode_expression("fib", be32(1, _REGISTER), be32(2, _FIB_INTERFACE_NAME), be32(3, _FIB_OF_SOURCE))
    return route + _compare_register(encode_ifname(interface))


def lacks_reverse_path() -> Expression:
    """Packets whose source this host does not reach through their input interface (RFC 3704). Only at PREROUTING."""
    flags = be32(3, _FIB_OF_SOURCE | _FIB_THROUGH_INPUT)
    return _encode_expression("fib", be32(1, _REGISTER), be32(2, _FIB_INTERFACE), flags) + _compare_register(bytes(4))


def no_route() -> Expression:
    """Packets to an address that this host has no route to."""
    return _load_address_type(_FIB_OF_DESTINATION) + _compare_register(_pack_native(_UNREACHABLE))


def to_other_host(*, negate: bool = False) -> Expression:
    """Packets to one other host, unlike those to a local, broadcast, anycast or multicast address."""
    return _load_address_type(_FIB_OF_DESTINATION) + _compare_register(_pack_native(_UNICAST), negate)


def xt_established_or_related() -> Expression:
    """Packets of established and related connections, as the xtables match that iptables-nft writes.

    A native `ct` expression in one of its chains would keep iptables from listing or changing the whole table.
    """
    match_data = _XT_CONNTRACK.pack(_XT_CONNTRACK_STATE, 0, _ESTABLISHED_OR_RELATED)
    return _encode_expression(
        "match", string(1, "conntrack"), be32(2, _XT_CONNTRACK_REVISION), attribute(3, match_data)
    )


def xt_destination_port(transport: TransportProtocol, number: int) -> Expression:
    """Packets to this port, as an xtables match: iptables-nft before 1.8.8 cannot read the native form."""
    match_data = _XT_PORTS.pack(0, 0xFFFF, number, number)
    match = _encode_expression("match", string(1, transport.name.lower()), be32(2, 0), attribute(3, match_data))
    return protocol(transport) + match


def source_port(protocol: TransportProtocol, port: int) -> Expression:
    """TCP or UDP packets from this port."""
    return _match_port(protocol, 0, port)


def destination_port(protocol: TransportProtocol, port: int) -> Expression:
    """TCP or UDP packets to this port."""
    return _match_port(protocol, 2, port)


def destination_in(name: str, version: int, *, negate: bool = False) -> Expression:
    """Packets of this IP version to an address in the table's set `name`."""
    return _match_family(version) + _load_payload(_NETWORK_HEADER, *_DESTINATION[version]) + _match_set(name, negate)


def ct_state(states: ConntrackState) -> Expression:
    """Packets in one of these conntrack states."""
    return _load_ct(_CT_STATE) + _mask_register(_pack_native(states)) + _compare_register(bytes(4), negate=True)


def ct_is_reply() -> Expression:
    """Packets in the reply direction of a tracked connection."""
    return _load_ct(_CT_DIRECTION) + _compare_register(bytes((_CT_REPLY,)))


def ct_is_unconfirmed() -> Expression:
    """Packets that would create their conntrack entry."""
    return _load_ct(_CT_STATUS) + _mask_register(_pack_native(_IPS_CONFIRMED)) + _compare_register(_pack_native(0))


def ct_is_expected() -> Expression:
    """Packets of a connection that a helper has announced. Its state is `related` only until the first reply."""
    return _load_ct(_CT_STATUS) + _mask_register(_pack_native(_IPS_EXPECTED)) + _compare_register(bytes(4), negate=True)


def ct_has_dnat() -> Expression:
    """Packets of a connection whose destination is translated."""
    return _load_ct(_CT_STATUS) + _mask_register(_pack_native(_IPS_DST_NAT)) + _compare_register(bytes(4), negate=True)


def ct_destination(network: str, *, negate: bool = False) -> Expression:
    """Packets of a connection to this network, after DNAT. Negated: those of the same IP version to elsewhere."""
    net = ip_network(network)
    masked = b"" if net.prefixlen == net.max_prefixlen else _mask_register(net.netmask.packed)
    return _load_ct_destination(net.version) + masked + _compare_register(net.network_address.packed, negate)


def ct_source_in(name: str, version: int) -> Expression:
    """Packets of a connection whose client, before SNAT, is in a set."""
    original_source = (be32(2, _CT_SOURCE[version]), attribute(3, bytes((_CT_ORIGINAL,))))
    load = _match_family(version) + _encode_expression("ct", be32(1, _REGISTER), *original_source)
    return load + _match_set(name, negate=False)


def ct_has_helper() -> Expression:
    """Packets whose connection was given a conntrack helper by a rule."""
    return _load_ct(_CT_STATUS) + _mask_register(_pack_native(_IPS_HELPER)) + _compare_register(bytes(4), negate=True)


@cache
def protocol(number: int) -> Expression:
    """Packets of this IP protocol, also after IPv6 extension headers."""
    return _load_meta(_META_L4PROTO) + _compare_register(bytes((number,)))


def tcp_flags(flags: TcpFlag, mask: TcpFlag, *, negate: bool = False) -> Expression:
    """TCP segments that have exactly these flags among those of the mask.

    The flags are tested first, and as part of an aligned word, because the kernel does that without a function call.
    """
    word = _load_payload(_TRANSPORT_HEADER, _TCP_FLAGS_WORD, 4) + _mask_register(bytes((0, mask, 0, 0)))
    return word + _compare_register(bytes((0, flags, 0, 0)), negate) + protocol(TransportProtocol.TCP)


def port(number: int, *, negate: bool = False) -> Expression:
    """Packets to this port. The rule must already have matched a protocol with ports."""
    return _load_payload(_TRANSPORT_HEADER, 2, 2) + _compare_register(number.to_bytes(2, "big"), negate)


def from_port(number: int) -> Expression:
    """Packets from this port, if their protocol has ports."""
    return _load_payload(_TRANSPORT_HEADER, 0, 2) + _compare_register(number.to_bytes(2, "big"))


def port_range(first: int, last: int) -> Expression:
    """Packets to a port from `first` to `last`. The rule must already have matched a protocol with ports."""
    comparisons = (
        _encode_expression("cmp", be32(1, _REGISTER), be32(2, operation), nested(3, be16(1, limit)))
        for operation, limit in ((_AT_LEAST, first), (_AT_MOST, last))
    )
    return _load_payload(_TRANSPORT_HEADER, 2, 2) + b"".join(comparisons)


def port_outside(first: int, last: int) -> Expression:
    """The opposite of `port_range`."""
    limits = nested(3, be16(1, first)), nested(4, be16(1, last))
    comparison = _encode_expression("range", be32(1, _REGISTER), be32(2, _NOT_EQUAL), *limits)
    return _load_payload(_TRANSPORT_HEADER, 2, 2) + comparison


def udp_payload_starts_with(prefix: bytes) -> Expression:
    """Datagrams whose payload begins with these bytes. The rule must already have matched UDP."""
    return _load_payload(_TRANSPORT_HEADER, _UDP_HEADER_BYTES, len(prefix)) + _compare_register(prefix)


def udp_payload_bits(offset: int, mask: int, value: int) -> Expression:
    """Datagrams whose payload has a byte at `offset` that equals `value` under the mask."""
    load = _load_payload(_TRANSPORT_HEADER, _UDP_HEADER_BYTES + offset, 1) + _mask_register(bytes((mask,)))
    return protocol(TransportProtocol.UDP) + load + _compare_register(bytes((value,)))


def icmp(version: int, kind: int, code: int | None = None) -> Expression:
    """Messages of this type in the ICMP of an IP version, and with this code if one is given."""
    header = bytes((kind,) if code is None else (kind, code))
    load = protocol(_ICMP_PROTOCOL[version]) + _load_payload(_TRANSPORT_HEADER, 0, len(header))
    return load + _compare_register(header)


def arrived_unencrypted() -> Expression:
    """Arriving packets that IPsec did not decrypt."""
    return _load_meta(_META_SECPATH) + _compare_register(bytes(1))


def leaves_unencrypted(*, negate: bool = False) -> Expression:
    """Outgoing packets that IPsec will not encrypt."""
    return _encode_expression("rt", be32(1, _REGISTER), be32(2, _RT_XFRM)) + _compare_register(bytes(1), negate)


def in_set(fields: Sequence[PacketField], members: str | AnonymousSet, *, negate: bool = False) -> Expression:
    """Packets whose concatenated fields are in a set. Packets of another IP version do not match."""
    return _load_fields(fields) + _match_set(members, negate)


def verdict_map(fields: Sequence[PacketField], name: str) -> Expression:
    """Look up these fields in a verdict map and apply the verdict; packets without an entry continue."""
    options = (string(1, name), be32(2, _REGISTER), be32(3, _VERDICT_REGISTER))
    return _load_fields(fields) + _encode_expression("lookup", *options)


# --- statements ---


def accept() -> Expression:
    """Accept the packet in this base chain."""
    return _encode_verdict(ACCEPT)


def drop() -> Expression:
    return _encode_verdict(DROP)


def reset() -> Expression:
    """Reject a TCP packet with a reset; other packets do not match."""
    return protocol(TransportProtocol.TCP) + _encode_expression("reject", be32(1, _TCP_RESET), attribute(2, bytes(1)))


def jump(chain: str) -> Expression:
    """Continue in another chain of the table, then return here."""
    return _encode_verdict(NftVerdict(-3, chain))


def go_to(chain: str) -> Expression:
    """Continue in another chain of the table, and do not come back."""
    return _encode_verdict(goto(chain))


def return_to_caller() -> Expression:
    """Return to the calling chain; in a base chain, apply its policy."""
    return _encode_verdict(RETURN)


def counter() -> Expression:
    """Count packets and bytes that reach this expression."""
    return _encode_expression("counter")


def named_counter(name: str) -> Expression:
    """Count packets and bytes in a named counter of the table."""
    return _encode_expression("objref", be32(1, COUNTER_OBJECT), string(2, name))


def update_set(fields: Sequence[PacketField], name: str, attached: Expression) -> Expression:
    """Add these fields to a dynamic set, or renew their timeout. The rule ends here if the set is full.

    Each element has its own copy of the `attached` counter or limit, which is evaluated, too.
    """
    attached_name_and_options = attached[_ATTRIBUTE_HEADER_BYTES:]
    options = (string(1, name), be32(3, _DYNSET_UPDATE), be32(4, _REGISTER), nested(7, attached_name_and_options))
    return _load_fields(fields) + _encode_expression("dynset", *options)


def delete_from_set(fields: Sequence[PacketField], name: str) -> Expression:
    """Delete these fields from a dynamic set. Needs Linux 5.4."""
    options = (string(1, name), be32(3, _DYNSET_DELETE), be32(4, _REGISTER))
    return _load_fields(fields) + _encode_expression("dynset", *options)


def set_mark(value: int, mask: int) -> Expression:
    """Set the bits of the packet's mark that the mask selects."""
    changed = _mask_register(_pack_native(mask ^ 0xFFFFFFFF), _pack_native(value))
    return _load_meta(_META_MARK) + changed + _encode_expression("meta", be32(2, _META_MARK), be32(3, _REGISTER))


def set_priority(value: int) -> Expression:
    """Set the packet's tc priority."""
    return _load_value(_pack_native(value)) + _encode_expression("meta", be32(2, _META_PRIORITY), be32(3, _REGISTER))


def add_priority_bits(bits: int) -> Expression:
    """Set these bits in the packet's tc priority."""
    changed = _load_meta(_META_PRIORITY) + _mask_register(_pack_native(bits ^ 0xFFFFFFFF), _pack_native(bits))
    return changed + _encode_expression("meta", be32(2, _META_PRIORITY), be32(3, _REGISTER))


def set_priority_to_cgroup(level: int) -> Expression:
    """Set the tc priority to the hash that `socket_cgroup` compares. Sockets above this level do not match."""
    return _load_cgroup_digest(level) + _encode_expression("meta", be32(2, _META_PRIORITY), be32(3, _REGISTER))


def limit(per_second: int, burst: int) -> Expression:
    """Match packets up to this rate (a token bucket)."""
    return _encode_expression("limit", be64(1, per_second), be64(2, 1), be32(3, burst))


def log(prefix: str, group: int, snaplen: int) -> Expression:
    """Send the first `snaplen` bytes of the packet to an NFLOG group."""
    return _encode_expression("log", be16(1, group), string(2, prefix), be32(3, snaplen))


def queue(number: int) -> Expression:
    """Pass the packet to an NFQUEUE queue, or accept it if no program reads that. Needs the module nft_queue."""
    return _encode_expression("queue", be16(1, number), be16(2, 1), be16(3, _QUEUE_BYPASS))


def xt_queue(number: int) -> Expression:
    """The same as `queue` with the xtables target. nft warns that iptables-nft manages a table that has it."""
    options = attribute(3, _XT_NFQUEUE.pack(number, 1, _QUEUE_BYPASS))
    return _encode_expression("target", string(1, "NFQUEUE"), be32(2, _XT_NFQUEUE_REVISION), options)


def notrack() -> Expression:
    """Exclude the packet from connection tracking; only in chains with a priority of -300 (`raw`) or lower."""
    return _encode_expression("notrack")


def set_udp_port(port: int) -> Expression:
    """Rewrite a datagram's destination port without conntrack. Its checksum is corrected, unless it has none."""
    load = _load_value(port.to_bytes(2, "big"))
    field = (be32(2, _TRANSPORT_HEADER), be32(3, 2), be32(4, 2))
    return load + _encode_expression("payload", be32(5, _REGISTER), *field, be32(8, _UPDATE_TRANSPORT_CHECKSUM))


def set_dscp(version: int, dscp: int) -> Expression:
    """Overwrite the DSCP, and keep the ECN field. Packets of the other IP version do not match."""
    shift = 2 if version == 4 else 6
    kept, added = (0xFFFF ^ 0x3F << shift).to_bytes(2, "big"), (dscp << shift).to_bytes(2, "big")
    load = _match_family(version) + _load_payload(_NETWORK_HEADER, 0, 2) + _mask_register(kept, added)
    checksum = (be32(6, _INTERNET_CHECKSUM), be32(7, _IPV4_CHECKSUM)) if version == 4 else ()
    location = (be32(2, _NETWORK_HEADER), be32(3, 0), be32(4, 2))
    return load + _encode_expression("payload", be32(5, _REGISTER), *location, *checksum)


def set_source_port(transport: TransportProtocol, number: int) -> Expression:
    """Rewrite the source port without conntrack, in a packet that has a checksum."""
    return _set_port(transport, 0, number)


def set_destination_port(transport: TransportProtocol, number: int) -> Expression:
    """Rewrite the destination port of an arriving packet without conntrack."""
    return set_udp_port(number) if transport is TransportProtocol.UDP else _set_port(transport, 2, number)


def _set_port(transport: TransportProtocol, offset: int, number: int) -> Expression:
    field = (be32(5, _REGISTER), be32(2, _TRANSPORT_HEADER), be32(3, offset), be32(4, 2))
    checksum = be32(7, _TCP_CHECKSUM if transport is TransportProtocol.TCP else _UDP_CHECKSUM)
    store = _encode_expression("payload", *field, be32(6, _INTERNET_CHECKSUM), checksum)
    return _load_value(number.to_bytes(2, "big")) + store


def set_prefix(field: AddressField, network: IPv4Network | IPv6Network) -> Expression:
    """Move an address into a network without conntrack, keeping its host part. The rule must have matched its version.

    Checksums are corrected, except those inside a quoted packet: nftables cannot reach them, and Linux ignores them.
    """
    base, offset, size = _locate_address(field, network.version)
    if base == _NETWORK_HEADER:
        header = (be32(6, _INTERNET_CHECKSUM), be32(7, _IPV4_CHECKSUM)) if network.version == 4 else ()
        checksum = (*header, be32(8, _UPDATE_TRANSPORT_CHECKSUM))
    else:
        checksum = (be32(6, _INTERNET_CHECKSUM), be32(7, _ICMP_CHECKSUM))
    load = _load_payload(base, offset, size) + _mask_register(network.hostmask.packed, network.network_address.packed)
    location = (be32(2, base), be32(3, offset), be32(4, size))
    return load + _encode_expression("payload", be32(5, _REGISTER), *location, *checksum)


def set_destination(version: int, fields: Sequence[PacketField], name: str) -> Expression:
    """Overwrite the destination, but no checksum, with a map's value. Packets without an entry do not match."""
    look_up = _encode_expression("lookup", string(1, name), be32(2, _REGISTER), be32(3, _REGISTER))
    return _match_family(version) + _load_fields(fields) + look_up + _store_destination(version)


def restore_destination(version: int) -> Expression:
    """Undo `set_destination` for a tracked packet of this IP version in its connection's original direction."""
    return _load_ct_destination(version) + _store_destination(version)


def clamp_mss(size: int) -> Expression:
    """Lower a TCP segment's option "maximum segment size" to this; a smaller one stays."""
    option = (attribute(2, bytes((_TCP_OPTION_MSS,))), be32(3, 2), be32(4, 2), be32(6, _TCP_OPTION))
    return _load_value(size.to_bytes(2, "big")) + _encode_expression("exthdr", be32(7, _REGISTER), *option)


def masquerade() -> Expression:
    """Source-NAT the packet to the address of the output interface; only in chains of type nat."""
    return _encode_expression("masq")


def snat(address: str) -> Expression:
    """Source-NAT the packet to this address of its IP version; only in chains of type nat."""
    return _encode_nat(_NAT_SOURCE, address)


def dnat(address: str) -> Expression:
    """Destination-NAT the packet to this address of its IP version; only in chains of type nat."""
    return _encode_nat(_NAT_DESTINATION, address)


def _encode_nat(kind: int, address: str) -> Expression:
    host = ip_network(address)
    fields = (be32(1, kind), be32(2, _NFPROTO[host.version]), be32(3, _REGISTER))
    return _load_value(host.network_address.packed) + _encode_expression("nat", *fields)


def redirect(port: int) -> Expression:
    """Destination-NAT the packet to this port of the local host; only in chains of type nat."""
    return _load_value(port.to_bytes(2, "big")) + _encode_expression("redir", be32(1, _REGISTER))


# --- encoding ---


def _encode_expression(name: str, *attributes: bytes) -> Expression:
    return nested(1, string(1, name), nested(2, *attributes))


def _pack_native(value: int) -> bytes:
    """Encode a number in host byte order, in which the kernel keeps marks, states and address types."""
    return value.to_bytes(4, sys.byteorder)


def _load_value(value: bytes) -> Expression:
    return _encode_expression("immediate", be32(1, _REGISTER), nested(2, attribute(1, value)))


def _load_cgroup(level: int) -> Expression:
    return _encode_expression("socket", be32(1, _SOCKET_CGROUP), be32(2, _REGISTER), be32(3, level))


def _load_cgroup_digest(level: int) -> Expression:
    """nft would list a plain ID as a path, and refuse a saved ruleset as a whole once that cgroup is gone."""
    modulus_and_seed = (be32(4, 0xFFFFFFFF), be32(5, 1))
    registers = (be32(1, _REGISTER), be32(2, _REGISTER))
    return _load_cgroup(level) + _encode_expression("hash", *registers, be32(3, _CGROUP_ID_BYTES), *modulus_and_seed)


def _load_ct(key: int) -> Expression:
    return _encode_expression("ct", be32(1, _REGISTER), be32(2, key))


def _load_ct_destination(version: int) -> Expression:
    reply_source = (be32(2, _CT_SOURCE[version]), attribute(3, bytes((_CT_REPLY,))))
    return _match_family(version) + _encode_expression("ct", be32(1, _REGISTER), *reply_source)


def _store_destination(version: int) -> Expression:
    offset, size = _DESTINATION[version]
    return _encode_expression("payload", be32(5, _REGISTER), be32(2, _NETWORK_HEADER), be32(3, offset), be32(4, size))


def _load_meta(key: int, register: int = _REGISTER) -> Expression:
    return _encode_expression("meta", be32(1, register), be32(2, key))


def _compare_register(value: bytes, negate: bool = False) -> Expression:
    operation = _NOT_EQUAL if negate else _EQUAL
    return _encode_expression("cmp", be32(1, _REGISTER), be32(2, operation), nested(3, attribute(1, value)))


def _load_address_type(end: int) -> Expression:
    return _encode_expression("fib", be32(1, _REGISTER), be32(2, _FIB_ADDRESS_TYPE), be32(3, end))


@cache
def _load_payload(base: int, offset: int, size: int, register: int = _REGISTER) -> Expression:
    return _encode_expression("payload", be32(1, register), be32(2, base), be32(3, offset), be32(4, size))


def _load_fields(fields: Sequence[PacketField]) -> Expression:
    """Load fields into consecutive registers, after checking the packet's IP version."""
    version = next((field.value.version for field in fields if field.value.version), 0)
    expressions, position = [_match_family(version)] if version else [], 0
    for field in fields:
        location = field.value
        register = _FIRST_QUARTER + position // 4 if position % _REGISTER_SIZE else 1 + position // _REGISTER_SIZE
        if location.base:
            expressions.append(_load_payload(location.base, location.offset, location.size, register))
        else:
            expressions.append(_load_meta(location.offset, register))
        position += location.size + -location.size % 4
    return b"".join(expressions)


def _locate_address(field: AddressField, version: int) -> tuple[int, int, int]:
    """Return the payload base, offset and size of an address."""
    is_source = field in (AddressField.SOURCE, AddressField.QUOTED_SOURCE)
    offset, size = (_SOURCE if is_source else _DESTINATION)[version]
    if field in (AddressField.SOURCE, AddressField.DESTINATION):
        return _NETWORK_HEADER, offset, size
    return _TRANSPORT_HEADER, _ICMP_HEADER_BYTES + offset, size


def _mask_register(mask: bytes, xor: bytes = b"") -> Expression:
    added = nested(5, attribute(1, xor or bytes(len(mask))))
    masked = nested(4, attribute(1, mask))
    return _encode_expression("bitwise", be32(1, _REGISTER), be32(2, _REGISTER), be32(3, len(mask)), masked, added)


def _match_set(members: str | AnonymousSet, negate: bool) -> Expression:
    inverted = (be32(5, _LOOKUP_INVERTED),) if negate else ()
    if isinstance(members, AnonymousSet):
        return _encode_expression(
            "lookup", string(1, ANONYMOUS_NAME), be32(2, _REGISTER), be32(4, members.number), *inverted
        )
    return _encode_expression("lookup", string(1, members), be32(2, _REGISTER), *inverted)


@cache
def _match_family(version: int) -> Expression:
    return _load_meta(_META_NFPROTO) + _compare_register(bytes((_NFPROTO[version],)))


def _match_address(network: str, field: dict[int, tuple[int, int]], negate: bool, bare: bool = False) -> Expression:
    net: IPv4Network | IPv6Network = ip_network(network, strict=False)
    offset, size = field[net.version]
    loaded = (b"" if bare else _match_family(net.version)) + _load_payload(_NETWORK_HEADER, offset, size)
    masked = b"" if net.prefixlen == net.max_prefixlen else _mask_register(net.netmask.packed)
    return loaded + masked + _compare_register(net.network_address.packed, negate)


def _match_port(transport: TransportProtocol, offset: int, number: int) -> Expression:
    return (
        protocol(transport) + _load_payload(_TRANSPORT_HEADER, offset, 2) + _compare_register(number.to_bytes(2, "big"))
    )


def encode_verdict_data(verdict: NftVerdict) -> bytes:
    """Encode a verdict for a rule or a map element."""
    chain = (string(2, verdict.chain),) if verdict.chain else ()
    return nested(2, be32(1, verdict.code), *chain)


def _encode_verdict(verdict: NftVerdict) -> Expression:
    return _encode_expression("immediate", be32(1, _VERDICT_REGISTER), nested(2, encode_verdict_data(verdict)))
