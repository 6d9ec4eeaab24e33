"""Checks of the router's report: connections, clocks, peer names, differing state.

A report shows one moment of one router. Differences that may be changes on their way are left out if the report tells
their age; otherwise they are warnings.
"""

from collections import Counter
from collections.abc import Iterator
from typing import Any

from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, Severity, error, warning
from weave_py.status.agreement import prefix_text

# Clock differences in seconds: logs become hard to compare; Weave Net closes connections.
_SKEW_S, _FATAL_SKEW_S = 5.0, 900.0

# Errors of failed connections, with remedies.
_REMEDIES = (
    ("connection refused", "is the router running there, and is it the right port?"),
    ("i/o timeout", "TCP 6783 is blocked on the way, or the host is down: open it on both hosts"),
    ("no route to host", "the host is down, or its network cannot be reached from here"),
    ("network is unreachable", "this host has no route there"),
    ("no such host", "the name is not known to this host's resolver: correct it, or give an address"),
    ("Unable to decrypt TCP msg", "the passwords differ: give both the same"),
    ("no password specificed", "give this router the password that the peer has"),
    ("password specificed, but peer requested", "give the peer the password, or start this router without it"),
    ("peer names collision", "two hosts have the same name: give one of them a --name, or another machine id"),
    ("no working forwarders", "UDP 6783 is blocked between the hosts: open it on both"),
    ("Connection limit reached", "raise --conn-limit on the peer, or use --mesh-degree"),
    ("Incompatible IP allocation ranges", "launch all hosts with the same --ipalloc-range"),
    ("seeded by different peers", "two clusters met: 'weave reset' the hosts of one of them, and launch them again"),
    ("Found unknown remote name", "a host changed its name: 'weave forget' the address, and 'weave connect' it again"),
    ("clock skew", "correct the clocks: run chrony or systemd-timesyncd on all hosts"),
)
_UNHELPED = "see the log of the router at the other end"
# Errors that are normal between these routers.
_HARMLESS = ("cannot connect to ourself",)
_FAILED = ("failed", "retrying")
_GUARDS = (
    (
        "versions-lowered",
        "something between this host and a peer changes the routers' messages",
        "check proxies and other devices between them, and consider an intruder",
    ),
    (
        "callers-replaced",
        "silent connections used up the limit for new peers on the mesh's port",
        "the log names their addresses: let only peers reach TCP 6783",
    ),
    (
        "calls-refused",
        "an address connects to the mesh's port more often than peers do",
        "the log names it: let only peers reach TCP 6783",
    ),
    (
        "peers-refused",
        "gossip contains more peers than a mesh can have",
        "a peer sends wrong data: find it in 'weave status peers', and change the password without it",
    ),
    (
        "views-refused",
        "nodes report more of themselves than a mesh can have",
        "a peer sends wrong data: find it in 'weave status mesh', and change the password without it",
    ),
    (
        "messages-refused",
        "a peer sent messages that are malformed or too large, and was disconnected",
        "the log names it: upgrade it, or consider an intruder there",
    ),
    (
        "slow-peers",
        "a peer did not read what this router sent, and was disconnected",
        "the log names it: look at that host's load, and at the network between",
    ),
)
_COLLISION = "peer names collision"


def connections(host: Host) -> Iterator[Finding]:
    """Unreachable peers."""
    for row in _rows(host):
        info = str(row["Info"])
        if row["State"] in _FAILED and not any(text in info for text in (*_HARMLESS, _COLLISION)):
            yield _failed(row["Address"], info)
        elif row["State"] == "pending":
            yield warning(
                f"the connection to {row['Address']} ({info.split()[-1]}) carries no frames yet",
                "if it stays so for a minute, UDP 6783 is blocked between the hosts: open it on both",
            )


def remarks(host: Host) -> Iterator[Finding]:
    """Settings that are valid but probably a mistake."""
    for remark in host.said.get("Remarks") or ():
        yield warning(remark, "write it again without that, on all hosts: printf %s 'PASSWORD' > FILE")


def name_collisions(host: Host) -> Iterator[Finding]:
    """Peers with the same name."""
    for row in _rows(host):
        if row["State"] in _FAILED and _COLLISION in row["Info"]:
            yield _failed(row["Address"], row["Info"])


def namesakes(host: Host) -> Iterator[Finding]:
    """Two hosts with one peer name, as seen by a peer of both, or as this host was told."""
    router = host.said["Router"]
    for row in router.get("Namesakes") or ():
        name, hosts = row["Name"], " and ".join(row["Addresses"])
        ours = name == router["Name"]
        what = f"{hosts} has the peer name of this host, {name}" if ours else f"{hosts} are both {name}"
        yield error(what, _remedy(_COLLISION), key=f"namesake {name}")


def guards(host: Host) -> Iterator[Finding]:
    """Refused calls and data of which an operator should know."""
    counts = host.said["Router"].get("Guards") or {}
    for guard, what, remedy in _GUARDS:
        if counts.get(guard):
            yield warning(f"{what} ({counts[guard]} times)", remedy, key=f"guard {guard}")


