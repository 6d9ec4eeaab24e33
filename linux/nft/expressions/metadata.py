"""Matches on what the kernel knows about a packet: its interfaces, socket, mark, route and connection. Sans-IO."""

import struct
import sys
from ipaddress import ip_network

from linux.netlink.codec import attribute, be32, string
from linux.nft.expressions.encoding import (
    CGROUP_ID_BYTES,
    CT_ORIGINAL,
    CT_REPLY,
    CT_SOURCE,
    DESTINATION_ADDRESS,
    META_IIF,
    META_IIFKIND,
    META_IIFNAME,
    META_MARK,
    META_OIFKIND,
    META_OIFNAME,
    META_PKTTYPE,
    META_PRIORITY,
    META_SECPATH,
    META_SKUID,
    NETWORK_HEADER,
    NO_UID,
    REGISTER,
    ROOT_CGROUP_ID,
    ConntrackState,
    Expression,
    compare_register,
    encode_expression,
    encode_ifname,
    load_cgroup,
    load_cgroup_digest,
    load_ct_destination,
    load_meta,
    load_payload,
    mask_register,
    match_family,
    match_set,
    pack_native,
)

_RT_XFRM = 4
_SOCKET_TRANSPARENT = 0
_ESTABLISHED_OR_RELATED = 0x2 | 0x4
_FIB_INTERFACE, _FIB_INTERFACE_NAME, _FIB_ADDRESS_TYPE = 1, 2, 3
_FIB_OF_SOURCE, _FIB_OF_DESTINATION, _FIB_THROUGH_INPUT = 1, 2, 8
_UNICAST, _LOCAL_ADDRESS, _UNREACHABLE = 1, 2, 7
# struct xt_physdev_info: two names with their masks, the inverted options, and the options.
_XT_PHYSDEV_IS_IN = struct.pack("=64xBB6x", 0, 0x08)
# struct xt_conntrack_mtinfo3: the fields to compare, which are inverted, and the states; the rest means "any".
_XT_CONNTRACK = struct.Struct("=146xHHH16x")
_XT_CONNTRACK_REVISION, _XT_CONNTRACK_STATE = 3, 1
_CT_DESTINATION = {4: 20, 6: 22}
_CT_STATE, _CT_DIRECTION, _CT_STATUS, _CT_MARK, _CT_DESTINATION_PORT = 0, 1, 2, 3, 12
_IPS_EXPECTED, _IPS_CONFIRMED, _IPS_DST_NAT = 1 << 0, 1 << 3, 1 << 5
_IPS_HELPER = 1 << 13


def in_interface(name: str, *, negate: bool = False) -> Expression:
    """Packets that arrived on this interface. As in nft, a final `*` stands for any characters."""
    return load_meta(META_IIFNAME) + compare_register(_encode_ifname_pattern(name), negate)


def out_interface(name: str, *, negate: bool = False) -> Expression:
    """Packets that leave by this interface. As in nft, a final `*` stands for any characters."""
    return load_meta(META_OIFNAME) + compare_register(_encode_ifname_pattern(name), negate)


def _encode_ifname_pattern(name: str) -> bytes:
    return name[:-1].encode() if name.endswith("*") else encode_ifname(name)


def in_interface_prefix(prefix: str) -> Expression:
    """Packets that arrived on an interface whose name begins like this."""
    return load_meta(META_IIFNAME) + compare_register(prefix.encode())


def out_interface_prefix(prefix: str) -> Expression:
    """Packets that leave by an interface whose name begins like this."""
    return load_meta(META_OIFNAME) + compare_register(prefix.encode())


def in_interface_in(name: str, *, negate: bool = False) -> Expression:
    """Packets that arrived on an interface whose name is in a set."""
    return load_meta(META_IIFNAME) + match_set(name, negate=negate)


def out_interface_in(name: str, *, negate: bool = False) -> Expression:
    """Packets that leave by an interface whose name is in a set."""
    return load_meta(META_OIFNAME) + match_set(name, negate=negate)


def out_interface_and_destination_in(name: str, *, negate: bool = False) -> Expression:
    """Packets whose output interface and IPv4 destination are in a set. The IP version is not checked."""
    destination = load_payload(NETWORK_HEADER, *DESTINATION_ADDRESS[4], REGISTER + 1)
    return load_meta(META_OIFNAME) + destination + match_set(name, negate)


def has_socket() -> Expression:
    """Packets that a process of this namespace has sent. A tunnel's packet keeps the socket of the inner one."""
    return load_meta(META_SKUID) + compare_register(pack_native(NO_UID), negate=True)


