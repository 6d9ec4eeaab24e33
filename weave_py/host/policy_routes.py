"""Finds policy routing rules, as VPNs add them, that lead this host's packets to containers past the bridge.

The kernel resolves the routes itself, with all rules and tables. Acts on the calling thread's namespace. Source:
ip-rule(8).
"""

import contextlib
import socket
from dataclasses import dataclass
from functools import partial
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network
from pathlib import Path

from linux.errors import HostError
from linux.netlink.addresses import Address
from linux.netlink.iproute import IPRoute
from linux.netlink.links import by_name
from linux.netlink.messages import complete_listing
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.host.bridge.device import error_text
from weave_py.host.bridge.expose import on_bridge, on_bridge6

_MAIN_TABLE, _LOCAL_TABLE = 254, 255
_FAMILIES = {4: socket.AF_INET, 6: socket.AF_INET6}


@dataclass(frozen=True, slots=True)
class Detour:
    """A network of the bridge that this host reaches by another `interface`; empty if there is no route."""

    network: IPv4Network | IPv6Network
    interface: str
    priority: int

    @property
    def remedy(self) -> tuple[str, ...]:
        """The command that adds a rule for the bridge before all others."""
        family = () if self.network.version == 4 else ("-6",)
        to = ("to", str(self.network), "lookup", "main", "priority", str(self.priority))
        return ("ip", *family, "rule", "add", *to)


def detours(bridge: str) -> list[Detour]:
    """All networks of the bridge that this host does not reach by the bridge. Raises HostError."""
    link, found = by_name(bridge), []
    if link is None:
        return []
    try:
        with Rtnetlink() as session:
            own: tuple[Address, ...] = (*on_bridge(bridge), *on_bridge6(bridge))
            for address in own:
                if address.network.prefixlen < address.max_prefixlen - 1:
                    index = session.interface_to(_other(address))
                    if index != link.index:
                        name = ""
                        with contextlib.suppress(OSError):
                            name = socket.if_indextoname(index or 0)
                        found.append(Detour(address.network, name, _first_priority(_FAMILIES[address.version])))
    except OSError as error:
        raise HostError(f"unable to ask for routes: {error_text(error)}") from error
    return found


def _other(address: Address) -> IPv4Address | IPv6Address:
    """Another address of the network."""
    network = address.network
    return next(one for one in (network[-2], network[1]) if one != address.ip)


def _first_priority(family: int) -> int:
    """A priority behind the rule for the host's own addresses, and before all rules that follow it.

    That rule has priority 0, or 100 where Cilium is or was installed.
    """
    with IPRoute() as ip:
        rules = complete_listing(partial(ip.get_rules, family=family))
    found = [(rule.get_attr("FRA_PRIORITY") or 0, rule.get_attr("FRA_TABLE")) for rule in rules]
    own = min((priority for priority, table in found if table == _LOCAL_TABLE), default=0)
    return max(own + 1, min(priority for priority, _ in found if priority > own) - 1)


def lead_back(detour: Detour) -> None:
    """Add the rule of `Detour.remedy`. Raises HostError."""
    try:
        with IPRoute() as ip:
            ip.rule(
                "add", family=_FAMILIES[detour.network.version], dst=str(detour.network.network_address),
                dst_len=detour.network.prefixlen, table=_MAIN_TABLE, priority=detour.priority,
            )  # fmt: skip
    except OSError as error:
        raise HostError(f"unable to add a rule: {error_text(error)}") from error


def not_forwarding(bridge: str) -> str:
    """The sysctl that keeps this host from forwarding containers' IPv4 packets; empty if it forwards them."""
    for setting in ("net.ipv4.ip_forward", f"net.ipv4.conf.{bridge}.forwarding"):
        with contextlib.suppress(FileNotFoundError):
            if _file(setting).read_text().strip() == "0":
                return setting
    return ""


def forward(setting: str) -> None:
    """Set this sysctl to 1. Raises OSError."""
    _file(setting).write_text("1")


def _file(setting: str) -> Path:
    return Path("/proc/sys", *setting.split("."))
