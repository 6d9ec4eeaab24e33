"""Lists, resolves, adds and deletes routes, and lists policy routing rules, as `ip route` and `ip rule` do."""

import errno
import socket
import struct
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from typing import NamedTuple

from linux.netlink.codec import (
    NLM_F_APPEND,
    NLM_F_CREATE,
    NLM_F_EXCL,
    attribute,
    decode_u32,
    nested,
    parse_attributes,
    u32,
)
from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION, RT_SCOPE_LINK
from linux.netlink.session import Session

RT_TABLE_DEFAULT, RT_TABLE_MAIN, RT_TABLE_LOCAL = 253, 254, 255
# The route types that do not forward packets, by their names in ip-route(8).
REJECT_TYPES = {6: "blackhole", 7: "unreachable", 8: "prohibit", 9: "throw"}
_RTM_NEWROUTE, _RTM_DELROUTE, _RTM_GETROUTE, _RTM_GETRULE = 24, 25, 26, 34
# Family, prefix lengths of destination and source, TOS, table, protocol, scope, type, flags.
_RTMSG = struct.Struct("=BBBBBBBBI")
_RTA_DST, _RTA_OIF, _RTA_GATEWAY, _RTA_PRIORITY, _RTA_METRICS, _RTA_MULTIPATH, _RTA_TABLE = 1, 4, 5, 6, 8, 9, 15
_RTA_SRC, _RTA_PREFSRC, _RTA_MARK, _RTA_VIA, _RTA_ENCAP, _RTA_IP_PROTO, _RTA_DPORT = 2, 7, 16, 18, 22, 27, 29
# This flag asks for the table's entry, instead of the route of one packet.
_RTM_F_FIB_MATCH = 0x2000
_RTAX_MTU, _RTAX_ADVMSS = 2, 8
_RTPROT_ANY, _RTPROT_BOOT, _RTPROT_STATIC, _RTN_UNICAST = 0, 3, 4, 1
_FRA_PRIORITY, _FRA_TABLE = 6, 15


class Route(NamedTuple):
    """A route to a network: through a gateway, or on-link if there is none.

    The other fields are those of ip-route(8), with None for the kernel's default. Listings do not fill them in.
    """

    destination: IPv4Network | IPv6Network
    gateway: IPv4Address | IPv6Address | None = None
    mtu: int | None = None
    advmss: int | None = None
    priority: int | None = None
    table: int | None = None
    scope: int | None = None


class RouteEntry(NamedTuple):
    """A route as the kernel lists it."""

    kind: int  # 1 for unicast
    route: Route
    # The output interface, which a multipath route lacks.
    index: int | None  # type: ignore[assignment]  # a tuple's method, unused
    first_hop_index: int | None  # the interface of a multipath route's first next hop


class ResolvedRoute(NamedTuple):
    """Where the kernel sends a packet: its interface, and the packed gateway (empty on-link) and source."""

    ifindex: int
    gateway: bytes
    is_plain: bool  # false for local delivery, and for a route that adds a header (`encap` in ip-route(8))
    source: bytes = b""


