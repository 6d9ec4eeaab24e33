"""Sends a gratuitous ARP or an unsolicited neighbour advertisement, so that neighbours drop a stale MAC address.

Source: RFC 5227, section 3 (ARP); RFC 4861, section 7.2.6 (IPv6).
"""

from collections.abc import Collection, Iterable
from ipaddress import IPv4Interface

from linux.netlink.rtnetlink import Address
from linux.sysctl import read
from weave_py.router.bridge.inet6 import ALL_NODES_MAC, build_advertisement
from weave_py.router.bridge.packet_socket import open_packet_socket

_ETH_P_ARP, _ETH_P_IPV6 = 0x0806, 0x86DD
_BROADCAST = b"\xff" * 6


def announce_addresses(interface: str, mac: str, addresses: Collection[Address]) -> None:
    """Announce the addresses of an interface. Raises OSError."""
    packed_mac = bytes.fromhex(mac.replace(":", ""))
    has_ipv6 = any(address.version == 6 for address in addresses)
    is_router = has_ipv6 and read(f"ipv6/conf/{interface}/forwarding") not in ("", "0")
    announce_bindings(interface, [(packed_mac, address, is_router) for address in addresses])


def announce_bindings(interface: str, bindings: Iterable[tuple[bytes, Address, bool]]) -> None:
    """Announce MAC address, IP address and Router flag; from the bridge, on behalf of containers. Raises OSError."""
    with open_packet_socket(interface) as sock:
        for binding in bindings:
            protocol, frame = _build_announcement(*binding)
            sock.sendto(frame, (interface, protocol))


def _build_announcement(packed_mac: bytes, address: Address, is_router: bool) -> tuple[int, bytes]:
    if isinstance(address, IPv4Interface):
        request = b"\0\1\x08\0\6\4\0\1" + packed_mac + address.ip.packed + _BROADCAST + address.ip.packed
        return _ETH_P_ARP, _BROADCAST + packed_mac + _ETH_P_ARP.to_bytes(2, "big") + request
    header = ALL_NODES_MAC + packed_mac + _ETH_P_IPV6.to_bytes(2, "big")
    return _ETH_P_IPV6, header + build_advertisement(packed_mac, address.ip, is_router)
