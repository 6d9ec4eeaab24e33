"""Checks of the bridge: compares the kernel's state with what the router made."""

import time
from collections import Counter
from collections.abc import Iterator
from datetime import datetime
from ipaddress import IPv4Interface, IPv4Network

from linux.netlink.links import addresses, by_name
from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error, warning
from weave_py.host.bridge.tap import TAP_NAME

# This many repairs of one thing within this many seconds mean that another program keeps changing it.
_REPAIRS, _REPAIRS_WITHIN_S = 3, 3600.0


def missing(host: Host) -> Iterator[Finding]:
    """Missing devices and settings of the router, and the kernel objects that it fails to restore."""
    failures = (host.said.get("Bridge") or {}).get("Failures") or ()
    for failure in failures:
        yield error(failure, "remove the cause; the router then restores it by itself")
    again = "the router restores it within 2 s; if not, its log says why"
    link = by_name(host.bridge)
    if link is None:
        yield error(f"bridge {host.bridge} is gone", again)
        return
    exposure = host.said.get("Exposure") or {"Addresses": [], "NamesAddress": ""}
    wanted = [*(row["Address"] for row in exposure["Addresses"]), *filter(None, [exposure["NamesAddress"]])]
    there = addresses(link.index)
    for address in dict.fromkeys(wanted):
        if address not in there:
            yield error(f"bridge {host.bridge} lacks its address {address}", again)
    if by_name(TAP_NAME) is None and not any(TAP_NAME in failure for failure in failures):
        yield error(f"the router's port {TAP_NAME} was removed", again)


def left_over(host: Host) -> Iterator[Finding]:
    """Addresses of other ranges that were on the bridge before this router started."""
    exposure, ipam = host.said.get("Exposure") or {}, host.said.get("IPAM")
    if ipam is None:
        return
    for address in exposure.get("Found") or ():
        if not IPv4Interface(address).network.overlaps(IPv4Network(ipam["Range"])):
            yield warning(
                f"bridge {host.bridge} had {address} before this router, outside of the range {ipam['Range']}: "
                "left by an earlier cluster, another host may have it as well",
                f"if it is not needed: weave hide {address}",
            )


def disturbed(host: Host) -> Iterator[Finding]:
    """Another program keeps removing what the router restores."""
    repairs = (host.said.get("Bridge") or {"Repairs": ()})["Repairs"]
    recent = Counter(row["What"] for row in repairs if _age(row["Time"]) < _REPAIRS_WITHIN_S)
    for what, count in recent.items():
        if count >= _REPAIRS:
            yield warning(
                f"another program keeps changing bridge {host.bridge}: {what}, {count} times",
                "if it is systemd-networkd: printf '[Match]\\nName=weave vethwe* vxlan-*\\n[Link]\\nUnmanaged=yes\\n' "
                "> /etc/systemd/network/05-weave.network && networkctl reload",
                key=f"disturbed {what}",
            )


def _age(moment: str) -> float:
    """Seconds since a time in the report."""
    return time.time() - datetime.fromisoformat(moment).timestamp()