class RouteRequests(Session):
    def list_routes(self, family: int = socket.AF_INET, *, all_tables: bool = False) -> list[RouteEntry]:
        """Return the routes of the main table, or of all tables."""
        network, address = (IPv4Network, IPv4Address) if family == socket.AF_INET else (IPv6Network, IPv6Address)
        entries = []
        for reply in self.dump(_RTM_GETROUTE, _encode_rtmsg(family)):
            reply_family, prefixlen, _, _, table, _, _, kind, _ = _RTMSG.unpack_from(reply)
            # The kernel lists all tables, and all families if it lacks the requested one.
            if reply_family != family or (table != RT_TABLE_MAIN and not all_tables):
                continue
            attributes = parse_attributes(reply, _RTMSG.size)
            destination = network((attributes.get(_RTA_DST, 0), prefixlen))
            gateway = address(attributes[_RTA_GATEWAY]) if _RTA_GATEWAY in attributes else None
            index = decode_u32(attributes[_RTA_OIF]) if _RTA_OIF in attributes else None
            # Bytes 4 to 7 of a `struct rtnexthop` hold its interface.
            first_hop = decode_u32(attributes.get(_RTA_MULTIPATH, b"")[4:8]) or None
            entries.append(RouteEntry(kind, Route(destination, gateway), index, first_hop))
        return entries

    def list_interface_routes(self, index: int) -> set[Route]:
        """Return the routes through an interface, of both families and all tables."""
        entries = (
            entry for family in FAMILY_BY_VERSION.values() for entry in self.list_routes(family, all_tables=True)
        )
        return {entry.route for entry in entries if entry.index == index}

    def find_output_interface(self, address: IPv4Address | IPv6Address, *, mark: int) -> int | None:
        """Return the index of the interface that leads to an address, as `ip route get` does; None without a route."""
        route = self.resolve_route(address, mark=mark)
        return None if route is None else route.ifindex

    def resolve_route(
        self,
        address: IPv4Address | IPv6Address,
        source: IPv4Address | IPv6Address | None = None,
        udp_port: int = 0,
        *,
        mark: int,
    ) -> ResolvedRoute | None:
        """Return the route of this host's packets to an address, as `ip route get` does; None if there is none.

        `mark` is the packets' firewall mark. It has no default, since routing rules may select another table by it.
        """
        family, bits = FAMILY_BY_VERSION[address.version], address.max_prefixlen
        request = _RTMSG.pack(family, bits, 0 if source is None else bits, 0, 0, 0, 0, 0, 0)
        request += attribute(_RTA_DST, address.packed) + (b"" if source is None else attribute(_RTA_SRC, source.packed))
        request += u32(_RTA_MARK, mark)
        if udp_port:
            request += attribute(_RTA_IP_PROTO, bytes((socket.IPPROTO_UDP,)))
            request += attribute(_RTA_DPORT, udp_port.to_bytes(2, "big"))
        try:
            reply = self.query(_RTM_GETROUTE, request)
        except OSError as error:
            # There is no route, or one of type unreachable, blackhole or prohibit.
            if error.errno not in (errno.ENETUNREACH, errno.EHOSTUNREACH, errno.EINVAL, errno.EACCES):
                raise
            return None
        # For IPv6 the kernel returns such a route, through the loopback interface, instead of an error.
        if (kind := _RTMSG.unpack_from(reply)[7]) in REJECT_TYPES:
            return None
        attributes = parse_attributes(reply, _RTMSG.size)
        # RTA_VIA has a gateway of the other family, after two bytes that name the family.
        gateway = attributes.get(_RTA_GATEWAY) or attributes.get(_RTA_VIA, b"")[2:]
        is_plain = kind == _RTN_UNICAST and _RTA_ENCAP not in attributes
        return ResolvedRoute(decode_u32(attributes[_RTA_OIF]), gateway, is_plain, attributes.get(_RTA_PREFSRC, b""))

    def has_only_default_route(self, address: IPv4Address | IPv6Address, *, mark: int) -> bool:
        """Return whether this host's packets to an address take a default route. Raises OSError without any route."""
        family, bits = FAMILY_BY_VERSION[address.version], address.max_prefixlen
        request = _RTMSG.pack(family, bits, 0, 0, 0, 0, 0, 0, _RTM_F_FIB_MATCH) + u32(_RTA_MARK, mark)
        prefixlen: int = _RTMSG.unpack_from(self.query(_RTM_GETROUTE, request + attribute(_RTA_DST, address.packed)))[1]
        return prefixlen == 0

    def add_route(self, index: int, route: Route, *, append: bool = False, static: bool = False) -> bool:
        """Add a route through an interface, with `proto static` or `proto boot`; return whether it is new.

        Another route with the same destination and metric prevents that, unless `append` adds this one after it.
        """
        payload = _encode_route(index, route, _RTPROT_STATIC if static else _RTPROT_BOOT)
        flags = NLM_F_CREATE | (NLM_F_APPEND if append else NLM_F_EXCL)
        return self.try_execute(_RTM_NEWROUTE, payload, flags, tolerate=errno.EEXIST)

    def delete_route(self, index: int, route: Route) -> None:
        """Delete a route; a missing one (ESRCH) is not an error."""
        self.try_execute(_RTM_DELROUTE, _encode_route(index, route, _RTPROT_ANY), tolerate=errno.ESRCH)

    def list_policy_rules(self, family: int) -> list[tuple[int, int]]:
        """Return the priority and the table of each policy routing rule."""
        # A rule's header has the size of a route's, and also begins with the family.
        rules = (parse_attributes(reply, _RTMSG.size) for reply in self.dump(_RTM_GETRULE, _encode_rtmsg(family)))
        return [(decode_u32(rule.get(_FRA_PRIORITY, b"")), decode_u32(rule.get(_FRA_TABLE, b""))) for rule in rules]


def _encode_rtmsg(family: int) -> bytes:
    return _RTMSG.pack(family, 0, 0, 0, 0, 0, 0, 0, 0)


def _encode_route(index: int, route: Route, protocol: int) -> bytes:
    network = route.destination
    family = FAMILY_BY_VERSION[network.version]
    # IPv6 routes have no scope.
    scope = route.scope or (RT_SCOPE_LINK if route.gateway is None and family == socket.AF_INET else 0)
    payload = _RTMSG.pack(family, network.prefixlen, 0, 0, RT_TABLE_MAIN, protocol, scope, _RTN_UNICAST, 0)
    if network.prefixlen:
        payload += attribute(_RTA_DST, network.network_address.packed)
    if route.gateway is not None:
        payload += attribute(_RTA_GATEWAY, route.gateway.packed)
    if metrics := _encode_optional({_RTAX_MTU: route.mtu, _RTAX_ADVMSS: route.advmss}):
        payload += nested(_RTA_METRICS, metrics)
    return payload + u32(_RTA_OIF, index) + _encode_optional({_RTA_PRIORITY: route.priority, _RTA_TABLE: route.table})


def _encode_optional(values: dict[int, int | None]) -> bytes:
    return b"".join(u32(kind, value) for kind, value in values.items() if value)
