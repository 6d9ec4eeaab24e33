"""The checks of how peers are reached: lossy links, blocked ESP, frames over TCP, relays, and this host's NAT."""

from collections.abc import Collection, Iterator
from typing import TYPE_CHECKING

from mesh.base.names import host_of
from mesh.base.underlay import is_public
from mesh.failover.status import LOSSY, STALLED_REASON
from mesh.nat.status import PUNCHING_REASON, SAME_NAT_REASON
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Fault, Finding, Severity, abbreviate_names
from weave_py.shared.runtime.problems import ProblemType

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import NatReport, PathReport

_MAX_NAMED = 4
ESP_BLOCKED = ProblemType(
    "esp-blocked",
    "connections",
    Severity.WARNING,
    "IP protocol 50 is blocked from {addresses}: their frames arrive by ESP in UDP, which pauses while this router"
    " restarts",
    "allow IP protocol 50 between the hosts, if the network can carry it",
)
ESP_IN_UDP_TOO_LARGE = ProblemType(
    "esp-in-udp-too-large",
    "connections",
    Severity.WARNING,
    "IP protocol 50 is blocked from {addresses}, and ESP in UDP does not fit the path: frames use sleeve, which "
    "costs CPU time",
    "allow IP protocol 50 between the hosts, or launch all hosts with --mtu {needs}",
)

_MAPPINGS = {
    "endpoint-independent": "cone NAT (endpoint-independent mapping)",
    "endpoint-dependent": "symmetric NAT (endpoint-dependent mapping)",
}
_UNKNOWN_MAPPING = "NAT (it takes a second peer outside to determine its kind)"
_HAIRPIN_REMEDY = (
    "for a direct link, let the hosts reach each other's private addresses, or turn on hairpinning (NAT loopback) on "
    "that gateway; if it is a carrier's, the relay has to stay"
)

LOSSY_LINK = ProblemType(
    "lossy-link",
    "connections",
    Severity.WARNING,
    "the link to {label} loses {loss:.0%} of its probes, there and back",
    "check for a saturated uplink or a faulty hop: mtr --udp {address}; routes do not avoid lossy links",
)
FRAMES_OVER_TCP = ProblemType(
    "frames-over-tcp",
    "connections",
    Severity.WARNING,
    "frames to {label} go over TCP, which is slow: {reason}",
    "let UDP {port} pass in both directions between the hosts",
    group="udp",
)
RELAYED_WITHOUT_UDP = ProblemType(
    "relayed-without-udp",
    "connections",
    Severity.WARNING,
    "frames to {label} are relayed via {via}: {reason}",
    "let UDP {port} pass in both directions between the hosts",
    group="udp",
)
LINK_DEAD = RELAYED_WITHOUT_UDP._replace(
    code="link-dead", remedy="check the network between the hosts, and let TCP and UDP {port} pass in both directions"
)
RELAYED_ACROSS_NAT = ProblemType(
    "relayed-across-nat",
    "connections",
    Severity.WARNING,
    "frames to {names} are relayed via {via}: {reason}",
    "{remedy}",
)
OLDER_PEERS = ProblemType(
    "older-peers-in-sparse-mesh",
    "connections",
    Severity.WARNING,
    "the mesh is too large for the release on {names}, which lists all its links and so relays for the others",
    "upgrade those hosts",
)


def find_older_peers(host: CheckedHost) -> Iterator[Finding]:
    """Report the neighbours that run Weave Net or 0.4.0 in a sparse mesh."""
    if names := host.sections["Router"].get("OlderPeers"):
        yield OLDER_PEERS.describe(names=abbreviate_names(names, _MAX_NAMED))


def find_blocked_esp(host: CheckedHost) -> Iterator[Finding]:
    """Report peers whose plain ESP does not arrive. The other direction is a finding of the peer."""
    fastdp = host.sections["Router"].get("Fastdp")
    links = (fastdp["Links"] if fastdp else None) or ()
    addresses = [link["Address"] for link in links if link["ESP"] and link["ESP"].get("ReceivesInUDP")]
    if addresses:
        yield ESP_BLOCKED.describe(addresses=_format_addresses(addresses))
    needs = {link["Address"]: mtu for link in links if link["ESP"] and (mtu := link["ESP"].get("NeededMTU"))}
    if needs:
        yield ESP_IN_UDP_TOO_LARGE.describe(addresses=_format_addresses(needs), needs=min(needs.values()))


def _format_addresses(addresses: Collection[str]) -> str:
    return abbreviate_names(sorted(addresses), _MAX_NAMED)


def _list_paths(host: CheckedHost) -> list[PathReport]:
    silent = host.silent_peers
    return [path for path in host.sections["Router"].get("Paths") or () if path["Peer"] not in silent]


