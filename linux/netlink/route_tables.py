"""Lists routes by table or by the protocol that added them, and adds and deletes blackhole routes.

The kernel filters the dumps, so they stay short on a host that has the whole Internet's routes. Errors are raised as
OSError. Source: rtnetlink(7), ip-route(8).
"""

import contextlib
import socket
import struct
from ipaddress import IPv4Network, IPv6Network
from typing import NamedTuple

from linux.netlink.codec import NLM_F_CREATE, NLM_F_EXCL, attribute, decode_u32, parse_attributes, u32
from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from linux.netlink.rtnetlink.route import RouteRequests
from linux.netlink.session import NETLINK_GET_STRICT_CHK

RTN_BLACKHOLE = 6
_RTM_NEWROUTE, _RTM_DELROUTE, _RTM_GETROUTE = 24, 25, 26
# Family, prefix length, protocol and type; the fields between them and the flags are 0.
_RTMSG = struct.Struct("=BB3xBxB4x")
_RTA_DST, _RTA_TABLE = 1, 15
_NETWORK_TYPES: dict[int, type[IPv4Network | IPv6Network]] = {socket.AF_INET: IPv4Network, socket.AF_INET6: IPv6Network}


class TableRoute(NamedTuple):
    """A route without its next hop. `kind` is its type, such as RTN_BLACKHOLE."""

    table: int
    destination: IPv4Network | IPv6Network
    protocol: int
    kind: int


class RouteTables(RouteRequests):
    """An rtnetlink session in the namespace of the thread that creates it."""

    def __init__(self) -> None:
        super().__init__(socket.NETLINK_ROUTE)
        # Without this option the kernel ignores the filters of a dump. A kernel before 4.20 lacks it.
        with contextlib.suppress(OSError):
            self.set_option(NETLINK_GET_STRICT_CHK, 1)

    def find_routes(self, *, table: int = 0, protocol: int = 0) -> list[TableRoute]:
        """Return the routes of both families that are in this table and have this protocol; 0 matches any."""
        routes = []
        for family in _NETWORK_TYPES:
            # ENOENT: the family has no such table.
            with contextlib.suppress(FileNotFoundError):
                replies = self.dump(_RTM_GETROUTE, _RTMSG.pack(family, 0, protocol, 0) + u32(_RTA_TABLE, table))
                # The kernel lists all families if it lacks the requested one.
                routes += [_parse_route(reply) for reply in replies if reply[0] == family]
        return [route for route in routes if table in (0, route.table) and protocol in (0, route.protocol)]

    def add_table_route(self, route: TableRoute) -> None:
        """Add a route of a type that has no next hop."""
        self.execute(_RTM_NEWROUTE, _encode_route(route), NLM_F_CREATE | NLM_F_EXCL)

    def delete_table_route(self, route: TableRoute) -> None:
        """Delete a route of a type that has no next hop; a missing one (ESRCH) is not an error."""
        with contextlib.suppress(ProcessLookupError):
            self.execute(_RTM_DELROUTE, _encode_route(route))


def _parse_route(reply: bytes) -> TableRoute:
    family, prefixlen, protocol, kind = _RTMSG.unpack_from(reply)
    attributes = parse_attributes(reply, _RTMSG.size)
    destination = _NETWORK_TYPES[family]((attributes.get(_RTA_DST, 0), prefixlen))
    return TableRoute(decode_u32(attributes[_RTA_TABLE]), destination, protocol, kind)


def _encode_route(route: TableRoute) -> bytes:
    network = route.destination
    header = _RTMSG.pack(FAMILY_BY_VERSION[network.version], network.prefixlen, route.protocol, route.kind)
    return header + attribute(_RTA_DST, network.network_address.packed) + u32(_RTA_TABLE, route.table)
