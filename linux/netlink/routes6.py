"""Checks whether an IPv6 prefix overlaps with this host's routes, and whether it has a default route.

Acts in the namespace of the calling thread. Source: rtnetlink(7).
"""

import socket
from collections.abc import Iterator
from functools import partial
from ipaddress import IPv6Network

from linux.netlink.iproute import IPRoute
from linux.netlink.links import by_name
from linux.netlink.messages import complete_listing

_MAIN_TABLE = 254
# Larger networks are parts of a default route; fe80::/10 and ff00::/8 exist on every interface.
_MIN_PREFIX_BITS = 16
_EVERYWHERE = IPv6Network("::/0")


def overlap6(prefix: IPv6Network, bridge: str) -> str:
    """The host's route that overlaps with a prefix, and the remedy; empty if there is none."""
    own = by_name(bridge)
    for network, interface in _routes():
        ours = own is not None and interface == own.index
        if network.prefixlen >= _MIN_PREFIX_BITS and network.overlaps(prefix) and not ours:
            name = f" dev {socket.if_indextoname(interface)}" if interface else ""
            return (
                f"Network {prefix} overlaps with existing route {network}{name} on host: choose another prefix on all "
                "hosts, or --ipalloc-range6=auto"
            )
    return ""


def has_default6() -> bool:
    """Whether this host has an IPv6 default route."""
    return any(network == _EVERYWHERE and interface for network, interface in _routes())


def _routes() -> Iterator[tuple[IPv6Network, int | None]]:
    with IPRoute() as ip:
        for route in complete_listing(partial(ip.get_routes, family=socket.AF_INET6, table=_MAIN_TABLE)):
            index = route.get_attr("RTA_OIF")
            # A default route with several gateways lists their interfaces in this attribute.
            hops = route.get_attr("RTA_MULTIPATH") or ()
            index = hops[0]["oif"] if index is None and hops else index
            yield IPv6Network(f"{route.get_attr('RTA_DST') or '::'}/{route['dst_len']}"), index
