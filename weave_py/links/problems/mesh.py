"""What can be wrong with connections and peer names, according to the router's report.

A report is a snapshot of one router. A difference may be a change that is still propagating, so it is ignored while
it is young, or is only a warning if the report does not give its age.
"""

from collections import Counter
from collections.abc import Iterable, Iterator
from ipaddress import ip_address, ip_network
from typing import TYPE_CHECKING

from mesh.base.names import host_of
from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import (
    CUT_OFF,
    Finding,
    error,
    pluralize,
    warning,
)

if TYPE_CHECKING:
    from weave_py.runtime.report_types import ConnectionReport


# Parts of the errors of failed connections, with their remedies.
_TWO_RINGS = "seeded by different peers"
_SILENT = "it answers neither this host nor a relay"
_REMEDIES = (
    (_SILENT, "the host is down, or its uplink or that of this site has failed"),
    ("connection refused", "check that the router is running there, and that the port is right"),
    ("i/o timeout", "TCP 6783 is blocked, or the host is down: open the port on both hosts"),
    ("no route to host", "the host is down, or its network is unreachable from here"),
    ("network is unreachable", "this host has no route to that address"),
    ("no such host", "this host cannot resolve the name: correct it, or use an IP address"),
    ("Unable to decrypt TCP msg", "the passwords differ: give both the same password"),
    ("no password specificed", "give this router the password that the peer has"),
    ("peer requested an unencrypted", "give the peer the password"),
    ("peer names collision", "two hosts have the same peer name: give one of them a --name"),
    ("no working forwarders", "UDP 6783 is blocked between the hosts: open the port on both"),
    ("Connection limit reached", "raise --conn-limit on the peer, or use --mesh-degree"),
    ("Incompatible IP allocation ranges", "launch all hosts with the same --ipalloc-range"),
    (_TWO_RINGS, "two separate clusters are connected: 'weave reset' and relaunch the hosts of one"),
    ("Found unknown remote name", "a host changed its name: 'weave forget' the address, and 'weave connect' it again"),
    ("[72 84 84 80 47]", "a web server has answered, such as a captive portal: sign in there, or correct the port"),
    ("not dialled", "name an address of that peer with 'weave connect'; addresses that you give are always dialled"),
    ("clock skew", "correct the clocks: run chrony or systemd-timesyncd on all hosts"),
)
_TWO_CLUSTERS_REMEDY = (
    "two separate clusters are connected: 'weave forget' the address, and join them with 'kubectl weave cluster "
    "invite'; if it is a node of this cluster, see docs/troubleshooting.md"
)
_DEFAULT_REMEDY = "see the log of the router at the other end"
_OVERLAY_REMEDY = (
    "this address is in the containers' range, and the overlay cannot carry its own connections: "
    "'weave forget' it, and use the peer's address in the underlay"
)
# Errors that occur in normal operation.
_HARMLESS = ("cannot connect to ourself",)
_FAILED = ("failed", "retrying")
# The mesh's refusal counters that call for action, with their meanings and remedies.
_REFUSALS = (
    (
        "versions-lowered",
        "a protocol downgrade was detected: something between this host and a peer alters the handshake",
        "check proxies and other devices between them, and consider a man-in-the-middle attack",
    ),
    (
        "callers-replaced",
        "idle connections to the mesh's port exhausted the limit of pending handshakes",
        "the log has their addresses: allow only peers to reach TCP 6783",
    ),
    (
        "calls-refused",
        "an address exceeded the rate limit for connections to the mesh's port",
        "the log has the address: allow only peers to reach TCP 6783",
    ),
    (
        "peers-refused",
        "gossip contains more peers than a mesh can have",
        "a peer sends invalid data: find it in 'weave status peers', and change the password to exclude it",
    ),
    (
        "views-refused",
        "nodes report more state than the mesh monitor can hold",
        "a peer sends invalid data: find it in 'weave status mesh', and change the password to exclude it",
    ),
    (
        "messages-refused",
        "a peer sent messages that are malformed or too large, and was disconnected",
        "the log has its name: upgrade it, or check whether it is compromised",
    ),
    (
        "slow-peers",
        "a peer did not read what this router sent, and was disconnected",
        "the log has its name: check the load of that host, and the network between the hosts",
    ),
)
_COLLISION = "peer names collision"


def find_failed_connections(host: CheckedHost) -> Iterator[Finding]:
    """Connections that have failed, or carry no frames yet. A silent peer is missed only if it was given."""
    silent, paths = host.silent_peers, host.sections["Router"].get("Paths") or ()
    if "CutOff" in host.sections:
        yield CUT_OFF
    for address in filter(None, silent.values()):
        yield _describe_failure(address, _SILENT)
    # Peers behind one gateway share its address.
    absent = {path["Address"] for path in paths} - {path["Address"] for path in paths if path["Peer"] not in silent}
    for row in _list_connections(host):
        if row["Address"] in absent:
            continue
        info = str(row["Info"])
        # A peer behind NAT cannot be dialled, which is no error while a relay reaches it.
        if row["State"] in _FAILED and "dial tcp" in info and _is_relayed_across_nat(row):
            continue
        if row["State"] in _FAILED and not any(text in info for text in (*_HARMLESS, _COLLISION)):
            remedy = _OVERLAY_REMEDY if _is_in_overlay(host, row["Address"]) else ""
            yield _describe_failure(row["Address"], info, remedy, on_kubernetes="Cluster" in host.sections)
        elif row["State"] == "pending":
            yield warning(
                f"the connection to {row['Address']} ({info.split()[-1]}) carries no frames yet",
                "if this lasts for a minute, UDP 6783 is blocked between the hosts: open the port on both",
            )


