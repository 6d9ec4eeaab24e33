"""Keeps this host's prefixes in a routing table from which a BGP daemon learns them. Source: docs/hosts/routing.md.

They are blackhole routes, which need no interface and so outlive the router and the bridge. That is harmless only in a
table in which the kernel looks nothing up. Our protocol number distinguishes them from other programs' routes.
"""

import socket
from collections.abc import Collection

from linux.errors import HostError, as_host_error
from linux.netlink.route_tables import RTN_BLACKHOLE, RouteTables, TableRoute
from weave_py.router.bridge.device import ROUTE_PROTOCOL, Prefix


def describe_table_conflict(table: int) -> str:
    """Return why our routes must not be in this table, or an empty string. Raises HostError."""
    with as_host_error(f"unable to read routing table {table}"), RouteTables() as host:
        for priority, target in host.list_policy_rules(socket.AF_UNSPEC):
            if target == table:
                return f"rule {priority} of 'ip rule' uses table {table}, so exported routes would drop packets"
        # No rule names the table of a VRF, but it has the routes of the VRF's interfaces.
        for route in host.find_routes(table=table):
            if not _is_ours(route):
                return f"table {table} is in use, with a route to {route.destination}"
    return ""


def check_table(table: int) -> None:
    """Raise HostError if our routes must not be in this table."""
    if conflict := describe_table_conflict(table):
        raise HostError(f"--export-routes: {conflict}: choose another table")


def list_prefixes(table: int) -> list[Prefix]:
    """Return the prefixes that are exported to a table. Raises HostError."""
    with as_host_error(f"unable to read routing table {table}"), RouteTables() as host:
        return [route.destination for route in host.find_routes(table=table) if _is_ours(route)]


def write_prefixes(table: int, prefixes: Collection[Prefix]) -> bool:
    """Make these our only routes in all tables, and return whether that changed anything. Raises HostError."""
    wanted = {TableRoute(table, prefix, ROUTE_PROTOCOL, RTN_BLACKHOLE) for prefix in prefixes}
    with as_host_error("unable to change the exported routes"), RouteTables() as host:
        present = set(filter(_is_ours, host.find_routes(protocol=ROUTE_PROTOCOL)))
        # Additions come first, so that an address whose prefix is replaced always has a route.
        for route in wanted - present:
            host.add_table_route(route)
        for route in present - wanted:
            host.delete_table_route(route)
    return wanted != present


def remove_routes() -> list[str]:
    """Delete our routes from all tables, and return a name for them if there were any. Raises HostError."""
    return ["exported routes"] if write_prefixes(0, ()) else []


def _is_ours(route: TableRoute) -> bool:
    return (route.protocol, route.kind) == (ROUTE_PROTOCOL, RTN_BLACKHOLE)
