"""What can be wrong with the address ring, and with the addresses of containers. Sans-IO."""

from collections import Counter
from collections.abc import Iterator
from typing import TYPE_CHECKING

from weave_py.router.bridge.ports.pod_port import parse_pod_alias, replace_container_ids
from weave_py.router.links.problems.failures import (
    FORGET_GIVEN,
    SEPARATE_CLUSTERS,
    classify_failure,
    is_password_failure,
)
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import (
    NEEDED_SHARE,
    Fault,
    Finding,
    Severity,
    abbreviate_names,
    find_needed_owners,
    pluralize,
)
from weave_py.shared.runtime.problems import ProblemType

if TYPE_CHECKING:
    from weave_py.shared.ipam.report_types import IpamReport

DUPLICATE_ADDRESS = ProblemType(
    "duplicate-address",
    "ring",
    Severity.ERROR,
    "several containers have the address {subject}, {where}",
    "give all but one of them another address; 'weave ps' lists the containers of a host",
)
DUPLICATE_MAC = ProblemType(
    "duplicate-mac",
    "ring",
    Severity.ERROR,
    "several containers have the MAC address {subject}, on {hosts}",
    "give all but one of them another MAC address; 'weave ps' lists the containers of a host",
)
RANGE_OWNER_UNREACHABLE = ProblemType(
    "range-owner-unreachable",
    "ring",
    Severity.ERROR,
    "the host {nickname} ({subject}) cannot be reached, and it owns {size} of the range's addresses",
    "start it again; if it has left permanently, run {removal}",
)
_REVOKED_REMEDY = "its key was revoked: unless it has joined again since, run 'weave invite' for it, or {removal}"
RANGE_OWNERS_UNREACHABLE = ProblemType(
    "range-owners-unreachable",
    "ring",
    Severity.WARNING,
    "few addresses are left, and {share:.1%} of the range belongs to hosts that cannot be reached: {names}",
    "for each that has left permanently, run 'weave rmpeer NAME' on one host only; --ipalloc-reclaim automates that",
)
NO_LINK = ProblemType(
    "no-link",
    "connections",
    Severity.ERROR,
    "this host has no link, so it reaches none of its peers: {names}",
    "check this host's uplink and firewall; start one of them, or run 'weave connect ADDRESS' for one that is running",
)
SERVERS_GONE = ProblemType(
    "servers-gone",
    "connections",
    Severity.ERROR,
    "several hosts cannot be reached: {names}",
    "check the network to them, or start them again; for each that has left permanently, run {removal}",
)
SERVER_GONE = ProblemType(
    "server-gone",
    "connections",
    Severity.ERROR,
    "the host {nickname} ({subject}) cannot be reached",
    RANGE_OWNER_UNREACHABLE.remedy,
)
SERVER_ROUTER_AWAY = ProblemType(
    "server-router-away",
    "connections",
    Severity.WARNING,
    "the router of {nickname} ({subject}) does not answer",
    "start it again, or run 'weave doctor' on that host",
    "ConnectionFailed",
)
RANGE_DISPUTED = ProblemType(
    "range-disputed",
    "ring",
    Severity.ERROR,
    "{subject}",
    "{remedy}",
    summary="peers disagree about the owner of addresses",
)
RING_REFUSED = ProblemType(
    "ring-refused",
    "ring",
    Severity.WARNING,
    "peer {subject} was disconnected, since it has another address ring: {error}",
    "'weave forget' the address on the host that dials; or 'weave reset' the hosts of one ring, and launch them "
    "with the other's --ipalloc-range",
)
ADDRESS_REQUESTS_BLOCKED = ProblemType(
    "address-requests-blocked", "ring", Severity.ERROR, "{requests} blocked: {subject}", "{remedy}"
)
IPV6_PREFIX_CHANGED = ProblemType(
    "ipv6-prefix-changed",
    "state",
    Severity.WARNING,
    "{containers} with an IPv6 address such as {example}, but the router has {setting}: such an address reaches "
    "neither hosts nor new containers",
    "restore the previous IPv6 range; or recreate these containers, or detach and attach them",
)
ORPHANED_ADDRESSES = ProblemType(
    "orphaned-addresses",
    "state",
    Severity.WARNING,
    "these IDs hold addresses, but no such containers are on this host: {names}",
    "if they no longer exist, free their addresses: curl -X DELETE 127.0.0.1:6784/ip/ID",
)


