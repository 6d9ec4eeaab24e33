"""Single look-ups of interfaces and addresses in the calling thread's namespace, each in a session of its own."""

import fcntl
import os
import socket
import struct

from linux.netlink.rtnetlink import Link, Rtnetlink

# The ioctl for the MTU of an interface, and its `struct ifreq`. Source: netdevice(7).
_SIOCGIFMTU, _IFREQ = 0x8921, struct.Struct("16si20x")


def list_links() -> tuple[Link, ...]:
    with Rtnetlink() as netlink:
        return netlink.list_links()


def get_link(name: str) -> Link | None:
    with Rtnetlink() as netlink:
        return netlink.get_link(name)


def get_link_by_index(index: int) -> Link | None:
    with Rtnetlink() as netlink:
        return netlink.get_link_by_index(index)


def link_exists(name: str) -> bool:
    return get_link(name) is not None


def is_name_in_use(name: str) -> bool:
    """Like `link_exists`, but without a wait. An ioctl would run modprobe for a name that is not in use."""
    return os.path.exists(f"/proc/sys/net/ipv4/conf/{name}")


def interface_name(index: int) -> str:
    """Return the name of an interface, or "" if it does not exist."""
    try:
        return socket.if_indextoname(index)
    except OSError:
        return ""


def interface_exists(index: int) -> bool:
    return bool(interface_name(index))


def read_mtu(name: str) -> int | None:
    """Return the MTU of an interface; None if it does not exist. Like `interface_name`, this waits for no lock."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            return int(_IFREQ.unpack(fcntl.ioctl(sock, _SIOCGIFMTU, _IFREQ.pack(os.fsencode(name), 0)))[1])
    except OSError:
        return None


def list_addresses(index: int) -> list[str]:
    """Return the addresses of an interface as `ip/prefix`, except link-local ones."""
    with Rtnetlink() as netlink:
        return netlink.list_addresses(index)


def list_host_addresses() -> frozenset[str]:
    """Return all addresses of this host, without prefix lengths."""
    with Rtnetlink() as netlink:
        return frozenset(cidr.partition("/")[0] for cidr in netlink.list_addresses())


def list_bridge_ports(bridge: str) -> tuple[Link, ...]:
    """Return the ports of a bridge; none if it does not exist."""
    all_links = list_links()
    master = next((link.index for link in all_links if link.name == bridge), None)
    return () if master is None else tuple(link for link in all_links if link.master == master)


def get_nsid(descriptor: int) -> int | None:
    """Return the nsid of the namespace with this file descriptor; None if it has not been assigned one."""
    with Rtnetlink() as netlink:
        return netlink.get_nsid(descriptor)
