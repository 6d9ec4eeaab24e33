"""Checks of this host's routes to containers."""

from collections.abc import Iterator
from functools import partial

from linux.netlink.links import list_bridge_ports
from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding, error
from weave_py.host import policy_routes
from weave_py.host.policy_routes import DivertedNetwork


def find_policy_routes(host: CheckedHost) -> Iterator[Finding]:
    """Policy routing, for example of a VPN, takes precedence over the route to the bridge."""
    for detour in policy_routes.find_diverted_networks(host.bridge):
        where = f"leaves by {detour.interface}" if detour.interface else "is dropped"
        yield error(
            f"traffic from this host to containers in {detour.network} {where}, not by {host.bridge}: "
            "a rule of 'ip rule', perhaps of a VPN, takes precedence",
            " ".join(detour.remedy),
            key=f"detour {detour.network}",
            fix=partial(_add_bypass_rule, detour),
        )


def _add_bypass_rule(detour: DivertedNetwork) -> str:
    policy_routes.add_bridge_rule(detour)
    return f"{' '.join(detour.remedy)} (until the next boot)"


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
        yield error(
            f"{setting} is 0: containers reach each other, but neither services nor other networks",
            f"sysctl -w {setting}=1 && {_persist_command(setting)}",
            fix=partial(_enable_forwarding, setting),
        )


def _enable_forwarding(setting: str) -> str:
    policy_routes.enable_forwarding(setting)
    return f"sysctl -w {setting}=1 (until the next boot; to keep it: {_persist_command(setting)})"


def _persist_command(setting: str) -> str:
    return f"echo {setting}=1 > /etc/sysctl.d/90-weave.conf"
