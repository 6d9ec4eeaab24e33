"""Finds the interfaces through which this host reaches others. The functions raise OSError."""

from ipaddress import IPv4Address, IPv6Address, ip_address

from linux.netlink.rtnetlink import Rtnetlink
from mesh.fwmark import get_mark

# Unassigned addresses by IP version. Only a default route leads to them. Listing all routes would be slow on a BGP
# router.
UNASSIGNED_ADDRESSES = {4: ip_address("192.88.99.1"), 6: ip_address("2000::")}


def find_default_interface(version: int) -> str:
    """Return the name of the interface of an IP version's default route; empty without one."""
    with Rtnetlink() as host:
        index = find_interface(host, UNASSIGNED_ADDRESSES[version])
        link = host.get_link_by_index(index) if index else None
    return link.name if link else ""


def find_interface(host: Rtnetlink, address: IPv4Address | IPv6Address) -> int:
    """Return the index of the interface that leads to an address; 0 without a route, or if the kernel lacks IPv6."""
    try:
        return host.find_output_interface(address, mark=get_mark()) or 0
    except OSError:
        if address.version == 4:
            raise
        return 0
