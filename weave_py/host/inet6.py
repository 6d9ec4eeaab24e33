"""Prepares an interface for IPv6: its addresses work at once, and neighbours learn changed ones.

The kernel normally checks a new address for duplicates. A connection started during this check uses ::1 as its source
and never works. The ring allocates each address once, so the check is switched off. Acts in the namespace of the
calling thread. Source: RFC 4861, sections 4.4 and 7.2.6 (neighbour advertisements); RFC 4443, section 2.3 (checksum).
"""

import struct
from ipaddress import IPv6Address

from linux.sysctl import read, write

ICMPV6, ADVERTISEMENT = 58, 136
_SOLICITATION, _OVERRIDE, _SOURCE_LINK_ADDRESS, _TARGET_LINK_ADDRESS = 135, 0x20000000, 1, 2
_LINK_LOCAL = IPv6Address("fe80::").packed[:8]
_SOLICITED = IPv6Address("ff02::1:ff00:0").packed[:13]
_ALL_NODES = IPv6Address("ff02::1")
ALL_NODES_MAC = bytes.fromhex("333300000001")
_HOP_LIMIT = 255


def switch_on(interface: str) -> None:
    """Switch IPv6 on. A container needs it on `lo`, too: otherwise it could not reach its own addresses."""
    setting = f"ipv6/conf/{interface}/disable_ipv6"
    # Writing takes the kernel's lock for interfaces, which all namespaces share.
    if read(setting) != "0":
        write(setting, "0")


def prepare(interface: str) -> None:
    """Call this before the interface is up: switches IPv6 on, and the check for duplicates off."""
    switch_on(interface)
    write(f"ipv6/conf/{interface}/accept_dad", "0")
    # Keep the address when the interface is taken down, as with IPv4.
    write(f"ipv6/conf/{interface}/keep_addr_on_down", "1")


def advertisement(hardware: bytes, address: IPv6Address) -> bytes:
    """An unsolicited neighbour advertisement, including its IPv6 header."""
    option = bytes((_TARGET_LINK_ADDRESS, 1)) + hardware
    body = struct.pack(">BBHI", ADVERTISEMENT, 0, 0, _OVERRIDE) + address.packed + option
    return _packet(address, _ALL_NODES, body)


def solicitation(address: IPv6Address) -> tuple[bytes, bytes]:
    """The question whether anybody has an address, as a host asks that has none itself (RFC 4862, section 5.4.2).

    Returns the MAC address of its group, and the packet. The answer goes to all nodes.
    """
    group = IPv6Address(_SOLICITED + address.packed[-3:])
    body = struct.pack(">BBHI", _SOLICITATION, 0, 0, 0) + address.packed
    return b"\x33\x33" + group.packed[-4:], _packet(IPv6Address(0), group, body)


def resolution(hardware: bytes, address: IPv6Address) -> tuple[bytes, bytes]:
    """A neighbour solicitation from the link-local address of a MAC address (RFC 4291, appendix A).

    Returns the MAC address of its group, and the packet. The answer goes to `hardware` alone.
    """
    group = IPv6Address(_SOLICITED + address.packed[-3:])
    identifier = bytes((hardware[0] ^ 2,)) + hardware[1:3] + b"\xff\xfe" + hardware[3:]
    body = struct.pack(">BBHI", _SOLICITATION, 0, 0, 0) + address.packed + bytes((_SOURCE_LINK_ADDRESS, 1)) + hardware
    return b"\x33\x33" + group.packed[-4:], _packet(IPv6Address(_LINK_LOCAL + identifier), group, body)


def _packet(source: IPv6Address, target: IPv6Address, body: bytes) -> bytes:
    """An ICMPv6 message with its checksum and IPv6 header."""
    pseudo = source.packed + target.packed + struct.pack(">II", len(body), ICMPV6)
    total = sum(struct.unpack(f">{(len(pseudo) + len(body)) // 2}H", pseudo + body))
    total = (total & 0xFFFF) + (total >> 16)
    checksum = ~(total + (total >> 16)) & 0xFFFF
    header = struct.pack(">IHBB", 6 << 28, len(body), ICMPV6, _HOP_LIMIT) + source.packed + target.packed
    return header + body[:2] + checksum.to_bytes(2, "big") + body[4:]