def finds_bound_socket() -> Expression:
    """Arriving packets for which this host has a socket."""
    load = encode_expression("socket", be32(1, _SOCKET_TRANSPARENT), be32(2, REGISTER))
    return load + compare_register(b"\0")


def socket_of_other_user(uid: int) -> Expression:
    """Packets of a socket that another user has created."""
    return load_meta(META_SKUID) + compare_register(pack_native(uid), negate=True)


def socket_cgroup(level: int, digest: int) -> Expression:
    """Packets whose socket is in or below the cgroup (v2) at this level whose ID has this hash. Not at POSTROUTING."""
    return load_cgroup_digest(level) + compare_register(pack_native(digest))


def socket_below_root_cgroup(level: int) -> Expression:
    """Packets whose socket has a cgroup (v2) at this level that is not the machine's root."""
    root = ROOT_CGROUP_ID.to_bytes(CGROUP_ID_BYTES, sys.byteorder)
    return load_cgroup(level) + compare_register(root, negate=True)


def has_no_input() -> Expression:
    """Packets without an input interface. At POSTROUTING, that of a tunnel's packet is its device (since Linux 5.5)."""
    return load_meta(META_IIF) + compare_register(pack_native(0))


def in_interface_kind(kind: str) -> Expression:
    """Packets that arrived on an interface of this kind, such as `bridge` (since Linux 5.2)."""
    return load_meta(META_IIFKIND) + compare_register(encode_ifname(kind), negate=False)


def out_interface_kind(kind: str) -> Expression:
    """Packets that leave by an interface of this kind."""
    return load_meta(META_OIFKIND) + compare_register(encode_ifname(kind), negate=False)


def mark(value: int, mask: int = 0xFFFFFFFF, *, negate: bool = False) -> Expression:
    """Packets whose mark, under the mask, equals `value`."""
    masked = b"" if mask == 0xFFFFFFFF else mask_register(pack_native(mask))
    return load_meta(META_MARK) + masked + compare_register(pack_native(value), negate)


def priority(value: int, mask: int = 0xFFFFFFFF, *, negate: bool = False) -> Expression:
    """Packets whose tc priority, under the mask, equals `value`."""
    masked = b"" if mask == 0xFFFFFFFF else mask_register(pack_native(mask))
    return load_meta(META_PRIORITY) + masked + compare_register(pack_native(value), negate)


def packet_type(number: int) -> Expression:
    """Packets of this type, such as PACKET_HOST."""
    return load_meta(META_PKTTYPE) + compare_register(bytes((number,)))


def from_this_host(*, negate: bool = False) -> Expression:
    """Packets whose source is an address of this host."""
    return _load_address_type(_FIB_OF_SOURCE) + compare_register(pack_native(_LOCAL_ADDRESS), negate)


def to_this_host(*, negate: bool = False) -> Expression:
    """Packets whose destination is an address of this host."""
    return _load_address_type(_FIB_OF_DESTINATION) + compare_register(pack_native(_LOCAL_ADDRESS), negate)


def source_behind(interface: str) -> Expression:
    """Packets whose source this host reaches through that interface. Only at PREROUTING."""
    route = encode_expression("fib", be32(1, REGISTER), be32(2, _FIB_INTERFACE_NAME), be32(3, _FIB_OF_SOURCE))
    return route + compare_register(encode_ifname(interface))


def lacks_reverse_path() -> Expression:
    """Packets whose source this host does not reach through their input interface (RFC 3704). Only at PREROUTING."""
    flags = be32(3, _FIB_OF_SOURCE | _FIB_THROUGH_INPUT)
    return encode_expression("fib", be32(1, REGISTER), be32(2, _FIB_INTERFACE), flags) + compare_register(bytes(4))


def no_route() -> Expression:
    """Packets to an address that this host has no route to."""
    return _load_address_type(_FIB_OF_DESTINATION) + compare_register(pack_native(_UNREACHABLE))


def to_other_host(*, negate: bool = False) -> Expression:
    """Packets to one other host, unlike those to a local, broadcast, anycast or multicast address."""
    return _load_address_type(_FIB_OF_DESTINATION) + compare_register(pack_native(_UNICAST), negate)


def xt_from_bridge_port() -> Expression:
    """Packets that have entered by a port of a bridge, as the xtables match `physdev --physdev-is-in`."""
    return encode_expression("match", string(1, "physdev"), be32(2, 0), attribute(3, _XT_PHYSDEV_IS_IN))


