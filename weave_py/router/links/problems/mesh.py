"""What can be wrong with connections and peer names, according to the router's report. Sans-IO.

A report is a snapshot of one router. A difference may be a change that is still propagating, so it is ignored while
it is young, or is only a warning if the report does not give its age.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING

from mesh.base.names import host_of
from mesh.base.status import NOT_DIALLED
from weave_py.router.links.problems.failures import (
    CLOSED_BY_PEER,
    CONNECTION_FAILED,
    CONNECTION_LIMIT,
    CUT_OFF,
    FORGET_GIVEN,
    MAY_BE_GONE,
    NO_ANSWER,
    OWN_KEY_REVOKED,
    PEER_IN_OVERLAY,
    PEER_NAME_COLLISION,
    PEER_SILENT,
    classify_failure,
    is_password_failure,
)
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Fault, Finding, Severity, abbreviate_names, pluralize
from weave_py.shared.runtime.problems import ProblemType

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import ConnectionReport, PathReport


_FAILED = ("failed", "retrying")
# A peer that refuses a connection gives no reason, so its error ends in one of these.
_CLOSED = ("EOF", "connection reset by peer", "broken pipe")
# The mesh's refusal counters that call for action.
_REFUSALS = {
    "versions-lowered": ProblemType(
        "protocol-downgrade",
        "connections",
        Severity.WARNING,
        "a protocol downgrade was detected: something between this host and a peer alters the handshake ({times})",
        "check proxies and other devices between them, and consider a man-in-the-middle attack",
    ),
    "callers-replaced": ProblemType(
        "handshake-limit",
        "connections",
        Severity.WARNING,
        "idle connections to the mesh's port exhausted the limit of pending handshakes ({times})",
        "the log has their addresses: allow only peers to reach TCP 6783",
    ),
    "calls-refused": ProblemType(
        "connection-rate-limit",
        "connections",
        Severity.WARNING,
        "an address exceeded the rate limit for connections to the mesh's port ({times})",
        "the log has the address: allow only peers to reach TCP 6783",
    ),
    "peers-refused": ProblemType(
        "too-many-peers",
        "connections",
        Severity.WARNING,
        "gossip contains more peers than a mesh can have ({times})",
        "a peer sends invalid data: find it in 'weave status peers', and revoke its key or change the password",
    ),
    "views-refused": ProblemType(
        "monitor-state-limit",
        "connections",
        Severity.WARNING,
        "nodes report more state than the mesh monitor can hold ({times})",
        "a peer sends invalid data: find it in 'weave status mesh', and revoke its key or change the password",
    ),
    "messages-refused": ProblemType(
        "malformed-messages",
        "connections",
        Severity.WARNING,
        "a peer sent messages that are malformed or too large, and was disconnected ({times})",
        "the log has its name: upgrade it, or check whether it is compromised",
    ),
    "slow-peers": ProblemType(
        "slow-peer",
        "connections",
        Severity.WARNING,
        "a peer did not read what this router sent, and was disconnected ({times})",
        "the log has its name: check the load of that host, and the network between the hosts",
    ),
}

CONNECTION_PENDING = ProblemType(
    "connection-pending",
    "connections",
    Severity.WARNING,
    "the connection to {subject} ({peer}) carries no frames yet",
    "if this lasts for a minute, UDP 6783 is blocked between the hosts: open the port on both",
)
RELAYED_AT_LIMIT = ProblemType(
    "relayed-at-limit",
    "connections",
    Severity.ERROR,
    "frames to {names} are relayed, because this router has reached its connection limit",
    CONNECTION_LIMIT.remedy,
    CONNECTION_LIMIT.event_reason,
)
SUSPECT_PASSWORD = ProblemType(
    "suspect-password",
    "settings",
    Severity.WARNING,
    "{subject}",
    "rewrite the password without it, {where}: printf %s 'PASSWORD' > FILE",
    summary="the password has a character that is probably a mistake",
)
DUPLICATE_PEER_NAME = ProblemType(
    "duplicate-peer-name",
    "names",
    Severity.ERROR,
    "{what}",
    PEER_NAME_COLLISION.remedy,
    summary="two hosts have the same peer name",
)
ONE_SIDED_LINK = ProblemType(
    "one-sided-link",
    "agreement",
    Severity.WARNING,
    "{name} lists a connection to {other}, which does not list it",
    "if this lasts for a minute, compare 'weave status connections' on both hosts",
)
DUPLICATE_NICKNAME = ProblemType(
    "duplicate-nickname",
    "names",
    Severity.WARNING,
    "{count} peers have the nickname {subject}: {names}",
    "give each host its own --nickname; until then, use peer names with 'weave rmpeer'",
)


def find_failed_connections(host: CheckedHost) -> Iterator[Finding]:
    """Report connections that have failed, or carry no frames. A silent peer is missed only if it was given."""
    silent, paths, nicknames = host.silent_peers, host.sections["Router"].get("Paths") or (), host.nicknames
    # On Kubernetes, other findings name the nodes that are down or have another ring.
    excused: set[str] = set()
    if cluster := host.sections.get("Cluster"):
        excused.update(cluster.get("DownNodes", {}).values(), cluster.get("NodesWithAnotherRing", {}).values())
    rows = [row for row in _list_connections(host) if host_of(row["Address"]) not in excused]
    if "CutOff" in host.sections and (rows or not excused):
        absent = {peer["Name"]: peer["NickName"] or peer["Name"] for peer in host.sections.get("Absent", ())}
        yield CUT_OFF.describe().about(Fault.ISOLATED, absent)
    for name, address in silent.items():
        if address and host_of(address) not in excused:
            finding = PEER_SILENT.describe(address, error="it answers neither this host nor a relay")
            yield finding.about(Fault.ABSENT, {name: nicknames.get(name, name)})
    # Peers behind one gateway share its address.
    present = {address: path for path in paths if path["Peer"] not in silent for address in _collect_addresses([path])}
    if relayed := _find_relayed_at_limit(host):
        peers = {path["Peer"]: nicknames[path["Peer"]] for path in relayed}
        yield RELAYED_AT_LIMIT.describe(names=abbreviate_names(sorted(peers.values()))).about(Fault.CONNECTION, peers)
    explained = _collect_addresses(paths) - present.keys() | _collect_addresses(relayed)
    detoured = _collect_addresses(path for path in paths if path["Kind"] == "relayed")
    behind_nat = _collect_addresses(path for path in paths if path["Kind"] == "relayed" and path["AcrossNAT"])
    for row in rows:
        address, info, path = row["Address"], str(row["Info"]), present.get(row["Address"])
        if address in explained:
            continue
        peers = {path["Peer"]: nicknames[path["Peer"]]} if path else _identify_target(host, address)
        if row["State"] in _FAILED:
            problem, error, while_dialling = classify_failure(info, on_kubernetes="Cluster" in host.sections)
            # Other findings report these two.
            if problem is None or problem in (PEER_NAME_COLLISION, OWN_KEY_REVOKED):
                continue
            if (while_dialling or NOT_DIALLED in error) and _is_unsettled(host, address, path):
                continue
            # A peer behind NAT cannot be dialled, which is no error while a relay reaches it.
            if while_dialling and address in behind_nat:
                continue
            if _is_in_overlay(host, address):
                problem = PEER_IN_OVERLAY
            elif problem is CONNECTION_FAILED and address in detoured and error.endswith(_CLOSED):
                problem = CLOSED_BY_PEER
            yield _describe_failure(host, problem, address, error, peers, is_present=peers.keys() <= nicknames.keys())
        # A path has no reason while its link is being set up.
        elif row["State"] == "pending" and (path is None or path["Reason"]):
            yield CONNECTION_PENDING.describe(address, peer=info.split()[-1]).about(Fault.PATH, peers)


def _is_unsettled(host: CheckedHost, address: str, path: PathReport | None) -> bool:
    """Whether a discovered address belongs to no peer that lacks a link, except while it restarts or connects."""
    target = host.sections.get("FailedTargets", {}).get(address)
    if target is None or target["Given"]:
        return False
    if path is None:
        # The paths of a sparse mesh name only the addresses that are dialled on demand.
        return not host.sections["Router"].get("Sparse")
    return path["Connected"] or not path["Reason"] or path["Peer"] in host.sections.get("Excused", ())


def _identify_target(host: CheckedHost, address: str) -> dict[str, str]:
    """Return the name and nickname of the peer that was last connected at an address, or else the address."""
    target = host.sections.get("FailedTargets", {}).get(address)
    return {target["Peer"]: target["NickName"] or address} if target and target["Peer"] else {address: address}


def _describe_failure(
    host: CheckedHost, problem: ProblemType, address: str, error: str, peers: dict[str, str], *, is_present: bool
) -> Finding:
    """`is_present` tells whether the peer is in the mesh, although not by this connection."""
    if problem not in NO_ANSWER:
        fault = Fault.PASSWORD if is_password_failure(problem) else Fault.CONNECTION
    else:
        fault = Fault.PATH if is_present else Fault.UNANSWERED if address in peers else Fault.ABSENT
    target = host.sections.get("FailedTargets", {}).get(address)
    # Kubernetes gives the addresses of its nodes, so it has no PEERS.
    if problem in MAY_BE_GONE and not is_present and "Cluster" not in host.sections and (not target or target["Given"]):
        forget = FORGET_GIVEN.format(address="the address")
        problem = problem._replace(remedy=f"{problem.remedy}; if it has left permanently, {forget}")
    return problem.describe(address, error=error).about(fault, peers)


def _find_relayed_at_limit(host: CheckedHost) -> list[PathReport]:
    """Return the paths to the relayed peers for whose connections there is no room, whichever end would dial."""
    is_full = host.sections["Router"].get("AtConnectionLimit")
    failed = (row for row in _list_connections(host) if row["State"] in _FAILED)
    refused = {row["Address"] for row in failed if classify_failure(str(row["Info"])).type is CONNECTION_LIMIT}
    paths = (path for path in host.sections["Router"].get("Paths") or () if path["Kind"] == "relayed")
    return [path for path in paths if path["Address"] in refused or (is_full and not path["Connected"])]


def _is_in_overlay(host: CheckedHost, address: str) -> bool:
    ipam = host.sections.get("IPAM")
    try:
        ip = ip_address(host_of(address))
    except ValueError:
        return False
    return ipam is not None and any(ip in ip_network(text) for text in (ipam.get("Range"), ipam.get("Range6")) if text)


def _collect_addresses(paths: Iterable[PathReport]) -> set[str]:
    return {address for path in paths for address in (path["Address"], *path.get("Targets", ()))}


def find_main_failure(rows: Iterable[tuple[str, str, str]]) -> Finding | None:
    """The most informative failure among a Kubernetes node's connections (address, state, text), if any."""
    ranks: dict[Finding, tuple[bool, bool]] = {}
    for address, state, info in rows:
        problem, error, while_dialling = classify_failure(info, on_kubernetes=True)
        if state in _FAILED and problem is not None:
            # A peer that answers and refuses reveals more about this router than one that is down.
            ranks[problem.describe(address, error=error)] = while_dialling, problem is CONNECTION_FAILED
    return min(ranks, key=ranks.__getitem__, default=None)


