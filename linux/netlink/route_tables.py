"""Lists routes by table or by the protocol that added them, and adds and deletes routes with a protocol of their own.

The kernel filters the dumps, so they stay short on a host that has the whole Internet's routes. Errors are raised as
OSError. Source: rtnetlink(7), ip-route(8), ip-rule(8).
"""

import contextlib
import errno
import socket
import struct
from collections.abc import Collection
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from typing import NamedTuple

from linux.netlink.codec import (
    NLM_F_CREATE,
    NLM_F_EXCL,
    NLM_F_REPLACE,
    attribute,
    decode_u32,
    parse_attributes,
    string,
    u32,
)
from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION, RT_SCOPE_LINK, Address
from linux.netlink.rtnetlink.neighbour import NeighbourRequests
from linux.netlink.rtnetlink.route import RT_TABLE_LOCAL, RT_TABLE_MAIN, RouteRequests
from linux.netlink.session import NETLINK_GET_STRICT_CHK

RTN_UNICAST, RTN_BLACKHOLE = 1, 6
_RTN_LOCAL, _RTN_UNREACHABLE, _RTN_THROW = 2, 7, 9
_RT_SCOPE_HOST = 254
_RTM_NEWROUTE, _RTM_DELROUTE, _RTM_GETROUTE = 24, 25, 26
_RTM_NEWRULE, _RTM_DELRULE, _FR_ACT_TO_TBL, _RTPROT_KERNEL = 32, 33, 1, 2
_FRA_IIFNAME, _FRA_PRIORITY, _FRA_FWMARK, _FRA_TABLE, _FRA_FWMASK, _FRA_PROTOCOL = 3, 6, 10, 15, 16, 21
# Family, prefix length, protocol, type and flags; the fields between them are 0.
_RTMSG = struct.Struct("=BB3xBxBI")
_SCOPE_OFFSET, _RTA_PREFSRC = 6, 7
# The metric of the route that the kernel adds for an IPv6 address's prefix.
_PREFIX_METRIC6 = 256
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_PRIORITY, _RTA_METRICS, _RTA_TABLE = 1, 4, 5, 6, 8, 15
_RTAX_MTU = 2
_RTNH_F_ONLINK = 4
_NETWORK_TYPES: dict[int, type[IPv4Network | IPv6Network]] = {socket.AF_INET: IPv4Network, socket.AF_INET6: IPv6Network}


class TableRoute(NamedTuple):
    """A route without its next hop."""

    table: int
    destination: IPv4Network | IPv6Network
    protocol: int
    kind: int  # its type, such as RTN_BLACKHOLE


class NextHopRoute(NamedTuple):
    """A route through an on-link gateway, or one of type `unreachable` if it has none."""

    destination: IPv4Network | IPv6Network
    protocol: int
    metric: int
    gateway: IPv4Address | IPv6Address | None = None
    ifindex: int = 0
    mtu: int = 0  # 0 for that of the interface
    table: int = RT_TABLE_MAIN
    throws: bool = False  # without a gateway: the look-up goes on with the next table instead


