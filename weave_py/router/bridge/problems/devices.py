"""Checks of the bridge: they compare the kernel's state with what the router created."""

import time
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from ipaddress import IPv4Interface, IPv4Network

from fastdp.vxlan_devices import PER_PEER_PREFIX
from linux.netlink.links import get_link, list_addresses
from weave_py.router.bridge.device import DEFAULT_BRIDGE, RESERVED_PREFIXES
from weave_py.router.bridge.tap import TAP_NAME
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

# Repeated repairs of one kernel object within this time indicate interference by another program.
_REPAIR_WINDOW_S = 3600.0
# This many recent repairs of one object mean that another program keeps changing it.
_MIN_REPAIRS = 3

BRIDGE_NOT_RESTORED = ProblemType(
    "bridge-not-restored",
    "bridge",
    Severity.ERROR,
    "{subject}",
    "remove the cause; the router then restores it by itself",
    summary="the router cannot restore a device, an address or a rule",
)
ROUTING_UNRESTRICTED = ProblemType(
    "routing-unrestricted",
    "routes",
    Severity.WARNING,
    "if this host forwards, it routes other hosts of the mesh to all networks, regardless of --route-to: {error}",
    "use a kernel with CONFIG_NF_TABLES_BRIDGE",
)
RULES_NOT_RESTORED = ProblemType(
    "rules-not-restored",
    "bridge",
    Severity.ERROR,
    "the packet rules cannot be restored: {error}",
    BRIDGE_NOT_RESTORED.remedy,
    line="{error}",
)
BRIDGE_MISSING = ProblemType(
    "bridge-missing",
    "bridge",
    Severity.ERROR,
    "bridge {bridge} is missing",
    "the router restores it within 2 s; if not, its log has the reason",
)
BRIDGE_ADDRESS_MISSING = ProblemType(
    "bridge-address-missing", "bridge", Severity.ERROR, "bridge {bridge} lacks its address {subject}", "{remedy}"
)
ROUTER_PORT_MISSING = ProblemType(
    "router-port-missing", "bridge", Severity.ERROR, f"the router's port {TAP_NAME} was removed", BRIDGE_MISSING.remedy
)
INHERITED_ADDRESS = ProblemType(
    "inherited-address",
    "bridge",
    Severity.WARNING,
    "bridge {bridge} had {subject} before this router started, outside the range {range}: if a previous cluster "
    "left it, another host may have it as well",
    "if it is not needed: weave hide {subject}",
)
BRIDGE_INTERFERENCE = ProblemType(
    "bridge-interference",
    "bridge",
    Severity.WARNING,
    "another program keeps changing bridge {bridge}: {subject}, {count} times",
    "if it is systemd-networkd: printf '[Match]\\nName={names}\\n[Link]\\nUnmanaged=yes\\n' > "
    "/etc/systemd/network/05-weave.network && networkctl reload",
)


def find_missing_objects(host: CheckedHost) -> Iterator[Finding]:
    """Report the router's missing devices and addresses, and the kernel objects that it fails to restore."""
    failures = host.sections.get("Bridge", {}).get("Failures", [])
    for failure in failures:
        yield BRIDGE_NOT_RESTORED.describe(failure)
    link = get_link(host.bridge)
    if link is None:
        yield BRIDGE_MISSING.describe(bridge=host.bridge)
        return
    exposure, present = host.sections.get("Exposure"), list_addresses(link.index)
    expected = [*(row["Address"] for row in exposure["Addresses"]), exposure["NamesAddress"]] if exposure else []
    # An address that a start found may be another program's, which the router does not restore.
    found = set(exposure.get("Found", ())) - {exposure["NamesAddress"]} if exposure else set()
    for address in dict.fromkeys(expected):
        if address and address not in present:
            choice = f"if it has moved to another host: weave hide {address}; otherwise: weave expose {address}"
            yield BRIDGE_ADDRESS_MISSING.describe(
                address, bridge=host.bridge, remedy=choice if address in found else BRIDGE_MISSING.remedy
            )
    # A router that has failures retries every second, and then lists a port that it cannot restore among them.
    if get_link(TAP_NAME) is None and not failures and not host.runs_weave_net:
        yield ROUTER_PORT_MISSING.describe()


def find_inherited_addresses(host: CheckedHost) -> Iterator[Finding]:
    """Report addresses of other ranges that were on the bridge before this router started."""
    ipam = host.sections.get("IPAM")
    if ipam is None:
        return
    for address in host.sections.get("Exposure", {}).get("Found", ()):
        if not IPv4Interface(address).network.overlaps(IPv4Network(ipam["Range"])):
            yield INHERITED_ADDRESS.describe(address, bridge=host.bridge, range=ipam["Range"])


def find_interference(host: CheckedHost) -> Iterator[Finding]:
    """Report another program that keeps removing what the router restores."""
    repairs = host.sections.get("Bridge", {}).get("Repairs", ())
    recent = Counter(row["What"] for row in repairs if _seconds_since(row["Time"]) < _REPAIR_WINDOW_S)
    # Wider patterns would take an operator's "vethweb1" or "vxlan-100" away from networkd.
    patterns = (f"{prefix}*" for prefix in (*RESERVED_PREFIXES, "vethwl[0-9a-f][0-9a-f]", PER_PEER_PREFIX))
    names = " ".join((DEFAULT_BRIDGE, *patterns, f"vxlan-{host.port + 1}"))
    for what, count in recent.items():
        if count >= _MIN_REPAIRS:
            yield BRIDGE_INTERFERENCE.describe(what, bridge=host.bridge, count=count, names=names)


def _seconds_since(timestamp: str) -> float:
    return time.time() - datetime.fromisoformat(timestamp).timestamp()
