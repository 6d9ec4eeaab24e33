"""Adds, removes and announces addresses of an interface, in the calling thread's namespace. Source: rtnetlink(7)."""

import errno
from collections.abc import Iterable
from ipaddress import IPv4Interface, IPv6Interface, ip_interface

from linux.netlink.iproute import IPRoute

Address = IPv4Interface | IPv6Interface
_IFA_F_NODAD = 0x02


def add(ip: IPRoute, index: int, address: Address) -> bool:
    """Give an interface an address; returns whether it is new. Raises OSError."""
    extra: dict[str, object] = {}
    if isinstance(address, IPv6Interface):
        extra["flags"] = _IFA_F_NODAD
    elif address.network.prefixlen < 31:
        extra["broadcast"] = str(address.network.broadcast_address)
    try:
        ip.addr("add", index=index, address=str(address.ip), prefixlen=address.network.prefixlen, **extra)
    except OSError as error:
        if error.errno != errno.EEXIST:
            raise
        return False
    return True


def remove(ip: IPRoute, index: int, text: str) -> None:
    """Remove an address, `ip/prefix`; no error if it is missing. Raises OSError."""
    host, _, prefix = text.partition("/")
    try:
        ip.addr("delete", index=index, address=host, prefixlen=int(prefix))
    except OSError as error:
        # The kernel removed it together with the first address of its subnet.
        if error.errno != errno.EADDRNOTAVAIL:
            raise


def restore(ip: IPRoute, index: int, staying: Iterable[str]) -> None:
    """Restore secondary addresses, which the kernel removes together with the first address of their subnet."""
    for text in staying:
        add(ip, index, ip_interface(text))