class RouteTables(RouteRequests, NeighbourRequests):
    """An rtnetlink session in the namespace of the thread that creates it."""

    def __init__(self) -> None:
        super().__init__(socket.NETLINK_ROUTE)
        # Without this option the kernel ignores the filters of a dump. A kernel before 4.20 lacks it.
        with contextlib.suppress(OSError):
            self.set_option(NETLINK_GET_STRICT_CHK, 1)

    def find_routes(self, *, table: int = 0, protocol: int = 0) -> list[TableRoute]:
        """Return the routes of both families that are in this table and have this protocol; 0 matches any."""
        return [route for route, _ in self._dump_routes(table, protocol)]

    def find_next_hop_routes(self, protocol: int, table: int = RT_TABLE_MAIN) -> list[NextHopRoute]:
        """Return the routes of a table that have this protocol."""
        return [_parse_next_hop_route(route, reply) for route, reply in self._dump_routes(table, protocol)]

    def _dump_routes(self, table: int, protocol: int) -> list[tuple[TableRoute, bytes]]:
        routes = []
        for family in _NETWORK_TYPES:
            # ENOENT: the family has no such table.
            with contextlib.suppress(FileNotFoundError):
                replies = self.dump(_RTM_GETROUTE, _RTMSG.pack(family, 0, protocol, 0, 0) + u32(_RTA_TABLE, table))
                # The kernel lists all families if it lacks the requested one.
                routes += [(_parse_route(reply), reply) for reply in replies if reply[0] == family]
        return [row for row in routes if table in (0, row[0].table) and protocol in (0, row[0].protocol)]

    def update_routes(self, present: Collection[NextHopRoute], wanted: Collection[NextHopRoute]) -> int:
        """Turn the present routes into the wanted ones, and return the number of changes.

        A route atomically replaces one with the same destination and metric. A missing one (ESRCH) is not an error.

        A replaced gateway's neighbour entry is deleted. If the gateway has died, packets would wait there for up to
        3 s, and meanwhile fill their sockets' send buffers and keep TCP from retransmitting.
        """
        installed, kept = set(present), {(route.destination, route.metric) for route in wanted}
        added = [route for route in wanted if route not in installed]
        deleted = [route for route in present if (route.destination, route.metric) not in kept]
        for route in added:
            self.execute(_RTM_NEWROUTE, _encode_next_hop_route(route), NLM_F_CREATE | NLM_F_REPLACE)
        for route in deleted:
            self.try_execute(_RTM_DELROUTE, _encode_next_hop_route(route), tolerate=errno.ESRCH)
        for ifindex, gateway in _find_replaced_gateways(present, added):
            self.delete_neighbour(ifindex, gateway.packed)
        return len(added) + len(deleted)

    def add_table_route(self, route: TableRoute) -> None:
        """Add a route of a type that has no next hop."""
        self.execute(_RTM_NEWROUTE, _encode_route(route), NLM_F_CREATE | NLM_F_EXCL)

    def add_gateway_route(self, route: TableRoute, gateway: IPv4Address | IPv6Address, ifindex: int) -> None:
        """Add a route through an on-link gateway."""
        next_hop = attribute(_RTA_GATEWAY, gateway.packed) + u32(_RTA_OIF, ifindex)
        self.execute(_RTM_NEWROUTE, _encode_route(route, _RTNH_F_ONLINK) + next_hop, NLM_F_CREATE | NLM_F_EXCL)

    def add_address_route(self, ifindex: int, address: Address, *, is_local: bool = False) -> bool:
        """Add the route to an address's network, or to itself, as the kernel does. Return whether it is new."""
        route = TableRoute(RT_TABLE_MAIN, address.network, _RTPROT_KERNEL, RTN_UNICAST)
        if is_local:
            route = TableRoute(RT_TABLE_LOCAL, ip_network(address.ip), _RTPROT_KERNEL, _RTN_LOCAL)
        request = bytearray(_encode_route(route) + u32(_RTA_OIF, ifindex))
        if address.version == 4:
            request[_SCOPE_OFFSET] = _RT_SCOPE_HOST if is_local else RT_SCOPE_LINK
            request += attribute(_RTA_PREFSRC, address.ip.packed)
        elif not is_local:
            request += u32(_RTA_PRIORITY, _PREFIX_METRIC6)
        return self.try_execute(_RTM_NEWROUTE, bytes(request), NLM_F_CREATE | NLM_F_EXCL, tolerate=errno.EEXIST)

    def delete_table_route(self, route: TableRoute) -> None:
        """Delete a route, whatever its next hop; a missing one (ESRCH) is not an error."""
        self.try_execute(_RTM_DELROUTE, _encode_route(route), tolerate=errno.ESRCH)

    def add_interface_rule(self, family: int, table: int, priority: int, interface: str, *, unless_mark: int) -> None:
        """Route the packets from an interface by a table, unless their mark has one of these bits. Idempotent."""
        selector = string(_FRA_IIFNAME, interface) + u32(_FRA_FWMARK, 0) + u32(_FRA_FWMASK, unless_mark)
        # systemd-networkd deletes foreign rules of any other protocol.
        protocol = attribute(_FRA_PROTOCOL, bytes((_RTPROT_KERNEL,)))
        rule = _encode_rule(family, table) + u32(_FRA_PRIORITY, priority) + selector + protocol
        self.try_execute(_RTM_NEWRULE, rule, NLM_F_CREATE | NLM_F_EXCL, tolerate=errno.EEXIST)

    def delete_policy_rules(self, family: int, table: int) -> None:
        """Delete the rules that lead to a table."""
        while self.try_execute(_RTM_DELRULE, _encode_rule(family, table), tolerate=errno.ENOENT):
            pass