def _is_in_overlay(host: CheckedHost, address: str) -> bool:
    ipam = host.sections.get("IPAM")
    try:
        ip = ip_address(host_of(address))
    except ValueError:
        return False
    return ipam is not None and any(ip in ip_network(text) for text in (ipam.get("Range"), ipam.get("Range6")) if text)


def _is_relayed_across_nat(row: "ConnectionReport") -> bool:
    return any(path["Kind"] == "relayed" and path["AcrossNAT"] for path in row.get("Paths", ()))


def explain_failed_connections(rows: Iterable[tuple[str, str, str]]) -> str:
    """One line on the most informative failure among a Kubernetes node's connections (address, state, text), if any."""
    findings = [
        _describe_failure(address, info, on_kubernetes=True)
        for address, state, info in rows
        if state in _FAILED and not any(text in info for text in _HARMLESS)
    ]
    # A peer that answers and refuses reveals more about this router than one that is down.
    cause = min(findings, key=lambda found: ("dial tcp" in found.what, found.remedy == _DEFAULT_REMEDY), default=None)
    return "" if cause is None else f"{cause.what}; {cause.remedy}"


def find_suspect_settings(host: CheckedHost) -> Iterator[Finding]:
    """Settings that are valid but probably a mistake."""
    where = "in the Secret" if "Secret" in host.sections.get("Cluster", {}) else "on all hosts"
    for remark in host.sections.get("Remarks") or ():
        yield warning(remark, f"rewrite the password without it, {where}: printf %s 'PASSWORD' > FILE")


def find_collision_errors(host: CheckedHost) -> Iterator[Finding]:
    """Connections that failed because both ends have the same peer name."""
    for row in _list_connections(host):
        if row["State"] in _FAILED and _COLLISION in row["Info"]:
            yield _describe_failure(row["Address"], row["Info"])


def find_name_collisions(host: CheckedHost) -> Iterator[Finding]:
    """Two hosts with one peer name, as a peer of both sees them, or as a peer reported it to this host."""
    router = host.sections["Router"]
    for row in router.get("Namesakes") or ():
        name, hosts = row["Name"], " and ".join(row["Addresses"])
        ours = name == router["Name"]
        what = f"{hosts} has the peer name of this host, {name}" if ours else f"{hosts} both have the peer name {name}"
        yield error(what, _find_remedy(_COLLISION), key=f"namesake {name}")


def find_refusals(host: CheckedHost) -> Iterator[Finding]:
    """Refused connections and messages that an operator should know about."""
    counts = host.sections["Router"].get("Guards") or {}
    for counter, what, remedy in _REFUSALS:
        if count := counts.get(counter):
            yield warning(f"{what} ({pluralize(count, 'time')})", remedy, key=f"guard {counter}")


def _find_remedy(info: str) -> str:
    return next((remedy for text, remedy in _REMEDIES if text in info), _DEFAULT_REMEDY)


def _describe_failure(address: str, info: str, remedy: str = "", *, on_kubernetes: bool = False) -> Finding:
    remedy = remedy or (_TWO_CLUSTERS_REMEDY if on_kubernetes and _TWO_RINGS in info else _find_remedy(info))
    return error(f"no connection to {address}: {info.partition(', retry: ')[0]}", remedy, key=f"connection {address}")


def _list_connections(host: CheckedHost) -> "list[ConnectionReport]":
    return host.sections["Router"]["Connections"] or []


def find_one_sided_links(host: CheckedHost) -> Iterator[Finding]:
    """Connections that only one end lists."""
    # A peer without a UID is known only from other peers' lists.
    silent = host.silent_peers
    peers = [peer for peer in host.sections["Router"]["Peers"] or () if peer["UID"] and peer["Name"] not in silent]
    lists = {peer["Name"]: {link["Name"] for link in peer["Connections"] or ()} for peer in peers}
    labels = {peer["Name"]: f"{peer['Name']}({peer['NickName']})" for peer in peers}
    for name, links in sorted(lists.items()):
        for other in sorted(links & lists.keys()):
            if name not in lists[other]:
                yield warning(
                    f"{labels[name]} lists a connection to {labels[other]}, which does not list it",
                    "if this lasts for a minute, compare 'weave status connections' on both hosts",
                )


def find_duplicate_nicknames(host: CheckedHost) -> Iterator[Finding]:
    """Nicknames that several peers have."""
    peers = host.sections["Router"]["Peers"] or ()
    for nickname, count in sorted(Counter(peer["NickName"] for peer in peers).items()):
        if count > 1:
            names = ", ".join(sorted(peer["Name"] for peer in peers if peer["NickName"] == nickname))
            yield warning(
                f"{count} peers have the nickname {nickname}: {names}",
                "give each host its own --nickname; until then, use peer names with 'weave rmpeer'",
            )
