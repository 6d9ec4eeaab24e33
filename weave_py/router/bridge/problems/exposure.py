"""Checks of who can get into the mesh through this host."""

from collections.abc import Iterator
from ipaddress import ip_address

from linux.netlink.links import get_link, list_addresses, list_host_addresses
from mesh.base.underlay import is_public
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity, abbreviate_names, pluralize
from weave_py.shared.runtime.problems import ProblemType
from weave_py.shared.store.last_start import (
    NO_PASSWORD_REMEDY,
    NO_PASSWORD_TEXT,
    UNVERIFIED,
    UNVERIFIED_REMEDY,
    read_record,
)

ENCRYPTION_UNVERIFIED = ProblemType(
    "encryption-unverified",
    "password",
    Severity.WARNING,
    UNVERIFIED,
    f"{UNVERIFIED_REMEDY}; otherwise this ends with the next start",
    event_reason="PasswordProblem",
)
NO_PASSWORD = ProblemType("no-password", "password", Severity.WARNING, NO_PASSWORD_TEXT, NO_PASSWORD_REMEDY)
OPEN_MESH = ProblemType(
    "open-mesh",
    "password",
    Severity.WARNING,
    "the mesh is open to unencrypted peers on a public address: anybody who reaches port {port} of {public} can "
    "join without a password",
    "{remedy}",
    event_reason="PasswordProblem",
)
PACKETS_NOT_ROUTED = ProblemType(
    "packets-not-routed",
    "routes",
    Severity.WARNING,
    "refused to route {packets} {direction}",
    "if that traffic is wanted, start the router with {setting}; otherwise remove the senders' route through this host",
)


def find_open_mesh(host: CheckedHost) -> Iterator[Finding]:
    """Report a mesh that has no password, or is open to everybody on an address that the Internet may reach."""
    listener, router = host.sections.get("Listener"), host.sections["Router"]
    if listener is None or listener["RequiresPassword"]:
        return
    if (start := read_record(host.prefix)) is not None and start.is_unverified:
        yield ENCRYPTION_UNVERIFIED.describe()
    if not listener["IsOpen"]:
        # A node's finding on its Secret names the cause.
        if "Cluster" not in host.sections and (len(router["Peers"]) > 1 or router["Targets"]):
            yield NO_PASSWORD.describe()
        return
    is_bound = listener["Host"] and not ip_address(listener["Host"]).is_unspecified
    addresses = {listener["Host"]} if is_bound else _list_underlay_addresses(host.bridge)
    if (nat := router.get("NAT")) and nat["BehindNAT"] and nat["AcceptsConnections"]:
        addresses.update(nat["PublicAddresses"])
    if public := sorted(filter(is_public, addresses)):
        remedy = "restart without --password-optional, or listen on a private address (--host)"
        if router["Encryption"]:
            remedy = "once all peers have the password, restart this router without --password-optional"
        elif "Cluster" in host.sections:
            remedy = "remove --password-optional, or the chart's value encryption.optional"
        yield OPEN_MESH.describe(port=router["Port"], public=abbreviate_names(public), remedy=remedy)


def find_unrouted_packets(host: CheckedHost) -> Iterator[Finding]:
    """Report machines that use this host as a gateway between the mesh and a network that no flag names."""
    if (exposure := host.sections.get("Exposure")) is None:
        return
    inbound = "--route-from", "routeFrom", "of other machines or Docker networks into the mesh"
    outbound = "--route-to", "routeTo", "of other hosts out of the mesh"
    for (flag, value, direction), count, named in (
        (inbound, exposure.get("NotRouted"), exposure.get("RouteFrom")),
        (outbound, exposure.get("NotRoutedOut"), exposure.get("RouteTo")),
    ):
        if count:
            setting = f"{flag} {','.join([*(named or ()), 'NETWORK'])}"
            if "Cluster" in host.sections:
                setting += f" (Helm: {value}; manifest: WEAVE_{flag[2:].replace('-', '_').upper()})"
            packets = pluralize(count, "packet")
            yield PACKETS_NOT_ROUTED.describe(flag, packets=packets, direction=direction, setting=setting)


def _list_underlay_addresses(bridge: str) -> set[str]:
    link = get_link(bridge)
    overlay = {cidr.partition("/")[0] for cidr in ([] if link is None else list_addresses(link.index))}
    return set(list_host_addresses() - overlay)
