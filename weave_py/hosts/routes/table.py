"""Writes the routes through the mesh into a table of their own, and the routing rules that lead to it.

    packets                                                          action
    the router's, the tunnel's, and those of published ports         go on with the main table
    to a network of the main table, other than by a default route    take that route
    of this host, from its address in the mesh or from none yet      look up our table
    of this host, from another address                               go on with the main table
    all others                                                       look up our table

All have the last priority before the main table, so the operator's own rules keep their effect.
So the kernel itself lets the host's own LAN win, and keeps the path of incoming connections and of the mesh, even if a
routed network contains a peer. None of that needs a running router. Behind each route is one of type `unreachable`,
which takes over when the bridge is gone. Source: ip-rule(8).
"""

from collections.abc import Collection, Iterator, Mapping
from ipaddress import ip_address, ip_network
from typing import NamedTuple

from linux.errors import as_host_error
from linux.netlink.policy_rules import PolicyRule, PolicyRules, RuleAction
from linux.netlink.route_tables import NextHopRoute, RouteTables
from linux.netlink.rtnetlink.route import RT_TABLE_MAIN
from weave_py.hosts.routes.targets import MIN_PREFIX_BITS, OWN_ROUTES, Prefix
from weave_py.router.bridge.device import ROUTE_PROTOCOL

TABLE = 6787
_PRIORITY, _MAIN_PRIORITY = 32765, 32766
_GATEWAY_METRIC, _UNREACHABLE_METRIC = 1, 2
_NO_SOURCE = ip_network("0.0.0.0/32")
# An IPv6 rule with a source does not match a socket that has none yet.
_ANY_SOURCE = {4: (None,), 6: (ip_network("::/1"), ip_network("8000::/1"))}


class Steering(NamedTuple):
    """The inputs of the routing rules and the packet rules."""

    bridge: str
    mark: int
    has_exit: bool
    vxlan_ports: tuple[int, ...] = ()
    # The networks of this host's addresses in the mesh.
    mesh: tuple[Prefix, ...] = ()
    # With an exit: the name server for queries that would stay outside the tunnel, the networks behind other gateways,
    # and those of which this host is the gateway.
    name_server: str = ""
    routed: tuple[Prefix, ...] = ()
    offered: tuple[Prefix, ...] = ()

    @property
    def mark_mask(self) -> int:
        """The whole bytes that the mark uses. Other programs set bits in the others."""
        return (1 << -(-self.mark.bit_length() // 8) * 8) - 1


def write_rules(steering: Steering | None) -> bool:
    """Write the routing rules, or remove them for None. Return whether that changed anything. Raises HostError."""
    with as_host_error("unable to write the routing rules"), PolicyRules() as host:
        wanted = (
            [rule for version in host.list_versions() for rule in _list_rules(steering, version)] if steering else []
        )
        return host.update_rules(_PRIORITY, wanted)


def _list_rules(steering: Steering, version: int) -> Iterator[PolicyRule]:
    skip = PolicyRule(version, _PRIORITY, RuleAction.GOTO, _MAIN_PRIORITY)
    look_up = PolicyRule(version, _PRIORITY, RuleAction.LOOKUP, TABLE)
    yield skip._replace(mark=steering.mark, mark_mask=steering.mark_mask)
    # The kernel's VXLAN has no mark, and before Linux 6.0 no source either.
    yield from (skip._replace(interface="lo", udp_port=port) for port in steering.vxlan_ports)
    yield look_up._replace(argument=RT_TABLE_MAIN, ignored_length=MIN_PREFIX_BITS - 1)
    yield from (look_up._replace(source=net) for net in (*steering.mesh, _NO_SOURCE) if net.version == version)
    yield from (skip._replace(interface="lo", source=source) for source in _ANY_SOURCE[version])
    yield look_up


def read_next_hops() -> dict[Prefix, str]:
    """Return the routed networks with their next hops, as the previous router has left them. Raises HostError."""
    with as_host_error("unable to read the routes"), RouteTables() as host:
        routes = host.find_next_hop_routes(ROUTE_PROTOCOL, TABLE)
    return {route.destination: str(route.gateway or "") for route in sorted(routes, key=lambda route: -route.metric)}


def write_routes(next_hops: Mapping[Prefix, str], bridge_index: int, previous: Mapping[Prefix, str] | None) -> int:
    """Route exactly these networks, and return the number of changed routes. Raises HostError.

    With the `previous` ones, only the difference is written, and the kernel's table is not read.
    """
    with as_host_error("unable to write the routes"), RouteTables() as host:
        if previous is None:
            present, wanted = host.find_next_hop_routes(ROUTE_PROTOCOL, TABLE), next_hops.items()
        else:
            present = _list_routes(previous.items() - next_hops.items(), bridge_index)
            wanted = next_hops.items() - previous.items()  # type: ignore[assignment]  # both are sets of pairs
        return host.update_routes(present, _list_routes(wanted, bridge_index))


def _list_routes(next_hops: Collection[tuple[Prefix, str]], bridge_index: int) -> list[NextHopRoute]:
    routes = [
        NextHopRoute(prefix, ROUTE_PROTOCOL, _UNREACHABLE_METRIC, table=TABLE, throws=hop == OWN_ROUTES)
        for prefix, hop in next_hops
    ]
    return routes + [
        NextHopRoute(prefix, ROUTE_PROTOCOL, _GATEWAY_METRIC, ip_address(hop), bridge_index, table=TABLE)
        for prefix, hop in next_hops
        if hop not in ("", OWN_ROUTES) and bridge_index
    ]