def find_duplicate_addresses(host: CheckedHost) -> Iterator[Finding]:
    """Report IP and MAC addresses that several containers have had for longer than a migration takes."""
    for address, hosts in sorted(host.sections.get("Bindings", {}).get("Duplicates", {}).items()):
        where = f"on {' and '.join(hosts)}"
        yield DUPLICATE_ADDRESS.describe(address, where=where)
    for mac, hosts in sorted(host.sections.get("Bindings", {}).get("DuplicateMACs", {}).items()):
        yield DUPLICATE_MAC.describe(mac, hosts=" and ".join(hosts))


def find_ring_problems(host: CheckedHost) -> Iterator[Finding]:
    """Report unreachable peers whose ranges are missed, disputed ranges, and requests that wait for an address."""
    ipam = host.sections.get("IPAM")
    if ipam is None:
        return
    if _may_judge(host):
        yield from _find_missed_ranges(host, ipam)
    ports = host.sections.get("CNI", {}).get("Guards", {}).get("Ports", ())
    names = {pod.container: port.get("Pod", "") for port in ports if (pod := parse_pod_alias(port["Alias"]))}
    for line in ipam.get("Disputes") or ():
        dispute, _, remedy = replace_container_ids(line, names).rpartition("; ")
        yield RANGE_DISPUTED.describe(dispute, remedy=remedy)
    waiting = Counter(operation["Reason"] for operation in ipam.get("Waiting") or ())
    for reason, count in sorted(waiting.items()):
        remedy = "remove the cause; 'weave status ipam' shows the owners of addresses"
        yield ADDRESS_REQUESTS_BLOCKED.describe(reason, requests=pluralize(count, "address request"), remedy=remedy)


def _may_judge(host: CheckedHost) -> bool:
    """Whether absent peers are to blame. Without a link, that needs the independent word of Kubernetes."""
    if "Cluster" in host.sections or "Router" not in host.sections:
        return True
    return any(row["State"] in ("established", "pending") for row in host.sections["Router"]["Connections"] or ())


def _find_missed_ranges(host: CheckedHost, ipam: IpamReport) -> Iterator[Finding]:
    """Each unreachable owner whose addresses are needed, or else all of them together."""
    unreachable: Counter[tuple[str, str]] = Counter()
    needed = find_needed_owners(ipam, on_kubernetes="Cluster" in host.sections)
    # A host that is cut off knows nothing against its silent peers.
    silent = {} if "CutOff" in host.sections else host.silent_peers
    # These are restarting, or have a finding of their own.
    away = {
        peer["Name"]
        for peer in host.sections.get("Absent", ())
        if peer["State"] != "gone" or (peer["Name"] in needed and not peer["Missed"])
    }
    for entry in ipam["Entries"] or ():
        if (not entry["IsKnownPeer"] or entry["Peer"] in silent) and entry["Peer"] not in away:
            unreachable[entry["Peer"], entry["Nickname"]] += entry["Size"]
    missed = sorted(owner for owner in unreachable if owner[0] in needed)
    for peer, nickname in missed:
        peers = {peer: nickname or peer}
        removal = _advise_removal(host, peers)
        problem = RANGE_OWNER_UNREACHABLE
        if peer in host.sections.get("HostKeys", {}).get("RevokedPeers", ()):
            problem = problem._replace(remedy=_REVOKED_REMEDY)
        finding = problem.describe(peer, size=unreachable[peer, nickname], nickname=nickname, removal=removal)
        yield finding.about(Fault.ABSENT, peers)
    if unreachable and not missed and not ipam.get("Plentiful"):
        share = unreachable.total() / ipam["RangeNumIPs"]
        if share >= NEEDED_SHARE:
            names = abbreviate_names([nickname or peer for (peer, nickname), _ in unreachable.most_common()])
            yield RANGE_OWNERS_UNREACHABLE.describe(share=share, names=names)