def _remedy(info: str) -> str:
    return next((remedy for text, remedy in _REMEDIES if text in info), _UNHELPED)


def _failed(address: str, info: str) -> Finding:
    remedy = _remedy(info)
    return error(f"no connection to {address}: {info.partition(', retry: ')[0]}", remedy, key=f"connection {address}")


def _rows(host: Host) -> list[Any]:
    return host.said["Router"]["Connections"] or []


def one_sided_links(host: Host) -> Iterator[Finding]:
    """Connections that only one end lists."""
    # A peer without a UID is known only from other peers' lists.
    peers = [peer for peer in host.said["Router"]["Peers"] or () if peer["UID"]]
    lists = {peer["Name"]: {link["Name"] for link in peer["Connections"] or ()} for peer in peers}
    labels = {peer["Name"]: f"{peer['Name']}({peer['NickName']})" for peer in peers}
    for name, links in sorted(lists.items()):
        for other in sorted(links & lists.keys()):
            if name not in lists[other]:
                yield warning(
                    f"{labels[name]} lists a connection to {labels[other]}, which does not list it",
                    "if it stays so for a minute, look at 'weave status connections' on both",
                )


def nicknames(host: Host) -> Iterator[Finding]:
    """Nicknames that several peers have."""
    peers = host.said["Router"]["Peers"] or ()
    for nickname, count in sorted(Counter(peer["NickName"] for peer in peers).items()):
        if count > 1:
            names = ", ".join(sorted(peer["Name"] for peer in peers if peer["NickName"] == nickname))
            yield warning(
                f"{count} peers have the nickname {nickname}: {names}",
                "give each host a --nickname of its own; until then use names, not nicknames, with 'weave rmpeer'",
            )


