"""Checks of this host's routes to containers, and through the overlay."""

import contextlib
from collections.abc import Iterator
from functools import partial
from ipaddress import IPv4Address, ip_address

from linux.errors import as_host_error
from linux.netlink.links import get_link, list_bridge_ports
from linux.netlink.rtnetlink import Rtnetlink
from mesh.base.names import host_of
from weave_py.bridge import policy_routes
from weave_py.bridge.policy_routes import DivertedNetwork
from weave_py.config.flags import Flags
from weave_py.config.values import parse_fwmark
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, Severity
from weave_py.runtime.problems import ProblemType
from weave_py.store.last_start import read_record

CONTAINERS_DIVERTED = ProblemType(
    "containers-diverted",
    "routes",
    Severity.ERROR,
    "traffic from this host to containers in {subject} {where}, not by {bridge}: a rule of 'ip rule', perhaps of "
    "a VPN, takes precedence",
    "{remedy}",
)
PEER_BEHIND_BRIDGE = ProblemType(
    "peer-behind-bridge",
    "routes",
    Severity.ERROR,
    "the route to the peer {subject} enters {bridge}, so the mesh cannot use it",
    "add --fwmark to WEAVE_FLAGS in /etc/default/weave, and exempt that mark with 'ip rule': see "
    "docs/hosts/exit-node.md",
)
ROUTE_GATEWAY_ABSENT = ProblemType(
    "route-gateway-absent",
    "routes",
    Severity.WARNING,
    "the route to {destination} leads through {gateway}, an address of {peer}({nickname}), which cannot be reached",
    "start the router there, or delete the route; 'ip route show table all' lists it",
)
FORWARDING_OFF = ProblemType(
    "forwarding-off",
    "routes",
    Severity.ERROR,
    "{setting} is 0: containers reach each other, but neither services nor other networks",
    "sysctl -w {setting}=1 && {command}",
)


def find_policy_routes(host: CheckedHost) -> Iterator[Finding]:
    """Policy routing, for example of a VPN, takes precedence over the route to the bridge."""
    for detour in policy_routes.find_diverted_networks(host.bridge):
        where = f"leaves by {detour.interface}" if detour.interface else "is dropped"
        yield CONTAINERS_DIVERTED.describe(
            str(detour.network),
            where=where,
            bridge=host.bridge,
            remedy=" ".join(detour.remedy),
            fix=partial(_add_bypass_rule, detour),
        )


def _add_bypass_rule(detour: DivertedNetwork) -> str:
    policy_routes.add_bridge_rule(detour)
    return f"{' '.join(detour.remedy)} (until the next boot)"


def find_peers_behind_bridge(host: CheckedHost) -> Iterator[Finding]:
    """Failed connections that a route with a gateway, as to an exit node, leads into the overlay."""
    failed = [row for row in host.sections["Router"]["Connections"] or () if row["State"] in ("failed", "retrying")]
    if not failed or (link := get_link(host.bridge)) is None or (start := read_record(host.prefix)) is None:
        return
    mark = parse_fwmark((start.flags or {}).get(Flags.fwmark.name, ""))
    for row in failed:
        # A name that does not resolve has no route.
        with contextlib.suppress(ValueError), as_host_error("unable to look up routes"), Rtnetlink() as kernel:
            route = kernel.resolve_route(ip_address(host_of(row["Address"])), mark=mark)
            if route is not None and route.ifindex == link.index and route.gateway:
                yield PEER_BEHIND_BRIDGE.describe(row["Address"], bridge=host.bridge)


def find_absent_gateways(host: CheckedHost) -> Iterator[Finding]:
    """Routes through an address of a peer that is not in the mesh, such as a stopped exit node."""
    absent = [entry for entry in host.sections.get("IPAM", {}).get("Entries") or () if not entry["IsKnownPeer"]]
    # On Kubernetes, the router itself moves such routes to another gateway.
    if not absent or "Cluster" in host.sections or (link := get_link(host.bridge)) is None:
        return
    with as_host_error("unable to list routes"), Rtnetlink() as kernel:
        routes = [entry.route for entry in kernel.list_routes(all_tables=True) if entry.index == link.index]
    for route in routes:
        for entry in absent:
            if route.gateway is not None and 0 <= int(route.gateway) - int(IPv4Address(entry["Token"])) < entry["Size"]:
                yield ROUTE_GATEWAY_ABSENT.describe(
                    f"{route.destination} {route.gateway}",
                    destination=route.destination,
                    gateway=route.gateway,
                    peer=entry["Peer"],
                    nickname=entry["Nickname"],
                )


def find_disabled_forwarding(host: CheckedHost) -> Iterator[Finding]:
    """IP forwarding is off although containers need to reach other networks, or other machines the mesh."""
    exposure = host.sections.get("Exposure")
    is_gateway = False
    if exposure is not None and exposure["Addresses"]:
        has_containers = any(port.kind == "veth" for port in list_bridge_ports(host.bridge))
        is_gateway = has_containers or bool(exposure.get("RouteFrom")) or "RouteExport" in host.sections
    pods = host.sections.get("CNI", {}).get("Calls", {}).get("ADD")
    setting = policy_routes.find_disabled_forwarding(host.bridge) if is_gateway or pods else ""
    if setting:
        yield FORWARDING_OFF.describe(
            setting=setting, command=_persist_command(setting), fix=partial(_enable_forwarding, setting)
        )


def _enable_forwarding(setting: str) -> str:
    policy_routes.enable_forwarding(setting)
    return f"sysctl -w {setting}=1 (until the next boot; to keep it: {_persist_command(setting)})"


def _persist_command(setting: str) -> str:
    return f"echo {setting}=1 > /etc/sysctl.d/90-weave.conf"