def find_suspect_settings(host: CheckedHost) -> Iterator[Finding]:
    """Report settings that are valid but probably a mistake."""
    where = "in the Secret" if "Secret" in host.sections.get("Cluster", {}) else "on all hosts"
    for remark in host.sections.get("Remarks") or ():
        yield SUSPECT_PASSWORD.describe(remark, where=where)


def find_collision_errors(host: CheckedHost) -> Iterator[Finding]:
    """Report connections that failed because both ends have the same peer name."""
    for row in _list_connections(host):
        if row["State"] in _FAILED and (failure := classify_failure(row["Info"])).type is PEER_NAME_COLLISION:
            yield _adapt_to_keys(host, PEER_NAME_COLLISION).describe(row["Address"], error=failure.error)


def find_name_collisions(host: CheckedHost) -> Iterator[Finding]:
    """Report two hosts with one peer name, as a peer of both sees them, or as a peer reported it to this host."""
    router = host.sections["Router"]
    for row in router.get("Namesakes") or ():
        name, hosts = row["Name"], " and ".join(row["Addresses"])
        ours = name == router["Name"]
        what = f"{hosts} has the peer name of this host, {name}" if ours else f"{hosts} both have the peer name {name}"
        yield _adapt_to_keys(host, DUPLICATE_PEER_NAME).describe(name, what=what)


