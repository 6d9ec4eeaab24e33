"""Checks whether an IPv6 prefix overlaps with this host's routes, and whether the host has a route to it."""

import socket
from ipaddress import IPv6Network

from linux.netlink.links import get_link
from linux.netlink.rtnetlink import Rtnetlink

# Larger networks are parts of a default route, or exist on every interface (fe80::/10, ff00::/8).
_MIN_PREFIX_BITS = 16


def describe_route_overlap6(prefix: IPv6Network, bridge: str) -> str:
    """Describe the route that overlaps with a prefix, with the remedy; return an empty string if there is none."""
    link = get_link(bridge)
    for network, index in _list_routes():
        is_own = link is not None and index == link.index
        if network.prefixlen >= _MIN_PREFIX_BITS and network.overlaps(prefix) and not is_own:
            device = f" dev {socket.if_indextoname(index)}" if index else ""
            return (
                f"Network {prefix} overlaps with existing route {network}{device} on host: choose another prefix on "
                "all hosts, or --ipalloc-range6=auto"
            )
    return ""


def has_route6(prefix: str = "::/0") -> bool:
    """Whether one route covers the whole prefix."""
    return any(network.supernet_of(IPv6Network(prefix, strict=False)) and index for network, index in _list_routes())


def _list_routes() -> list[tuple[IPv6Network, int | None]]:
    with Rtnetlink() as host:
        entries = host.list_routes(socket.AF_INET6)
    return [(IPv6Network(entry.route.destination), entry.index or entry.first_hop_index) for entry in entries]
