"""Checks of the bridge: they compare the kernel's state with what the router created."""

import time
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from ipaddress import IPv4Interface, IPv4Network

from linux.netlink.links import get_link, list_addresses
from weave_py.bridge.device import DEFAULT_BRIDGE, RESERVED_PREFIXES
from weave_py.bridge.tap import TAP_NAME
from weave_py.bridge.vxlan import per_peer
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, error, warning

# Repeated repairs of one kernel object within this time indicate interference by another program.
_REPAIR_WINDOW_S = 3600.0
# This many recent repairs of one object mean that another program keeps changing it.
_MIN_REPAIRS = 3


def find_missing_objects(host: CheckedHost) -> Iterator[Finding]:
    """The router's missing devices and addresses, and the kernel objects that it fails to restore."""
    failures = host.sections.get("Bridge", {}).get("Failures", [])
    for failure in failures:
        yield error(failure, "remove the cause; the router then restores it by itself")
    remedy = "the router restores it within 2 s; if not, its log has the reason"
    link = get_link(host.bridge)
    if link is None:
        yield error(f"bridge {host.bridge} is missing", remedy)
        return
    exposure, present = host.sections.get("Exposure"), list_addresses(link.index)
    expected = [*(row["Address"] for row in exposure["Addresses"]), exposure["NamesAddress"]] if exposure else []
    # An address that a start found may be another program's, which the router does not restore.
    found = set(exposure.get("Found", ())) - {exposure["NamesAddress"]} if exposure else set()
    for address in dict.fromkeys(expected):
        if address and address not in present:
            choice = f"if it has moved to another host: weave hide {address}; otherwise: weave expose {address}"
            yield error(f"bridge {host.bridge} lacks its address {address}", choice if address in found else remedy)
    if get_link(TAP_NAME) is None and not any(TAP_NAME in failure for failure in failures):
        yield error(f"the router's port {TAP_NAME} was removed", remedy)


def find_inherited_addresses(host: CheckedHost) -> Iterator[Finding]:
    """Addresses of other ranges that were on the bridge before this router started."""
    ipam = host.sections.get("IPAM")
    if ipam is None:
        return
    for address in host.sections.get("Exposure", {}).get("Found", ()):
        if not IPv4Interface(address).network.overlaps(IPv4Network(ipam["Range"])):
            yield warning(
                f"bridge {host.bridge} had {address} before this router started, outside the range {ipam['Range']}: "
                "if a previous cluster left it, another host may have it as well",
                f"if it is not needed: weave hide {address}",
            )


def find_interference(host: CheckedHost) -> Iterator[Finding]:
    """Another program keeps removing what the router restores."""
    repairs = host.sections.get("Bridge", {}).get("Repairs", ())
    recent = Counter(row["What"] for row in repairs if _seconds_since(row["Time"]) < _REPAIR_WINDOW_S)
    # Wider patterns would take an operator's "vethweb1" or "vxlan-100" away from networkd.
    patterns = (f"{prefix}*" for prefix in (*RESERVED_PREFIXES, per_peer.PREFIX))
    names = " ".join((DEFAULT_BRIDGE, *patterns, f"vxlan-{host.port + 1}"))
    for what, count in recent.items():
        if count >= _MIN_REPAIRS:
            yield warning(
                f"another program keeps changing bridge {host.bridge}: {what}, {count} times",
                f"if it is systemd-networkd: printf '[Match]\\nName={names}\\n[Link]\\nUnmanaged=yes\\n' "
                "> /etc/systemd/network/05-weave.network && networkctl reload",
                key=f"disturbed {what}",
            )


def _seconds_since(timestamp: str) -> float:
    return time.time() - datetime.fromisoformat(timestamp).timestamp()
