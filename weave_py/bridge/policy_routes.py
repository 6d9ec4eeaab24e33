"""Finds policy routing rules, as VPNs add them, that divert this host's packets for containers away from the bridge.

The kernel is asked to resolve a route, so all rules and tables are taken into account. Source: ip-rule(8).
"""

import contextlib
import socket
from dataclasses import dataclass
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path

from linux.errors import as_host_error
from linux.netlink.iproute import add_policy_rule
from linux.netlink.links import get_link
from linux.netlink.rtnetlink import Address, Rtnetlink
from linux.netlink.rtnetlink.address import FAMILY_BY_VERSION
from linux.netlink.rtnetlink.route import RT_TABLE_LOCAL, RT_TABLE_MAIN
from weave_py.bridge.expose import list_bridge_addresses, list_bridge_addresses6


@dataclass(frozen=True, slots=True)
class DivertedNetwork:
    """A network of the bridge that this host routes through another `interface`, which is empty without any route."""

    network: IPv4Network | IPv6Network
    interface: str
    priority: int

    @property
    def remedy(self) -> tuple[str, ...]:
        """The command that adds a rule for this network before all others."""
        family = () if self.network.version == 4 else ("-6",)
        rule = ("to", str(self.network), "lookup", "main", "priority", str(self.priority))
        return ("ip", *family, "rule", "add", *rule)


def find_diverted_networks(bridge: str) -> list[DivertedNetwork]:
    """Return the networks of the bridge that this host does not route through the bridge. Raises HostError."""
    link, diverted = get_link(bridge), []
    if link is None:
        return []
    with as_host_error("unable to look up routes"), Rtnetlink() as host:
        exposed: tuple[Address, ...] = (*list_bridge_addresses(bridge), *list_bridge_addresses6(bridge))
        for address in exposed:
            if address.network.prefixlen < address.max_prefixlen - 1:
                index = host.find_output_interface(_pick_other_address(address))
                if index != link.index:
                    name = ""
                    with contextlib.suppress(OSError):
                        name = socket.if_indextoname(index or 0)
                    diverted.append(DivertedNetwork(address.network, name, _choose_priority(host, address.version)))
    return diverted


def _pick_other_address(address: Address) -> IPv4Address | IPv6Address:
    network = address.network
    return next(candidate for candidate in (network[-2], network[1]) if candidate != address.ip)


def _choose_priority(host: Rtnetlink, version: int) -> int:
    """Choose a priority after the rule for the table `local`, and before all rules that follow it.

    That rule has priority 0, or 100 where Cilium is or was installed.
    """
    rules = host.list_policy_rules(FAMILY_BY_VERSION[version])
    local = min((priority for priority, table in rules if table == RT_TABLE_LOCAL), default=0)
    return max(local + 1, min(priority for priority, _ in rules if priority > local) - 1)


def add_bridge_rule(detour: DivertedNetwork) -> None:
    """Add the rule of `DivertedNetwork.remedy`. Raises HostError."""
    with as_host_error("unable to add a rule"):
        add_policy_rule(detour.network, RT_TABLE_MAIN, detour.priority)


def find_disabled_forwarding(bridge: str) -> str:
    """Return the sysctl that keeps this host from forwarding containers' IPv4 packets, or an empty string."""
    for setting in ("net.ipv4.ip_forward", f"net.ipv4.conf.{bridge}.forwarding"):
        with contextlib.suppress(FileNotFoundError):
            if _locate_sysctl(setting).read_text().strip() == "0":
                return setting
    return ""


def enable_forwarding(setting: str) -> None:
    """Set this sysctl to 1. Raises OSError."""
    _locate_sysctl(setting).write_text("1")


def _locate_sysctl(setting: str) -> Path:
    return Path("/proc/sys", *setting.split("."))
