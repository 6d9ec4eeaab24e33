"""Tells all neighbours the MAC address of new addresses, so that they do not use an old one.

Source: RFC 5227, section 3 (ARP); RFC 4861, section 7.2.6 (IPv6).
"""

import _thread
import socket
from collections.abc import Iterable
from ipaddress import IPv4Interface

from linux.netlink.addresses import Address
from weave_py.host.inet6 import ALL_NODES_MAC, advertisement

_ETH_P_ARP, _ETH_P_IPV6 = 0x0806, 0x86DD
_BROADCAST = b"\xff" * 6


def announce(interface: str, mac: str, addresses: Iterable[Address]) -> None:
    """Send an ARP request or a neighbour advertisement for each address. Acts in the namespace of the calling thread.

    Raises OSError.
    """
    hardware = bytes.fromhex(mac.replace(":", ""))
    _send(interface, (_frame(hardware, address) for address in addresses))


def announce_for(bridge: str, bindings: Iterable[tuple[bytes, Address]]) -> None:
    """Announce (MAC address, IP address) of containers from their bridge. Raises OSError."""
    _send(bridge, (_frame(hardware, address) for hardware, address in bindings))


def _send(interface: str, frames: Iterable[tuple[int, bytes]]) -> None:
    # Protocol 0: the socket only sends.
    sock = socket.socket(socket.AF_PACKET, socket.SOCK_RAW, 0)
    try:
        for protocol, frame in frames:
            sock.sendto(frame, (interface, protocol))
    finally:
        # Closing a packet socket takes an RCU grace period, so a thread does it. `Thread.start` waits until it runs.
        _thread.start_new_thread(sock.close, ())


def _frame(hardware: bytes, address: Address) -> tuple[int, bytes]:
    if isinstance(address, IPv4Interface):
        request = b"\0\1\x08\0\6\4\0\1" + hardware + address.ip.packed + _BROADCAST + address.ip.packed
        return _ETH_P_ARP, _BROADCAST + hardware + _ETH_P_ARP.to_bytes(2, "big") + request
    head = ALL_NODES_MAC + hardware + _ETH_P_IPV6.to_bytes(2, "big")
    return _ETH_P_IPV6, head + advertisement(hardware, address.ip)
