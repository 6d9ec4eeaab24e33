"""Prepares an interface for IPv6, and builds neighbour discovery (ND) packets.

Duplicate address detection (DAD) is turned off, because IPAM allocates each address only once, and a connection that is
opened during DAD uses ::1 as its source and never works.
Source: RFC 4861, sections 4.4 and 7.2.6 (neighbour advertisements); RFC 4443, section 2.3 (checksum).
"""

import struct
from ipaddress import IPv6Address

from linux.sysctl import read, write

ICMPV6, ADVERTISEMENT = 58, 136
_SOLICITATION, _SOURCE_LINK_ADDRESS, _TARGET_LINK_ADDRESS = 135, 1, 2
ROUTER_FLAG, _OVERRIDE_FLAG = 0x80, 0x20
_LINK_LOCAL = IPv6Address("fe80::").packed[:8]
_SOLICITED_NODE_PREFIX = IPv6Address("ff02::1:ff00:0").packed[:13]
_ALL_NODES = IPv6Address("ff02::1")
ALL_NODES_MAC = bytes.fromhex("333300000001")
_HOP_LIMIT = 255


def enable_ipv6(interface: str) -> None:
    """Enable IPv6 on an interface. A container also needs it on `lo`, to reach its own addresses."""
    setting = f"ipv6/conf/{interface}/disable_ipv6"
    # The sysctl is read first, because a write takes the RTNL lock, which all namespaces share.
    if read(setting) != "0":
        write(setting, "0")


def prepare_interface(interface: str) -> None:
    """Enable IPv6 and disable DAD. Call this before the interface is up."""
    enable_ipv6(interface)
    write(f"ipv6/conf/{interface}/accept_dad", "0")
    # Keep the address when the interface is taken down, as with IPv4.
    write(f"ipv6/conf/{interface}/keep_addr_on_down", "1")


def build_advertisement(mac: bytes, address: IPv6Address, is_router: bool) -> bytes:
    """Build an unsolicited neighbour advertisement, including its IPv6 header.

    Without the Router flag, neighbours remove their default routes through the address (RFC 4861, section 7.2.5).
    """
    option = bytes((_TARGET_LINK_ADDRESS, 1)) + mac
    body = (
        struct.pack(">BBHB3x", ADVERTISEMENT, 0, 0, _OVERRIDE_FLAG | ROUTER_FLAG * is_router) + address.packed + option
    )
    return _build_icmpv6_packet(address, _ALL_NODES, body)


def build_dad_probe(address: IPv6Address) -> tuple[bytes, bytes]:
    """Build a DAD probe: a neighbour solicitation from the unspecified address (RFC 4862, section 5.4.2).

    Return the MAC address of the solicited-node group, and the packet. The reply goes to all nodes.
    """
    group = IPv6Address(_SOLICITED_NODE_PREFIX + address.packed[-3:])
    body = struct.pack(">BBHI", _SOLICITATION, 0, 0, 0) + address.packed
    return b"\x33\x33" + group.packed[-4:], _build_icmpv6_packet(IPv6Address(0), group, body)


def build_solicitation(mac: bytes, address: IPv6Address) -> tuple[bytes, bytes]:
    """Build a neighbour solicitation from the EUI-64 link-local address of a MAC address (RFC 4291, appendix A).

    Return the MAC address of the solicited-node group, and the packet. The reply goes only to `mac`.
    """
    group = IPv6Address(_SOLICITED_NODE_PREFIX + address.packed[-3:])
    identifier = bytes((mac[0] ^ 2,)) + mac[1:3] + b"\xff\xfe" + mac[3:]
    body = struct.pack(">BBHI", _SOLICITATION, 0, 0, 0) + address.packed + bytes((_SOURCE_LINK_ADDRESS, 1)) + mac
    return b"\x33\x33" + group.packed[-4:], _build_icmpv6_packet(IPv6Address(_LINK_LOCAL + identifier), group, body)


def _build_icmpv6_packet(source: IPv6Address, target: IPv6Address, body: bytes) -> bytes:
    """Fill in the checksum of an ICMPv6 message, and prepend the IPv6 header."""
    pseudo_header = source.packed + target.packed + struct.pack(">II", len(body), ICMPV6)
    total = sum(struct.unpack(f">{(len(pseudo_header) + len(body)) // 2}H", pseudo_header + body))
    total = (total & 0xFFFF) + (total >> 16)
    checksum = ~(total + (total >> 16)) & 0xFFFF
    header = struct.pack(">IHBB", 6 << 28, len(body), ICMPV6, _HOP_LIMIT) + source.packed + target.packed
    return header + body[:2] + checksum.to_bytes(2, "big") + body[4:]