def _encode_rule(family: int, table: int) -> bytes:
    """Encode a routing rule. Its header has the action where a route's has the type."""
    return _RTMSG.pack(family, 0, 0, _FR_ACT_TO_TBL, 0) + u32(_FRA_TABLE, table)


def _find_replaced_gateways(
    present: Collection[NextHopRoute], added: Collection[NextHopRoute]
) -> set[tuple[int, IPv4Address | IPv6Address]]:
    """Return the interface index and address of each gateway that has lost a route to another one."""
    successors = {(route.destination, route.metric, route.ifindex): route.gateway for route in added}
    return {
        (route.ifindex, route.gateway)
        for route in present
        if route.gateway
        and successors.get((route.destination, route.metric, route.ifindex)) not in (None, route.gateway)
    }


def _parse_route(reply: bytes) -> TableRoute:
    family, prefixlen, protocol, kind, _ = _RTMSG.unpack_from(reply)
    attributes = parse_attributes(reply, _RTMSG.size)
    destination = _NETWORK_TYPES[family]((attributes.get(_RTA_DST, 0), prefixlen))
    return TableRoute(decode_u32(attributes[_RTA_TABLE]), destination, protocol, kind)


def _parse_next_hop_route(route: TableRoute, reply: bytes) -> NextHopRoute:
    attributes = parse_attributes(reply, _RTMSG.size)
    metric = decode_u32(attributes.get(_RTA_PRIORITY, b""))
    parsed = NextHopRoute(route.destination, route.protocol, metric, table=route.table, throws=route.kind == _RTN_THROW)
    if _RTA_GATEWAY not in attributes:
        return parsed
    mtu = decode_u32(parse_attributes(attributes.get(_RTA_METRICS, b"")).get(_RTAX_MTU, b""))
    gateway, ifindex = ip_address(attributes[_RTA_GATEWAY]), decode_u32(attributes[_RTA_OIF])
    return parsed._replace(gateway=gateway, ifindex=ifindex, mtu=mtu)


def _encode_next_hop_route(route: NextHopRoute) -> bytes:
    bare = TableRoute(route.table, route.destination, route.protocol, _RTN_THROW if route.throws else _RTN_UNREACHABLE)
    metric = u32(_RTA_PRIORITY, route.metric)
    if route.gateway is None:
        return _encode_route(bare) + metric
    next_hop = attribute(_RTA_GATEWAY, route.gateway.packed) + u32(_RTA_OIF, route.ifindex)
    if route.mtu:
        next_hop += attribute(_RTA_METRICS, u32(_RTAX_MTU, route.mtu))
    return _encode_route(bare._replace(kind=RTN_UNICAST), _RTNH_F_ONLINK) + metric + next_hop


def _encode_route(route: TableRoute, flags: int = 0) -> bytes:
    network = route.destination
    header = _RTMSG.pack(FAMILY_BY_VERSION[network.version], network.prefixlen, route.protocol, route.kind, flags)
    return header + attribute(_RTA_DST, network.network_address.packed) + u32(_RTA_TABLE, route.table)