def _format_label(path: PathReport) -> str:
    return path["NickName"] or path["Peer"]


def _name_peers(*paths: PathReport) -> dict[str, str]:
    return {path["Peer"]: _format_label(path) for path in paths}


def find_lossy_links(host: CheckedHost) -> Iterator[Finding]:
    """Report links in use that lose probes."""
    for path in _list_paths(host):
        if path["Kind"] in ("direct", "punched") and (loss := path["Loss"] or 0.0) >= LOSSY:
            address = host_of(path["Address"])
            finding = LOSSY_LINK.describe(path["Peer"], label=_format_label(path), loss=loss, address=address)
            yield finding.about(Fault.LOSS, _name_peers(path))


def find_blocked_udp(host: CheckedHost) -> Iterator[Finding]:
    """Report connections whose frames go over TCP or through a relay, because UDP does not pass."""
    router = host.sections["Router"]
    # A pending connection has a finding of its own.
    established = {row["Address"] for row in router["Connections"] or () if row["State"] == "established"}
    for path in _list_paths(host):
        if path["Kind"] == "tcp":
            problem = FRAMES_OVER_TCP
        elif path["Kind"] == "relayed" and path["Reason"] and path["Connected"] and path["Address"] in established:
            problem = LINK_DEAD if path["Reason"] == STALLED_REASON else RELAYED_WITHOUT_UDP
        else:
            continue
        finding = problem.describe(
            path["Peer"], label=_format_label(path), via=path["Via"], reason=path["Reason"], port=router["Port"]
        )
        yield finding.about(Fault.PATH, _name_peers(path))


def find_nat_relays(host: CheckedHost) -> Iterator[Finding]:
    """Report peers that are relayed because NAT traversal has found no direct link."""
    relayed = (path for path in _list_paths(host) if path["Kind"] == "relayed")
    paths = [path for path in relayed if path["AcrossNAT"] and path["Reason"] not in ("", PUNCHING_REASON)]
    forward = f"for a direct link, forward TCP and UDP {host.sections['Router']['Port']} on the gateway of either host"
    for same_nat, remedy, key in ((False, forward, "nat relays"), (True, _HAIRPIN_REMEDY, "same nat relays")):
        if group := [path for path in paths if (SAME_NAT_REASON in path["Reason"]) == same_nat]:
            names = abbreviate_names([*map(_format_label, group)])
            yield RELAYED_ACROSS_NAT.describe(
                key, names=names, via=group[0]["Via"], reason=group[0]["Reason"], remedy=remedy
            ).about(Fault.NAT, _name_peers(*group))


def describe_nat(host: CheckedHost) -> list[str]:
    """Return lines on the public address, the kind of NAT, and what to open; none within a private network."""
    router = None if host.report is None else host.report["Router"]
    nat = None if router is None else router.get("NAT")
    if router is None or nat is None or nat["BehindNAT"] is None:
        return []
    port, public, local = router["Port"], ", ".join(nat["PublicAddresses"]), ", ".join(nat["LocalAddresses"])
    if nat["BehindNAT"]:
        kind = _MAPPINGS.get(nat["Mapping"], _UNKNOWN_MAPPING)
        kind += {True: ", port preserved", False: ", port changed", None: ""}[nat["PreservesPort"]]
        summary = f"public address {public}, behind {kind}"
        if nat["AcceptsConnections"] and not _has_caller_without_udp(host):
            return [summary]
        return [summary, _advise_behind_nat(nat, port, local)]
    if not any(map(is_public, nat["PublicAddresses"])):
        return []
    ports = f"TCP {port}, and UDP {port}-{port + 1}"
    return [f"public address {public}, no NAT", f"open {ports} to the peers' public addresses"]


def _has_caller_without_udp(host: CheckedHost) -> bool:
    """Whether a peer has dialled this host, and no datagram of its link arrives."""
    detoured = {path["Address"] for path in _list_paths(host) if path["Kind"] not in ("direct", "punched")}
    inbound = (row for row in host.sections["Router"]["Connections"] or () if not row["Outbound"])
    return any(row["State"] == "pending" or row["Address"] in detoured for row in inbound)


def _advise_behind_nat(nat: NatReport, port: int, local: str) -> str:
    forward = f"forward TCP and UDP {port} on the gateway to {local}"
    if nat["AcceptsConnections"]:
        return f"the gateway forwards TCP {port} to this host; it has to forward UDP {port} too"
    if not nat["Traversal"]:
        return f"NAT traversal is off, so peers behind NAT are relayed; for direct links, {forward}"
    if nat["Mapping"] == "endpoint-dependent":
        return f"most peers behind NAT are relayed; for direct links, {forward}"
    return f"allow outgoing TCP and UDP; for direct links to peers behind symmetric NAT, {forward}"
