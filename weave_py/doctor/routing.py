"""Checks of this host's routes to containers."""

from collections.abc import Iterator
from functools import partial

from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error
from weave_py.host import policy_routes
from weave_py.host.policy_routes import Detour


def detours(host: Host) -> Iterator[Finding]:
    """Policy routing, for example of a VPN, takes precedence over the route to the bridge."""
    for detour in policy_routes.detours(host.bridge):
        where = f"leaves by {detour.interface}" if detour.interface else "goes nowhere"
        yield error(
            f"what this host sends to containers in {detour.network} {where}, not by {host.bridge}: "
            "a rule of 'ip rule', perhaps of a VPN, takes precedence",
            " ".join(detour.remedy),
            key=f"detour {detour.network}",
            fix=partial(_add_bypass_rule, detour),
        )


def _add_bypass_rule(detour: Detour) -> str:
    policy_routes.lead_back(detour)
    return f"{' '.join(detour.remedy)} (until the next boot)"


def forwarding_off(host: Host) -> Iterator[Finding]:
    """IP forwarding is off although containers need to reach other networks."""
    exposed = host.said.get("Exposure", {}).get("Addresses")
    pods = host.said.get("CNI", {}).get("Calls", {}).get("ADD")
    setting = policy_routes.not_forwarding(host.bridge) if exposed or pods else ""
    if setting:
        yield error(
            f"{setting} is 0: containers reach each other, but neither services nor other networks",
            f"sysctl -w {setting}=1 && {_persist_command(setting)}",
            fix=partial(_enable_forwarding, setting),
        )


def _enable_forwarding(setting: str) -> str:
    policy_routes.forward(setting)
    return f"sysctl -w {setting}=1 (until the next boot; to keep it: {_persist_command(setting)})"


def _persist_command(setting: str) -> str:
    return f"echo {setting}=1 > /etc/sysctl.d/90-weave.conf"
