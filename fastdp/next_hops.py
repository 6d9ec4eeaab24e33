"""Finds the interface and the MAC address through which the kernel reaches each neighbour, and notices changes.

Packets that the eBPF programs put on the underlay skip the host's routing, neighbour cache and IPsec policies. This
module makes those look-ups for them. Heartbeats take the ordinary path, and so keep the neighbour entries fresh.
"""

import contextlib
import socket
from collections.abc import Collection, Mapping
from functools import cache
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.rtnetlink import Rtnetlink, events
from linux.netlink.rtnetlink.neighbour import parse_neighbour_event
from linux.netlink.rtnetlink.route import parse_route_event
from linux.netlink.session import Notification, Session
from linux.netlink.xfrm import Xfrm, XfrmError

_XFRMNLGRP_POLICY = 4


class Ends(NamedTuple):
    """The underlay addresses of a link."""

    local: IPv4Address | IPv6Address
    remote: IPv4Address | IPv6Address


class NextHop(NamedTuple):
    """The first hop towards a neighbour. `address` is packed, and is the gateway's unless the neighbour is on-link.

    `problem` is why the programs must leave this neighbour's packets to the host.
    """

    problem: str = ""
    ifindex: int = 0
    interface: str = ""
    own_mac: bytes = b""
    address: bytes = b""
    mac: bytes = b""
    is_gateway: bool = False


def resolve_next_hops(previous: Mapping[Ends, NextHop | None]) -> dict[Ends, NextHop]:
    """Return the next hops of these links, given those known so far. Blocks. Raises OSError."""
    try:
        with Xfrm() as xfrm:
            protected = xfrm.list_outbound_selectors()
    except XfrmError:
        protected = []
    hops = {}
    with Rtnetlink() as host:
        get_link = cache(host.get_link_by_index)
        for ends, before in previous.items():
            route = host.resolve_route(ends.remote, ends.local)
            link = None if route is None else get_link(route.ifindex)
            if route is None or link is None:
                hops[ends] = NextHop("there is no route to the peer")
            elif any(ends.local in source and ends.remote in target for source, target in protected):
                hops[ends] = NextHop("an IPsec policy of the host applies to the peer")
            elif not (route.is_plain and link.is_ethernet and link.answers_arp):
                hops[ends] = NextHop(f"the route through {link.name} is not plain Ethernet", link.index)
            else:
                address = route.gateway or ends.remote.packed
                mac = host.find_neighbour_mac(link.index, address)
                # A flushed entry returns with the next heartbeat, most likely unchanged.
                if not mac and before is not None and (before.ifindex, before.address) == (link.index, address):
                    mac = before.mac
                problem = "" if mac else "the MAC address of the next hop is unknown"
                own_mac = bytes.fromhex(link.mac.replace(":", ""))
                hops[ends] = NextHop(problem, link.index, link.name, own_mac, address, mac, bool(route.gateway))
    return hops


class NextHopWatch:
    """Subscribes to the changes of routes, interfaces, neighbours and IPsec policies. Raises OSError."""

    def __init__(self) -> None:
        self._routing = Session(socket.NETLINK_ROUTE)
        self._routing.subscribe(events.RTNLGRP_LINK, events.RTNLGRP_NEIGH, *events.ROUTE_GROUPS)
        self._policies: Xfrm | None = None
        # A kernel without IPsec has no policies.
        with contextlib.suppress(XfrmError):
            self._policies = Xfrm()
            self._policies.subscribe(_XFRMNLGRP_POLICY)

    def close(self) -> None:
        self._routing.close()
        if self._policies is not None:
            self._policies.close()

    def read_outdated(self, hops: Mapping[Ends, NextHop]) -> set[Ends]:
        """Return the links whose next hops may have changed since the last call. Does not block."""
        outdated = set(hops) if self._policies is not None and self._policies.drain() else set()
        for event in self._routing.read_notifications():
            if len(outdated) < len(hops):
                outdated.update(_find_affected(event, hops))
        return outdated


def _find_affected(event: Notification, hops: Mapping[Ends, NextHop]) -> Collection[Ends]:
    if (neighbour := parse_neighbour_event(event)) is not None:
        ifindex, address, mac = neighbour
        return [
            ends for ends, hop in hops.items() if hop.address == address and hop.ifindex == ifindex and hop.mac != mac
        ]
    if (network := parse_route_event(event)) is not None:
        return [ends for ends in hops if ends.remote in network]
    if (link := events.parse_link_event(event)) is not None:
        # An interface that goes down loses its IPv4 routes without a notification.
        return [ends for ends, hop in hops.items() if hop.ifindex == link.ifindex]
    return hops.keys() if event.kind in (NLMSG_OVERRUN, events.RTM_NEWRULE, events.RTM_DELRULE) else ()