def xt_established_or_related() -> Expression:
    """Packets of established and related connections, as the xtables match that iptables-nft writes.

    A native `ct` expression in one of its chains would keep iptables from listing or changing the whole table.
    """
    match_data = _XT_CONNTRACK.pack(_XT_CONNTRACK_STATE, 0, _ESTABLISHED_OR_RELATED)
    return encode_expression("match", string(1, "conntrack"), be32(2, _XT_CONNTRACK_REVISION), attribute(3, match_data))


def ct_state(states: ConntrackState) -> Expression:
    """Packets in one of these conntrack states."""
    return _load_ct(_CT_STATE) + mask_register(pack_native(states)) + compare_register(bytes(4), negate=True)


def ct_is_reply() -> Expression:
    """Packets in the reply direction of a tracked connection."""
    return _load_ct(_CT_DIRECTION) + compare_register(bytes((CT_REPLY,)))


def ct_is_unconfirmed() -> Expression:
    """Packets that would create their conntrack entry."""
    return _load_ct(_CT_STATUS) + mask_register(pack_native(_IPS_CONFIRMED)) + compare_register(pack_native(0))


def ct_is_expected() -> Expression:
    """Packets of a connection that a helper has announced. Its state is `related` only until the first reply."""
    return _load_ct(_CT_STATUS) + mask_register(pack_native(_IPS_EXPECTED)) + compare_register(bytes(4), negate=True)


def ct_has_dnat() -> Expression:
    """Packets of a connection whose destination is translated."""
    return _load_ct(_CT_STATUS) + mask_register(pack_native(_IPS_DST_NAT)) + compare_register(bytes(4), negate=True)


def ct_mark(value: int, mask: int) -> Expression:
    """Packets of a connection whose mark, under the mask, equals `value`."""
    return _load_ct(_CT_MARK) + mask_register(pack_native(mask)) + compare_register(pack_native(value))


def set_ct_mark(value: int, mask: int) -> Expression:
    """Set the bits of the connection's mark that the mask selects."""
    changed = _load_ct(_CT_MARK) + mask_register(pack_native(mask ^ 0xFFFFFFFF), pack_native(value))
    return changed + encode_expression("ct", be32(2, _CT_MARK), be32(4, REGISTER))


def ct_destination(network: str, *, negate: bool = False) -> Expression:
    """Packets of a connection to this network, after DNAT. Negated: those of the same IP version to elsewhere."""
    net = ip_network(network)
    masked = b"" if net.prefixlen == net.max_prefixlen else mask_register(net.netmask.packed)
    return load_ct_destination(net.version) + masked + compare_register(net.network_address.packed, negate)


def ct_original_port(number: int) -> Expression:
    """Packets of a connection to this port, before DNAT."""
    original_port = (be32(2, _CT_DESTINATION_PORT), attribute(3, bytes((CT_ORIGINAL,))))
    return encode_expression("ct", be32(1, REGISTER), *original_port) + compare_register(number.to_bytes(2, "big"))


def ct_source_in(name: str, version: int) -> Expression:
    """Packets of a connection whose client, before SNAT, is in a set."""
    original_source = (be32(2, CT_SOURCE[version]), attribute(3, bytes((CT_ORIGINAL,))))
    load = match_family(version) + encode_expression("ct", be32(1, REGISTER), *original_source)
    return load + match_set(name, negate=False)


def ct_original_destination_in(name: str, version: int) -> Expression:
    """Packets of a connection whose destination, before DNAT, is in a set."""
    original_destination = (be32(2, _CT_DESTINATION[version]), attribute(3, bytes((CT_ORIGINAL,))))
    load = match_family(version) + encode_expression("ct", be32(1, REGISTER), *original_destination)
    return load + match_set(name, negate=False)


def ct_has_helper() -> Expression:
    """Packets whose connection was given a conntrack helper by a rule."""
    return _load_ct(_CT_STATUS) + mask_register(pack_native(_IPS_HELPER)) + compare_register(bytes(4), negate=True)


def arrived_unencrypted(*, negate: bool = False) -> Expression:
    """Arriving packets that IPsec did not decrypt."""
    return load_meta(META_SECPATH) + compare_register(bytes(1), negate)


def leaves_unencrypted(*, negate: bool = False) -> Expression:
    """Outgoing packets that IPsec will not encrypt."""
    return encode_expression("rt", be32(1, REGISTER), be32(2, _RT_XFRM)) + compare_register(bytes(1), negate)


def _load_ct(key: int) -> Expression:
    return encode_expression("ct", be32(1, REGISTER), be32(2, key))


def _load_address_type(end: int) -> Expression:
    return encode_expression("fib", be32(1, REGISTER), be32(2, _FIB_ADDRESS_TYPE), be32(3, end))
