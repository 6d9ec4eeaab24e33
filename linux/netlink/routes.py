"""Reads routes: whether this host already uses an address range, and the routes of a container.

Source: rtnetlink(7).
"""

import re
import socket
from ipaddress import IPv4Interface, IPv4Network
from typing import NamedTuple

from linux.netlink.rtnetlink import KernelRoute, Route, Rtnetlink

# Types of routes that lead nowhere.
_DEAD_ENDS = {6: "blackhole", 7: "unreachable", 8: "prohibit", 9: "throw"}
# Docker names the bridge of a network by the network's identifier.
_DOCKER_NETWORK = re.compile(r" dev br-([0-9a-f]{12})$")
# Routes to larger networks are ignored: VPNs set halves of a default route (0.0.0.0/1, 128.0.0.0/1).
_MIN_PREFIX_BITS = 8
_SUGGESTIONS = tuple(map(IPv4Interface, ("10.32.0.0/12", "172.30.0.0/16", "10.200.0.0/16", "192.168.192.0/18")))


class Overlap(NamedTuple):
    """A network or address for which this host already has routes. `network`: that of the first one.

    `routes`: all of them as `ip route` shows them. Another network may have left one for each of its hosts.
    """

    wanted: IPv4Interface
    network: IPv4Network
    routes: tuple[str, ...]
    suggestion: str = ""

    def __str__(self) -> str:
        """The text of Weave Net."""
        kind = "Network" if _is_network(self.wanted) else "Address"
        return f"{kind} {self.wanted} overlaps with existing route {self.network} on host"

    @property
    def remedy(self) -> str:
        """What to do about it, for people."""
        example = f", as in --ipalloc-range={self.suggestion}" if self.suggestion else ""
        which = "the route" if len(self.routes) == 1 else f"these {len(self.routes)} routes"
        return f"choose another range on all hosts{example}, or, if nobody needs {which}: {self.removal}"

    @property
    def removal(self) -> str:
        """The command that removes the routes, or the networks of Docker that need them."""
        return " && ".join(dict.fromkeys(map(_removal, self.routes)))


def overlap(wanted: IPv4Interface, bridge: str) -> Overlap | None:
    """The routes that a network collides with or, if it has host bits, an address; None without any.

    Ignored are routes by the bridge, which are the overlay's own, and the default route.
    """
    routes = _foreign_routes(bridge)
    found = [(network, text) for network, text in routes if _collides(wanted, network)]
    if not found:
        return None
    free = (each for each in _SUGGESTIONS if not any(_collides(each, used) for used, _ in routes))
    return Overlap(wanted, found[0][0], tuple(text for _, text in found), str(next(free, "")))


def _removal(route: str) -> str:
    docker = _DOCKER_NETWORK.search(route)
    return f"docker network rm {docker[1]}" if docker else f"ip route del {route}"


def _is_network(wanted: IPv4Interface) -> bool:
    return wanted.ip == wanted.network.network_address


def _collides(wanted: IPv4Interface, network: IPv4Network) -> bool:
    return wanted.network.overlaps(network) if _is_network(wanted) else wanted.ip in network


def _foreign_routes(bridge: str) -> list[tuple[IPv4Network, str]]:
    """The networks that this host has other routes to, with the routes as `ip route` shows them."""
    with Rtnetlink() as host:
        link = host.link(bridge)
        return [
            (IPv4Network(route.way.destination), _text(route))
            for route in host.routes()
            if route.way.destination.prefixlen >= _MIN_PREFIX_BITS
            # A route that leads nowhere has no interface.
            and (link is None or route.index != link.index)
        ]


def _text(route: KernelRoute) -> str:
    words = [_DEAD_ENDS.get(route.kind, ""), str(route.way.destination)]
    if route.way.gateway is not None:
        words += ["via", str(route.way.gateway)]
    if route.index is not None and not words[0]:
        words += ["dev", socket.if_indextoname(route.index)]
    return " ".join(filter(None, words))


def routes_by(host: Rtnetlink, index: int) -> set[Route]:
    """The routes through an interface, of both families and all tables."""
    every = (*host.routes(socket.AF_INET, all_tables=True), *host.routes(socket.AF_INET6, all_tables=True))
    return {route.way for route in every if route.index == index}
