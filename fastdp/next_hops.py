"""Finds the interface that leads to each neighbour, and what on it keeps the eBPF programs from serving a link.

The result only decides where the programs are attached. They learn the outer headers from packets that the host has
sent (include/vxlan.h), so an outdated result costs time and misroutes nothing.
"""

import socket
from collections.abc import Iterable, Set
from functools import cache
from ipaddress import IPv4Address, IPv6Address
from typing import NamedTuple

from fastdp.offload_filters import FILTER_NAME, list_foreign_programs
from linux.netlink.codec import NLMSG_OVERRUN
from linux.netlink.rtnetlink import Rtnetlink, events
from linux.netlink.session import Session
from linux.netlink.traffic_control import EGRESS, INGRESS, TrafficControl

# These have no classes, so they cannot select packets by a peer's address.
_CLASSLESS_QDISCS = frozenset((
    "noqueue", "noop", "pfifo_fast", "pfifo", "bfifo", "mq", "fq", "fq_codel", "codel", "netem", "clsact", "ingress",
))  # fmt: skip


class Ends(NamedTuple):
    """The underlay addresses and the UDP port of a link."""

    local: IPv4Address | IPv6Address
    remote: IPv4Address | IPv6Address
    port: int


class NextHop(NamedTuple):
    """The route to a neighbour."""

    problem: str = ""  # why the programs leave all its packets to the host
    ifindex: int = 0
    interface: str = ""
    is_gateway: bool = False
    shaper: str = ""  # what would treat directly routed packets differently from VXLAN


def resolve_next_hops(links: Iterable[Ends]) -> dict[Ends, NextHop]:
    """Return the next hops of these links. Blocks. Raises OSError."""
    hops = {}
    with Rtnetlink() as host, TrafficControl() as filters:
        qdiscs = filters.list_qdiscs()

        @cache
        def examine_interface(index: int) -> NextHop:
            link = host.get_link_by_index(index)
            if link is None or not (link.is_ethernet and link.answers_arp):
                return NextHop(f"the route through {link.name if link else index} is not plain Ethernet", index)
            return _examine_filters(filters, index, link.name, qdiscs.get(index, set()))

        for ends in links:
            if (route := host.resolve_route(ends.remote, ends.local, ends.port, mark=0)) is None:
                hops[ends] = NextHop("there is no route to the peer")
                continue
            hop = examine_interface(route.ifindex)._replace(is_gateway=bool(route.gateway))
            is_usable = route.is_plain or hop.problem
            hops[ends] = hop if is_usable else NextHop(f"the route through {hop.interface} is not plain Ethernet")
    return hops


def _examine_filters(filters: TrafficControl, index: int, name: str, qdiscs: Set[str]) -> NextHop:
    def list_foreign(parent: int, direction: str) -> list[str]:
        entries = (entry for entry in filters.list_filters(index, parent) if entry.name != FILTER_NAME)
        return [f"filter {entry.name or entry.kind}" for entry in entries] + [
            f"program {program}" for program in list_foreign_programs(index, direction)
        ]

    # Our program would take packets away from such a filter, or never get those that it accepts.
    ingress = list_foreign(INGRESS, "ingress")
    problem = f"{name} has the tc {ingress[0]} at its ingress" if ingress else ""
    shapers = [f"qdisc {kind}" for kind in sorted(qdiscs - _CLASSLESS_QDISCS)] + list_foreign(EGRESS, "egress")
    return NextHop(problem, index, name, shaper=f"{name} has the tc {shapers[0]} at its egress" if shapers else "")


class FilterWatch:
    """Subscribes to the changes of qdiscs and tc filters. Raises OSError."""

    def __init__(self) -> None:
        self._session = Session(socket.NETLINK_ROUTE)
        self._session.subscribe(events.RTNLGRP_TC)

    def close(self) -> None:
        self._session.close()

    def has_changed(self, ifindexes: Iterable[int]) -> bool:
        """Return whether the next hops on these interfaces may have changed since the last call. Does not block."""
        changes = list(self._session.read_notifications())
        watched = {*ifindexes, events.SHARED_BLOCK} if changes else ()
        return any(event.kind == NLMSG_OVERRUN or events.parse_ifindex(event) in watched for event in changes)
