"""Checks of IPv6 for containers: forwarding, the default route, the MTU, and whether the prefix is a ULA."""

import shlex
from collections.abc import Iterator
from ipaddress import IPv6Network, ip_interface
from pathlib import Path

from linux.netlink.routes6 import has_route6
from weave_py.router.bridge.forwarding6 import enable_ipv6_forwarding, list_autoconfigured_interfaces
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity, pluralize
from weave_py.shared.runtime.problems import ProblemType

_FORWARDING = Path("/proc/sys/net/ipv6/conf/all/forwarding")
_UNIQUE_LOCAL = IPv6Network("fc00::/7")
# The smallest MTU for IPv6 (RFC 8200, section 5).
_MIN_MTU = 1280

IPV6_FORWARDING_OFF = ProblemType(
    "ipv6-forwarding-off",
    "routes",
    Severity.ERROR,
    "net.ipv6.conf.all.forwarding is 0: containers reach neither services nor other networks by IPv6",
    "sysctl -w {accept_ra}net.ipv6.conf.all.forwarding=1",
)
NO_IPV6_DEFAULT_ROUTE = ProblemType(
    "no-ipv6-default-route",
    "routes",
    Severity.WARNING,
    "this host has no IPv6 default route: its containers reach IPv6 services, but the host itself does not",
    "ip -6 route add {subject} dev lo{hint}",
)
PUBLIC_IPV6_PREFIX = ProblemType(
    "public-ipv6-prefix",
    "mtu",
    Severity.WARNING,
    "--ipalloc-range6 {text} is a public prefix: without an IPv6 route to the Internet, applications wait for a "
    "timeout before they use IPv4",
    "use a unique local prefix (fd…) on all hosts, or auto",
)
BRIDGE_MTU_BELOW_IPV6 = ProblemType(
    "bridge-mtu-below-ipv6",
    "mtu",
    Severity.ERROR,
    f"the MTU of {{bridge}} is {{mtu}}: IPv6 needs {_MIN_MTU}",
    "raise the MTU of the network between the hosts, or turn IPv6 off with --ipalloc-range6=",
)
CONTAINERS_WITHOUT_IPV6 = ProblemType(
    "containers-without-ipv6",
    "state",
    Severity.WARNING,
    "{containers} without IPv6, such as {example}: IPv6 was enabled after they were attached",
    "run 'weave attach CONTAINER' again; restart podman's containers; recreate those of CNI",
)


def find_missing_egress(host: CheckedHost) -> Iterator[Finding]:
    """Report that IPv6 packets from containers or this host cannot reach services and other networks."""
    exposure = host.sections.get("Exposure")
    # A host whose only address is the DNS server's forwards nothing.
    if not exposure or not exposure.get("IPv6") or not exposure["Addresses"]:
        return
    if _FORWARDING.exists() and _FORWARDING.read_text().strip() == "0":
        # These come first, or the host would lose its default route. With slashes, a name may contain dots.
        settings = (shlex.quote(f"net/ipv6/conf/{name}/accept_ra=2") for name in list_autoconfigured_interfaces())
        yield IPV6_FORWARDING_OFF.describe(accept_ra="".join(f"{each} " for each in settings), fix=_enable_forwarding)
    # Only Kubernetes has service addresses, which need a route; podman uses CNI too.
    is_node = "Cluster" in host.sections or (host.files / "var/lib/kubelet").is_dir()
    if is_node and host.sections.get("CNI", {}).get("Calls", {}).get("ADD"):
        ranges = host.sections.get("Cluster", {}).get("ServiceRanges", [])
        for cidr in ranges:
            if ":" in cidr and not has_route6(cidr):
                yield NO_IPV6_DEFAULT_ROUTE.describe(cidr, hint="")
        if not ranges and not has_route6():
            yield NO_IPV6_DEFAULT_ROUTE.describe(
                "SERVICE_RANGE", hint=", with the API server's --service-cluster-ip-range"
            )


def _enable_forwarding() -> str:
    uplinks = enable_ipv6_forwarding()
    precondition = f", after accept_ra=2 for {', '.join(uplinks)}" if uplinks else ""
    return f"sysctl -w net.ipv6.conf.all.forwarding=1{precondition} (until the next boot)"


def find_unusable_prefix(host: CheckedHost) -> Iterator[Finding]:
    """Report a public prefix, which makes applications time out, or an MTU that is too small for IPv6."""
    text = host.sections.get("IPAM", {}).get("Range6")
    if not text:
        return
    if not IPv6Network(text).subnet_of(_UNIQUE_LOCAL):
        yield PUBLIC_IPV6_PREFIX.describe(text=text)
    fastdp = host.sections["Router"].get("Fastdp")
    mtu = fastdp["MTU"] if fastdp else _MIN_MTU
    if mtu < _MIN_MTU:
        yield BRIDGE_MTU_BELOW_IPV6.describe(bridge=host.bridge, mtu=mtu)


def find_ipv4_only_containers(host: CheckedHost) -> Iterator[Finding]:
    """Report containers that were attached before IPv6 was enabled."""
    ipam = host.sections.get("IPAM")
    if not ipam or 4 not in ipam.get("Families", ()) or not ipam.get("Range6"):
        return
    from weave_py.router.bridge.ports.discovery import list_containers
    from weave_py.router.bridge.ports.owners import Owner

    mesh_range = ip_interface(ipam["Range"]).network
    idents = [
        container.ident
        for container in list_containers(host.bridge)
        # Docker's networks have IPv4 only.
        if container.namespace
        and container.owner in (Owner.ATTACH, Owner.CNI)
        and any(ip_interface(cidr).ip in mesh_range for cidr in container.cidrs if ":" not in cidr)
        and not any(":" in cidr for cidr in container.cidrs)
    ]
    if idents:
        yield CONTAINERS_WITHOUT_IPV6.describe(containers=pluralize(len(idents), "container"), example=idents[0][:12])
