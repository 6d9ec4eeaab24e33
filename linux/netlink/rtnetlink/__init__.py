"""rtnetlink: links, bridges, addresses, routes and neighbours. Each module adds its requests to `Rtnetlink`.

These requests do not use pyroute2, which takes 0.5 ms of CPU time for each and starts an event loop for every socket:
attaching a container needs twenty requests in two namespaces while its runtime waits. Errors are raised as OSError.
An `index` is an interface index, and an `nsid` is the number by which one namespace refers to another.
Source: rtnetlink(7), linux/if_link.h, linux/if_addr.h, linux/neighbour.h, linux/net_namespace.h.
"""

import socket

from linux.netlink.rtnetlink.address import Address, AddressRequests
from linux.netlink.rtnetlink.bridge import BridgeRequests
from linux.netlink.rtnetlink.link import Link
from linux.netlink.rtnetlink.neighbour import NeighbourRequests
from linux.netlink.rtnetlink.route import Route, RouteRequests

__all__ = ["Address", "Link", "Route", "Rtnetlink"]


class Rtnetlink(BridgeRequests, AddressRequests, RouteRequests, NeighbourRequests):
    """An rtnetlink session in the namespace of the thread that creates it."""

    def __init__(self) -> None:
        super().__init__(socket.NETLINK_ROUTE)
