"""Matches on the bytes of a packet: its addresses, protocol, ports and payload. Sans-IO."""

import struct
from collections.abc import Sequence
from functools import cache
from ipaddress import IPv4Network, IPv6Network, ip_network

from linux.netlink.codec import attribute, be16, be32, nested, string
from linux.nft.expressions.encoding import (
    ARPHRD_ETHER,
    AT_LEAST,
    AT_MOST,
    DESTINATION_ADDRESS,
    LINK_HEADER,
    META_IIFTYPE,
    META_L4PROTO,
    META_PROTOCOL,
    NETWORK_HEADER,
    NOT_EQUAL,
    REGISTER,
    SOURCE_ADDRESS,
    TRANSPORT_HEADER,
    VERDICT_REGISTER,
    AddressField,
    AnonymousSet,
    Expression,
    PacketField,
    TcpFlag,
    TransportProtocol,
    compare_register,
    encode_expression,
    load_fields,
    load_meta,
    load_payload,
    locate_address,
    mask_register,
    match_family,
    match_set,
)

_ICMPV6 = 58
# struct xt_tcp and struct xt_udp: the ranges of source and destination ports; the rest means "any".
_XT_PORTS = struct.Struct("=4H8x")
_TCP_FLAGS_WORD = 12
_UDP_HEADER_BYTES = 8
_ICMP_PROTOCOL = {4: 1, 6: _ICMPV6}
_MAC_SOURCE, _ETHERTYPE = (6, 6), (12, 2)
_HOP_LIMIT = 7
_IPV4_WITHOUT_OPTIONS = b"\x45"


def ip_version(version: int) -> Expression:
    return match_family(version)


def to_group_mac() -> Expression:
    """Packets whose link-layer header has Ethernet's group bit. This is much cheaper than `to_macs`."""
    return load_payload(LINK_HEADER, 0, 1) + mask_register(b"\1") + compare_register(b"\1")


def ip_source(network: str, *, negate: bool = False) -> Expression:
    """Packets from an address or network, IPv4 or IPv6. Negated: packets of the same IP version from elsewhere."""
    return _match_address(network, SOURCE_ADDRESS, negate)


def ip_destination(network: str, *, negate: bool = False, bare: bool = False) -> Expression:
    """Packets to an address or network. `bare` omits the check of the IP version, for a table of one family."""
    return _match_address(network, DESTINATION_ADDRESS, negate, bare)


def address_in(field: AddressField, network: IPv4Network | IPv6Network) -> Expression:
    """Packets with this address in a network. For a quoted address, the rule must already have matched an error."""
    load = match_family(network.version) + load_payload(*locate_address(field, network.version))
    return load + mask_register(network.netmask.packed) + compare_register(network.network_address.packed)


def mac_source(mac: bytes) -> Expression:
    """Packets that arrived in a frame from this MAC address."""
    return load_payload(LINK_HEADER, *_MAC_SOURCE) + compare_register(mac)


def to_macs(prefix: str, mask: str) -> Expression:
    """Packets in an Ethernet frame whose destination has these bits under a mask. Both are hexadecimal."""
    is_ethernet = load_meta(META_IIFTYPE) + compare_register(ARPHRD_ETHER)
    has_bits = mask_register(bytes.fromhex(mask)) + compare_register(bytes.fromhex(prefix))
    return is_ethernet + load_payload(LINK_HEADER, 0, 6) + has_bits


def ethertype(number: int) -> Expression:
    """Frames with this EtherType after the MAC addresses. For a tagged frame, it is that of the outermost tag."""
    return load_payload(LINK_HEADER, *_ETHERTYPE) + compare_register(number.to_bytes(2, "big"))


def network_protocol(number: int) -> Expression:
    """Frames with this EtherType once their outermost VLAN tag, if any, is removed."""
    return load_meta(META_PROTOCOL) + compare_register(number.to_bytes(2, "big"))


def network_bytes(offset: int, value: bytes, mask: bytes = b"", *, negate: bool = False) -> Expression:
    """Packets that have `value`, under a mask, at this offset of the network header.

    In a frame with several VLAN tags, that header begins with the second tag's priority and VLAN ID.
    """
    masked = mask_register(mask) if mask.strip(b"\xff") else b""
    return load_payload(NETWORK_HEADER, offset, len(value)) + masked + compare_register(value, negate)


def network_bytes_in(offset: int, size: int, name: str) -> Expression:
    """Packets whose bytes at this offset of the network header are in a set. The IP version is not checked."""
    return load_payload(NETWORK_HEADER, offset, size) + match_set(name, negate=False)


def hop_limit(hops: int) -> Expression:
    """IPv6 packets with this hop limit."""
    return match_family(6) + network_bytes(_HOP_LIMIT, bytes((hops,)))


def has_ipv4_options() -> Expression:
    """IPv4 packets with options, such as a source route."""
    return match_family(4) + load_payload(NETWORK_HEADER, 0, 1) + compare_register(_IPV4_WITHOUT_OPTIONS, True)