def _adapt_to_keys(host: CheckedHost, collision: ProblemType) -> ProblemType:
    """Replace the remedy of a name collision where certificates fix the names."""
    remedy = "two hosts have one identity: run 'weave reset' on the second, and invite it under a name of its own"
    return collision._replace(remedy=remedy) if "HostKeys" in host.sections else collision


def find_refusals(host: CheckedHost) -> Iterator[Finding]:
    """Report refused connections and messages that an operator should know about."""
    counts = host.sections["Router"].get("Guards") or {}
    for counter, problem in _REFUSALS.items():
        if count := counts.get(counter):
            yield problem.describe(times=pluralize(count, "time"))


def _list_connections(host: CheckedHost) -> list[ConnectionReport]:
    return host.sections["Router"]["Connections"] or []


def find_one_sided_links(host: CheckedHost) -> Iterator[Finding]:
    """Report the connections of this host that only one end lists."""
    if "Converging" in host.sections:
        return
    # A peer without a UID is known only from other peers' lists.
    silent, ourself = host.silent_peers, host.sections["Router"]["Name"]
    peers = [peer for peer in host.sections["Router"]["Peers"] or () if peer["UID"] and peer["Name"] not in silent]
    lists = {peer["Name"]: {link["Name"] for link in peer["Connections"] or ()} for peer in peers}
    labels = {peer["Name"]: f"{peer['Name']}({peer['NickName']})" for peer in peers}
    for peer in peers if ourself in lists else ():
        for name, other in ((ourself, peer["Name"]), (peer["Name"], ourself)):
            if other in lists[name] and name not in lists[other]:
                finding = ONE_SIDED_LINK.describe(f"{name} {other}", name=labels[name], other=labels[other])
                yield finding.about(Fault.DISAGREEMENT, {peer["Name"]: peer["NickName"] or peer["Name"]})


def find_duplicate_nicknames(host: CheckedHost) -> Iterator[Finding]:
    """Report nicknames that several peers have."""
    peers = host.sections["Router"]["Peers"] or ()
    for nickname, count in sorted(Counter(peer["NickName"] for peer in peers).items()):
        if count > 1:
            names = ", ".join(sorted(peer["Name"] for peer in peers if peer["NickName"] == nickname))
            yield DUPLICATE_NICKNAME.describe(nickname, count=count, names=names)
