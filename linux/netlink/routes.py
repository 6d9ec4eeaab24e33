"""Checks whether an IPv4 range overlaps with this host's routes, and suggests a remedy."""

import re
import socket
from collections.abc import Container
from ipaddress import IPv4Interface, IPv4Network, ip_interface
from typing import NamedTuple

from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.rtnetlink.route import REJECT_TYPES, RouteEntry

# Docker names the bridge of a network after the network's ID.
_DOCKER_NETWORK = re.compile(r" dev br-([0-9a-f]{12})$")
# Routes to larger networks are ignored, because VPNs install halves of a default route (0.0.0.0/1, 128.0.0.0/1).
_MIN_PREFIX_BITS = 8
_SUGGESTIONS = tuple(map(IPv4Interface, ("10.32.0.0/12", "172.30.0.0/16", "10.200.0.0/16", "192.168.192.0/18")))


class RouteOverlap(NamedTuple):
    """A requested network or address for which this host already has routes."""

    requested: IPv4Interface
    network: IPv4Network  # that of the first route
    # All routes, as `ip route` shows them. Another overlay may have left one for each of its hosts.
    routes: tuple[str, ...]
    suggestion: str = ""
    # One of them leads to the network that this host itself is in, so it must not be removed.
    is_underlay: bool = False

    def __str__(self) -> str:
        """Return the message that Weave Net prints."""
        kind = "Network" if _is_network(self.requested) else "Address"
        return f"{kind} {self.requested} overlaps with existing route {self.network} on host"

    @property
    def remedy(self) -> str:
        example = f", as in --ipalloc-range={self.suggestion}" if self.suggestion else ""
        if self.is_underlay:
            return f"choose another range on all hosts{example}, since this host's own address is in that network"
        routes = "the route" if len(self.routes) == 1 else f"these {len(self.routes)} routes"
        return f"choose another range on all hosts{example}, or, if nobody needs {routes}: {self.removal}"

    @property
    def removal(self) -> str:
        """The command that removes the routes, or the Docker networks that they belong to."""
        return " && ".join(dict.fromkeys(map(_format_removal, self.routes)))


def find_route_overlap(cidr: IPv4Interface, bridge: str, *, ignore_wider: bool = False) -> RouteOverlap | None:
    """Find the routes that collide with a network or, if `cidr` has host bits, with an address.

    The default route is ignored, and so are routes through the bridge, which are the overlay's own. With
    `ignore_wider`, so are routes to larger networks, unless this host's address on their interface is in `cidr`.
    """
    with Rtnetlink() as host:
        link, entries = host.get_link(bridge), host.list_routes()
        routes = [
            (IPv4Network(entry.route.destination), entry)
            for entry in entries
            if entry.route.destination.prefixlen >= _MIN_PREFIX_BITS
            # A blackhole or unreachable route has no interface.
            and (link is None or entry.index != link.index)
        ]
        colliding = [(network, entry) for network, entry in routes if _collides_with(cidr, network)]
        if ignore_wider:
            colliding = [(net, entry) for net, entry in colliding if not _is_overridden(host, entry, cidr.network)]
        if not colliding:
            return None
        uplinks = {entry.index or entry.first_hop_index for entry in entries if not entry.route.destination.prefixlen}
        is_underlay = any(_is_underlay_route(host, entry, uplinks) for _, entry in colliding)
    free = (candidate for candidate in _SUGGESTIONS if not any(_collides_with(candidate, used) for used, _ in routes))
    texts = tuple(_format_route(entry) for _, entry in colliding)
    return RouteOverlap(cidr, colliding[0][0], texts, str(next(free, "")), is_underlay)


def _is_overridden(host: Rtnetlink, entry: RouteEntry, network: IPv4Network) -> bool:
    own = () if entry.index is None else host.list_addresses(entry.index)
    is_wider = entry.route.destination.prefixlen < network.prefixlen
    return is_wider and not any(ip_interface(cidr).ip in network for cidr in own)


def _is_underlay_route(host: Rtnetlink, entry: RouteEntry, uplinks: Container[int | None]) -> bool:
    """Whether a route covers an address of its interface. Other overlays have such routes too, on bridges and VXLAN."""
    link = None if entry.index is None else host.get_link_by_index(entry.index)
    if link is None or (link.kind in ("bridge", "vxlan") and link.index not in uplinks):
        return False
    return any(ip_interface(cidr).ip in entry.route.destination for cidr in host.list_addresses(link.index))


def _format_removal(route: str) -> str:
    docker = _DOCKER_NETWORK.search(route)
    return f"docker network rm {docker[1]}" if docker else f"ip route del {route}"


def _is_network(cidr: IPv4Interface) -> bool:
    return cidr.ip == cidr.network.network_address


def _collides_with(cidr: IPv4Interface, network: IPv4Network) -> bool:
    return cidr.network.overlaps(network) if _is_network(cidr) else cidr.ip in network


def _format_route(entry: RouteEntry) -> str:
    fields = [REJECT_TYPES.get(entry.kind, ""), str(entry.route.destination)]
    if entry.route.gateway is not None:
        fields += ["via", str(entry.route.gateway)]
    if entry.index is not None and entry.kind not in REJECT_TYPES:
        fields += ["dev", socket.if_indextoname(entry.index)]
    return " ".join(filter(None, fields))