def clocks(host: Host) -> Iterator[Finding]:
    """Clocks that are wrong."""
    agreement, dns = host.said.get("Agreement") or {"Peers": ()}, host.said.get("DNS") or {}
    skews = {peer["Name"]: peer["ClockSkew"] for peer in agreement["Peers"] if peer["ClockSkew"] is not None}
    # Of routers that answer no query, only large differences are known.
    skews = (dns.get("ClockSkews") or {}) | skews
    labels = {peer["Name"]: f"{peer['Name']}({peer['NickName']})" for peer in agreement["Peers"]}
    off = {name: skew for name, skew in skews.items() if abs(skew) > _SKEW_S}
    # If most clocks differ in the same way, this host's is wrong.
    median = sorted(skews.values())[len(skews) // 2] if skews else 0.0
    if (
        len(skews) > 1
        and abs(median) > _SKEW_S
        and sum(abs(skew - median) <= _SKEW_S for skew in off.values()) > len(skews) / 2
    ):
        yield _skewed("the clock of this host", -median)
        off = {name: skew for name, skew in off.items() if abs(skew - median) > _SKEW_S}
    for name, skew in sorted(off.items()):
        yield _skewed(f"the clock of {labels.get(name, name)}", skew)


def _skewed(whose: str, seconds: float) -> Finding:
    how = f"{abs(seconds):.0f} s {'ahead' if seconds > 0 else 'behind'}"
    fatal = abs(seconds) > _FATAL_SKEW_S
    effect = "; its names are ignored, and Weave Net 2.8 routers close its connections" if fatal else ""
    severity = Severity.ERROR if fatal else Severity.WARNING
    return Finding(severity, f"{whose} is {how}{effect}", "run chrony or systemd-timesyncd there", key=whose)


def differences(host: Host) -> Iterator[Finding]:
    """Peers whose replicated state has differed for longer than a change takes."""
    remedies = {
        "topology": "look at 'weave status connections' on both: changes of one do not reach the other",
        "ring": "look at 'weave status ipam' and the log on both; they name a conflict and its remedy",
        "names": "look at 'weave status dns' and at the clocks of both",
        "prefix": "start all hosts with the same --ipalloc-range6 and --ip-families",
        "bindings": "check 'weave status connections' on both: updates of some host do not reach one of them",
        "view": "compare 'weave status mesh' on both: updates of some host do not reach one of them",
    }
    for peer in (host.said.get("Agreement") or {"Peers": ()})["Peers"]:
        for difference in peer["Differs"]:
            if difference["Lasting"]:
                subject, theirs, ours = difference["Subject"], difference["Theirs"], difference["Ours"]
                state = "other bindings" if subject == "bindings" else f"another {subject}"
                what = f"holds {state} since {difference['Since']}"
                counts = f" ({theirs['Count']} entries, ours {ours['Count']})"
                if subject == "prefix":
                    # For prefixes `Count` is 0 or 1.
                    what, counts = prefix_text(theirs["Count"], ours["Count"]), ""
                yield error(
                    f"{peer['Name']}({peer['NickName']}) {what}{counts}",
                    remedies[subject],
                    key=f"{subject} of {peer['Name']}",
                )


def duplicate_addresses(host: Host) -> Iterator[Finding]:
    """IP and MAC addresses that several containers have had for longer than a move takes."""
    for address, hosts in sorted(((host.said.get("Bindings") or {}).get("Duplicates") or {}).items()):
        where = f"on {' and '.join(hosts)}" if len(hosts) > 1 else f"on {hosts[0]}"
        yield error(
            f"several containers have the address {address}, {where}",
            "give all but one of them another address; 'weave ps' lists the containers of a host",
            key=f"duplicate {address}",
        )
    for mac, hosts in sorted(((host.said.get("Bindings") or {}).get("DuplicateMACs") or {}).items()):
        yield error(
            f"several containers have the MAC address {mac}, on {' and '.join(hosts)}",
            "give all but one of them another MAC address; 'weave ps' lists the containers of a host",
            key=f"duplicate {mac}",
        )


def ring(host: Host) -> Iterator[Finding]:
    """Addresses that no peer can give out."""
    ipam = host.said.get("IPAM")
    if ipam is None:
        return
    entries = ipam["Entries"] or ()
    away: dict[str, list[Any]] = {}
    for entry in entries:
        if not entry["IsKnownPeer"]:
            away.setdefault(f"{entry['Peer']}({entry['Nickname']})", []).append(entry)
    for label, theirs in sorted(away.items()):
        part = 100 * sum(entry["Size"] for entry in theirs) / ipam["RangeNumIPs"]
        yield warning(
            f"{part:.1f}% of the range belongs to {label}, which cannot be reached",
            f"start it again; if it is gone for good, 'weave rmpeer {theirs[0]['Peer']}' on one host only",
            key=f"unreachable {label}",
        )
    for line in ipam.get("Disputes") or ():
        what, _, remedy = line.partition("; ")
        yield error(what, remedy)
    waiting = Counter(operation["Reason"] for operation in ipam.get("Waiting") or ())
    for reason, count in sorted(waiting.items()):
        remedy = "resolve the reason; 'weave status ipam' shows the owners of addresses"
        yield error(f"{count} requests for addresses wait: {reason}", remedy, key=f"waiting {reason}")


def orphans(host: Host) -> Iterator[Finding]:
    """Owners of addresses that cannot be reached."""
    found = (host.said.get("IPAM") or {}).get("Orphans") or ()
    if found:
        names = ", ".join(found[:4]) + (f" and {len(found) - 4} more" if len(found) > 4 else "")
        yield warning(
            f"{len(found)} hold addresses, but no such containers are on this host: {names}",
            "if they no longer exist, free their addresses: curl -X DELETE 127.0.0.1:6784/ip/ID",
            key="orphans",
        )


def upstream_servers(host: Host) -> Iterator[Finding]:
    """No upstream server for names outside the domain."""
    dns = host.said.get("DNS")
    if dns is None or dns.get("Error"):
        # Without the name service no servers are read.
        return
    # On another port a DNS server asks, not containers, and that server knows other names itself.
    if not dns["Upstream"] and str(dns.get("Address") or ":53").endswith(":53"):
        yield warning(
            "there is no upstream name server: containers resolve only names of the overlay",
            "launch with --resolv-conf FILE, which names another server than the router, or with --dns-upstream",
        )


def name_service(host: Host) -> Iterator[Finding]:
    """Refused or unanswered DNS queries."""
    dns = host.said.get("DNS") or {}
    if dns.get("Error"):
        what, _, remedy = dns["Error"].partition("; ")
        yield error(what, f"{remedy}; 'ss -lnp sport = 53' shows it")
    strangers = dns.get("RefusedClients")
    if strangers:
        yield warning(
            f"{', '.join(strangers)} asked for names, but belongs to no network of this host's containers",
            "to permit it, launch with --dns-clients NETWORK; else block port 53 for them",
        )
    if refused := (dns.get("Counts") or {}).get("names-refused"):
        yield warning(
            f"{refused} names of peers were refused: there are too many, or they are not text",
            "'weave status dns' shows which host registers so many",
            key="names refused",
        )
    busy = dns.get("LimitedClients")
    if busy:
        yield warning(
            f"{', '.join(busy)} exceeded the limit of questions for names",
            "check what runs there: it may ask in a loop, or need a cache of its own",
        )


def lost_state(host: Host) -> Iterator[Finding]:
    """State that was damaged, or written by another router meanwhile."""
    state = host.said.get("State")
    if state is None:
        return
    if state["Lost"]:
        remedy = "connect this host to its peers: addresses are allocated again when the ring is known"
        yield error(str(state["Lost"]), remedy)
    if state["WeaveNetWrote"]:
        yield error(
            f"Weave Net wrote {state['WeaveNetWrote']} after this router had begun {state['Path']}",
            "if Weave Net ran on this host since, 'weave stop', move our file away and launch: its state is then taken "
            "over; else move its file away",
        )
