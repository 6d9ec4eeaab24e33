"""Checks of containers' IPv6: forwarding to other networks, MTU, and whether the prefix is a local one."""

from collections.abc import Iterator
from ipaddress import IPv6Network, ip_interface
from pathlib import Path

from linux.netlink.routes6 import has_default6
from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, error, warning
from weave_py.host.forwarding6 import forward

_FORWARDING = Path("/proc/sys/net/ipv6/conf/all/forwarding")
_LOCAL = IPv6Network("fc00::/7")
# The smallest MTU for IPv6 (RFC 8200, section 5).
_LEAST_MTU = 1280


def way_out(host: Host) -> Iterator[Finding]:
    """Reports if packets from containers or this host to IPv6 services and other networks are lost."""
    if not (host.said.get("Exposure") or {}).get("IPv6"):
        return
    if _FORWARDING.exists() and _FORWARDING.read_text().strip() == "0":
        yield error(
            "net.ipv6.conf.all.forwarding is 0: containers reach neither services nor other networks by IPv6",
            "sysctl -w net.ipv6.conf.UPLINK.accept_ra=2 net.ipv6.conf.all.forwarding=1, in this order: the other one "
            "loses this host's default route",
            fix=_forward,
        )
    if (host.said.get("CNI") or {"Calls": {}})["Calls"].get("ADD") and not has_default6():
        yield warning(
            "this host has no IPv6 default route: its pods reach IPv6 services, the host itself does not",
            "ip -6 route add SERVICE_RANGE dev lo, with the API server's --service-cluster-ip-range",
        )


def _forward() -> str:
    told = forward()
    kept = f", after accept_ra=2 for {', '.join(told)}" if told else ""
    return f"sysctl -w net.ipv6.conf.all.forwarding=1{kept} (until the next boot)"


def prefix(host: Host) -> Iterator[Finding]:
    """Reports a prefix or MTU that makes applications wait or fail."""
    text = (host.said.get("IPAM") or {}).get("Range6")
    if not text:
        return
    if not IPv6Network(text).subnet_of(_LOCAL):
        yield warning(
            f"--ipalloc-range6 {text} is a public prefix: without an IPv6 route to the Internet, "
            "applications wait for a time-out before they use IPv4",
            "give a local prefix (fd…) on all hosts, or auto",
        )
    mtu = ((host.said["Router"].get("Fastdp") or {}).get("MTU")) or _LEAST_MTU
    if mtu < _LEAST_MTU:
        yield error(
            f"the MTU of {host.bridge} is {mtu}: IPv6 needs {_LEAST_MTU}",
            "raise the MTU of the network between the hosts, or do without --ipalloc-range6",
        )


def only_ipv4(host: Host) -> Iterator[Finding]:
    """Containers that were attached before IPv6 was switched on."""
    if 4 not in (host.said.get("IPAM") or {}).get("Families", ()) or not host.said["IPAM"].get("Range6"):
        return
    from weave_py.host.containers.discovery import containers

    inside = ip_interface(host.said["IPAM"]["Range"]).network
    old = [
        one.ident
        for one in containers(host.bridge)
        # Docker's networks have IPv4 only.
        if one.namespace
        and one.port.startswith("vethwepl")
        and any(ip_interface(cidr).ip in inside for cidr in one.cidrs if ":" not in cidr)
        and not any(":" in cidr for cidr in one.cidrs)
    ]
    if old:
        yield warning(
            f"{len(old)} containers without IPv6, such as {old[0][:12]}: they were attached before it was switched on",
            "run 'weave attach CONTAINER' again; create pods anew",
            key="only IPv4",
        )