def xt_destination_port(transport: TransportProtocol, number: int) -> Expression:
    """Packets to this port, as an xtables match: iptables-nft before 1.8.8 cannot read the native form."""
    match_data = _XT_PORTS.pack(0, 0xFFFF, number, number)
    match = encode_expression("match", string(1, transport.name.lower()), be32(2, 0), attribute(3, match_data))
    return protocol(transport) + match


def source_port(protocol: TransportProtocol, port: int) -> Expression:
    """TCP or UDP packets from this port."""
    return _match_port(protocol, 0, port)


def destination_port(protocol: TransportProtocol, port: int) -> Expression:
    """TCP or UDP packets to this port."""
    return _match_port(protocol, 2, port)


def destination_in(name: str, version: int, *, negate: bool = False) -> Expression:
    """Packets of this IP version to an address in the table's set `name`."""
    return match_family(version) + load_payload(NETWORK_HEADER, *DESTINATION_ADDRESS[version]) + match_set(name, negate)


@cache
def protocol(number: int) -> Expression:
    """Packets of this IP protocol, also after IPv6 extension headers."""
    return load_meta(META_L4PROTO) + compare_register(bytes((number,)))


def tcp_flags(flags: TcpFlag, mask: TcpFlag, *, negate: bool = False) -> Expression:
    """TCP segments that have exactly these flags among those of the mask.

    The flags are tested first, and as part of an aligned word, because the kernel does that without a function call.
    """
    word = load_payload(TRANSPORT_HEADER, _TCP_FLAGS_WORD, 4) + mask_register(bytes((0, mask, 0, 0)))
    return word + compare_register(bytes((0, flags, 0, 0)), negate) + protocol(TransportProtocol.TCP)


def port(number: int, *, negate: bool = False) -> Expression:
    """Packets to this port. The rule must already have matched a protocol with ports."""
    return load_payload(TRANSPORT_HEADER, 2, 2) + compare_register(number.to_bytes(2, "big"), negate)


def from_port(number: int) -> Expression:
    """Packets from this port, if their protocol has ports."""
    return load_payload(TRANSPORT_HEADER, 0, 2) + compare_register(number.to_bytes(2, "big"))


def port_range(first: int, last: int) -> Expression:
    """Packets to a port from `first` to `last`. The rule must already have matched a protocol with ports."""
    comparisons = (
        encode_expression("cmp", be32(1, REGISTER), be32(2, operation), nested(3, be16(1, limit)))
        for operation, limit in ((AT_LEAST, first), (AT_MOST, last))
    )
    return load_payload(TRANSPORT_HEADER, 2, 2) + b"".join(comparisons)


def port_outside(first: int, last: int) -> Expression:
    """The opposite of `port_range`."""
    limits = nested(3, be16(1, first)), nested(4, be16(1, last))
    comparison = encode_expression("range", be32(1, REGISTER), be32(2, NOT_EQUAL), *limits)
    return load_payload(TRANSPORT_HEADER, 2, 2) + comparison


def udp_payload_starts_with(prefix: bytes) -> Expression:
    """Datagrams whose payload begins with these bytes. The rule must already have matched UDP."""
    return load_payload(TRANSPORT_HEADER, _UDP_HEADER_BYTES, len(prefix)) + compare_register(prefix)


def udp_payload_bits(offset: int, mask: int, value: int) -> Expression:
    """Datagrams whose payload has a byte at `offset` that equals `value` under the mask."""
    load = load_payload(TRANSPORT_HEADER, _UDP_HEADER_BYTES + offset, 1) + mask_register(bytes((mask,)))
    return protocol(TransportProtocol.UDP) + load + compare_register(bytes((value,)))


def icmp(version: int, kind: int, code: int | None = None) -> Expression:
    """Messages of this type in the ICMP of an IP version, and with this code if one is given."""
    header = bytes((kind,) if code is None else (kind, code))
    load = protocol(_ICMP_PROTOCOL[version]) + load_payload(TRANSPORT_HEADER, 0, len(header))
    return load + compare_register(header)


def in_set(fields: Sequence[PacketField], members: str | AnonymousSet, *, negate: bool = False) -> Expression:
    """Packets whose concatenated fields are in a set. Packets of another IP version do not match."""
    return load_fields(fields) + match_set(members, negate)


def verdict_map(fields: Sequence[PacketField], name: str) -> Expression:
    """Look up these fields in a verdict map and apply the verdict; packets without an entry continue."""
    options = (string(1, name), be32(2, REGISTER), be32(3, VERDICT_REGISTER))
    return load_fields(fields) + encode_expression("lookup", *options)


def _match_address(network: str, field: dict[int, tuple[int, int]], negate: bool, bare: bool = False) -> Expression:
    net: IPv4Network | IPv6Network = ip_network(network, strict=False)
    offset, size = field[net.version]
    loaded = (b"" if bare else match_family(net.version)) + load_payload(NETWORK_HEADER, offset, size)
    masked = b"" if net.prefixlen == net.max_prefixlen else mask_register(net.netmask.packed)
    return loaded + masked + compare_register(net.network_address.packed, negate)


def _match_port(transport: TransportProtocol, offset: int, number: int) -> Expression:
    return protocol(transport) + load_payload(TRANSPORT_HEADER, offset, 2) + compare_register(number.to_bytes(2, "big"))