def _advise_removal(host: CheckedHost, peers: dict[str, str]) -> str:
    """Return the commands that remove absent peers, which are given as nicknames by peer name."""
    ((name, nickname),) = peers.items() if len(peers) == 1 else [("NAME", "NAME")]
    removal = f"'weave rmpeer {name}' on one host only"
    if (cluster := host.sections.get("Cluster")) is not None:
        deletion = f"'kubectl delete node {nickname}'"
        if set(peers.values()).issubset(cluster.get("DownNodes", ())):
            return deletion
        # A router takes over a deleted node's ranges, and a second takeover would dispute them.
        return f"{deletion} and wait a minute; if it was never a node, run {removal}"
    targets = host.sections.get("FailedTargets", {}).items()
    given = {address for address, target in targets if target["Given"] and target["Peer"] in peers}
    given.update(filter(None, map(host.silent_peers.get, peers)))
    if given:
        removal += f", then {FORGET_GIVEN.format(address=f'its address ({abbreviate_names(sorted(given))})')}"
    return removal


def find_absent_servers(host: CheckedHost) -> Iterator[Finding]:
    """Report the missed peers that are not connected. `find_ring_problems` reports a single one if it has its range."""
    ipam = host.sections.get("IPAM")
    if ipam is None or "CutOff" in host.sections or host.sections.get("HostKeys", {}).get("IsRevoked"):
        return
    gone = {}
    for peer in host.sections.get("Absent", ()):
        name, nickname = peer["Name"], peer["NickName"] or peer["Name"]
        problem, error, _ = classify_failure(peer.get("Error", ""))
        if peer["Missed"] and problem and is_password_failure(problem):
            yield problem.describe(nickname, error=error).about(Fault.PASSWORD, {name: nickname})
        elif peer["Missed"] and peer["State"] == "gone":
            gone[name] = nickname
        elif peer["Missed"]:
            yield SERVER_ROUTER_AWAY.describe(name, nickname=nickname).about(Fault.ABSENT, {name: nickname})
    on_kubernetes, names = "Cluster" in host.sections, abbreviate_names(sorted(gone.values()))
    removal = _advise_removal(host, gone) + "; if it may sleep, give it --ipalloc-init observer" * (not on_kubernetes)
    if gone and not _may_judge(host):
        yield NO_LINK.describe(names=names).about(Fault.ISOLATED, gone)
    elif len(gone) > 1:
        yield SERVERS_GONE.describe(names=names, removal=removal).about(Fault.ABSENT, gone)
    elif gone.keys() - find_needed_owners(ipam, on_kubernetes=on_kubernetes):
        yield SERVER_GONE.describe(*gone, nickname=names, removal=removal).about(Fault.ABSENT, gone)


def find_refused_rings(host: CheckedHost) -> Iterator[Finding]:
    """Report peers with another ring, unless this host dials them, and so reports the failed connection."""
    if host.sections.get("Cluster", {}).get("NodesToReset"):
        return
    for peer, error in sorted(host.sections.get("IPAM", {}).get("RefusedRings", {}).items()):
        if not any(error in str(row["Info"]) for row in host.sections["Router"]["Connections"] or ()):
            problem = classify_failure(error, on_kubernetes="Cluster" in host.sections).type
            yield (SEPARATE_CLUSTERS if problem is SEPARATE_CLUSTERS else RING_REFUSED).describe(peer, error=error)


def find_orphaned_addresses(host: CheckedHost) -> Iterator[Finding]:
    """Report allocated addresses whose containers do not exist."""
    if idents := host.sections.get("IPAM", {}).get("Orphans"):
        yield ORPHANED_ADDRESSES.describe(names=abbreviate_names(idents, 4))
