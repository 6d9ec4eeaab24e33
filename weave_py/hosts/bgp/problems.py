"""Checks of `--export-routes` and `--no-masq-to`."""

import shlex
from collections.abc import Iterator
from ipaddress import ip_interface, ip_network

from linux import sysctl
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.shared.runtime.check import Check, CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.hooks import LIST_CHECKS
from weave_py.shared.runtime.problems import ProblemType

_STRICT = "1"

ROUTES_NOT_EXPORTED = ProblemType(
    "routes-not-exported",
    "routes",
    Severity.ERROR,
    "routes are not exported: {problem}",
    "free table {table}, or give another one to --export-routes and to the BGP daemon",
    line="No routes are exported: {problem}",
)
EXPORT_WITHOUT_EXPOSURE = ProblemType(
    "export-without-exposure",
    "routes",
    Severity.WARNING,
    "routes to containers are exported, but this host is not exposed, so other networks cannot reach them",
    "weave expose",
)
STRICT_REVERSE_PATH = ProblemType(
    "strict-reverse-path",
    "routes",
    Severity.ERROR,
    "containers of other hosts cannot reach {address}: it is in --no-masq-to, and the strict reverse path filter "
    "of {name} drops their packets",
    "{command}, also in /etc/sysctl.d; or leave the hosts' networks out of --no-masq-to",
)


def find_export_problems(host: CheckedHost) -> Iterator[Finding]:
    """Report that the routes cannot be exported, or that they attract packets that this host cannot deliver."""
    export = host.sections.get("RouteExport")
    if export is None:
        return
    if export["Problem"]:
        yield ROUTES_NOT_EXPORTED.describe(problem=export["Problem"], table=export["Table"])
    elif export["Prefixes"] and not host.sections.get("Exposure", {}).get("Addresses"):
        yield EXPORT_WITHOUT_EXPOSURE.describe()


def find_strict_path_filters(host: CheckedHost) -> Iterator[Finding]:
    """Report strict reverse path filters.

    Without NAT, other hosts' containers arrive by the underlay, while the route back to them is the bridge.
    """
    networks = list(map(ip_network, host.sections.get("Exposure", {}).get("NoMasqueradeTo", ())))
    if not networks:
        return
    with Rtnetlink() as kernel:
        for link in kernel.list_links():
            # The higher of the two values applies.
            mode = max(sysctl.read(f"ipv4/conf/{name}/rp_filter") for name in ("all", link.name))
            if mode != _STRICT or link.name in (host.bridge, "lo") or link.master is not None:
                continue
            for address in (ip_interface(cidr).ip for cidr in kernel.list_addresses(link.index)):
                if address.version == 4 and any(address in network for network in networks):
                    yield STRICT_REVERSE_PATH.describe(
                        f"{link.name} {address}",
                        address=address,
                        name=link.name,
                        command=shlex.join(("sysctl", "-w", f"net/ipv4/conf/{link.name}/rp_filter=2")),
                    )


@LIST_CHECKS.register
def list_checks() -> tuple[Check, ...]:
    return (
        Check("routes", find_export_problems, router=True),
        Check("routes", find_strict_path_filters, router=True),
    )
