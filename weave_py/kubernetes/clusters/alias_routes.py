"""Routes the aliases of joined Kubernetes clusters to the gateway pod. Source: docs/clusters/operating.md.

Each alias has a route of type `unreachable`, and while there is a gateway, a preferred one through it. The first needs
no interface and outlives the router and the bridge, so packets to an alias never take the default route.
"""

from collections.abc import Collection
from ipaddress import IPv4Address, IPv6Address

from linux.errors import as_host_error
from linux.netlink.links import get_link
from linux.netlink.route_tables import NextHopRoute, RouteTables
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from linux.netlink.rtnetlink.route import REJECT_TYPES
from weave_py.router.bridge.device import ROUTE_PROTOCOL, Prefix

NextHop = IPv4Address | IPv6Address
_GATEWAY_METRIC, _UNREACHABLE_METRIC = 870, 871
# Conntrack reassembles a pod's fragments, and the node fragments them again by the route's MTU. With a large MTU on the
# bridge it would forward one IPv6 packet that exceeds the path MTU, and each such datagram would draw an ICMP error.
_MTU = {4: 0, 6: 1280}
# VPNs route halves of the address space to their interface, in place of a default route.
_MIN_NETWORK_BITS = 8


def write_routes(bridge: str, aliases: Collection[Prefix], next_hops: Collection[NextHop]) -> bool:
    """Route exactly these aliases, each to the next hop of its family. Return whether that changed anything.

    Raises HostError.
    """
    with as_host_error("unable to route the other clusters' aliases"), RouteTables() as host:
        link, by_version = get_link(bridge), {hop.version: hop for hop in next_hops}
        wanted = [NextHopRoute(alias, ROUTE_PROTOCOL, _UNREACHABLE_METRIC) for alias in aliases]
        if link is not None and link.up:
            wanted += [
                NextHopRoute(
                    alias, ROUTE_PROTOCOL, _GATEWAY_METRIC, by_version[alias.version], link.index, _MTU[alias.version]
                )
                for alias in aliases
                if alias.version in by_version
            ]
        return host.update_routes(_list_own_routes(host), wanted) > 0


def list_next_hops() -> frozenset[NextHop]:
    """Return the gateway's addresses in the installed routes. Raises HostError."""
    with as_host_error("unable to read the routes"), RouteTables() as host:
        return frozenset(route.gateway for route in _list_own_routes(host) if route.gateway is not None)


def list_host_networks(bridge: str) -> list[Prefix]:
    """Return the networks to which this host is directly connected, other than by the bridge. Raises HostError."""
    with as_host_error("unable to read the routes"), Rtnetlink() as host:
        link = host.get_link(bridge)
        return [
            entry.route.destination
            for family in FAMILY_BY_VERSION.values()
            for entry in host.list_routes(family)
            if entry.route.gateway is None
            and entry.kind not in REJECT_TYPES
            and entry.route.destination.prefixlen >= _MIN_NETWORK_BITS
            and entry.index not in (None, link and link.index)
        ]


def remove_routes(bridge: str) -> list[str]:
    """Delete the routes, and return a name for them if there were any. Raises HostError."""
    return ["routes to other clusters"] if write_routes(bridge, (), ()) else []


def _list_own_routes(host: RouteTables) -> list[NextHopRoute]:
    routes = host.find_next_hop_routes(ROUTE_PROTOCOL)
    return [route for route in routes if route.metric in (_GATEWAY_METRIC, _UNREACHABLE_METRIC)]
