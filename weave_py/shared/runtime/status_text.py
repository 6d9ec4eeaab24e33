"""Formats the status texts. Scripts parse them, so each byte matters (docs/limits.md). Sans-IO.

Control characters in nicknames are escaped, since they could forge lines or control a terminal.
"""

from collections import Counter
from collections.abc import Sequence
from operator import itemgetter
from typing import TYPE_CHECKING

from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.hooks import FORMAT_OVERVIEW

if TYPE_CHECKING:
    from dns.report_types import DnsReport
    from fastdp.report_types import EspReport
    from weave_py.shared.ipam.report_types import IpamReport
    from weave_py.shared.runtime.report_types import (
        ConnectionReport,
        HostKeysReport,
        PathReport,
        PeerConnection,
        PeerReport,
        Report,
        RouterReport,
    )

_LABEL_WIDTH = 15
_ID_WIDTH = 12
_MAX_WAITING = _MAX_RELAYED = 3
_STATES = ("established", "pending", "retrying", "failed", "connecting")


def format_line(label: str, value: object) -> str:
    return f"{label:>{_LABEL_WIDTH}}: {escape_unprintable(str(value))}\n"


def format_section(*rows: tuple[str, object]) -> str:
    """One service's section of `/status`: rows of label and value, beginning with `Service`."""
    return "\n" + "".join(format_line(label, value) for label, value in rows)


def format_overview(report: Report) -> str:
    """`/status`: the router, then each running service."""
    parts = [_summarize_router(report)]
    if report.get("HostKeys"):
        parts.append(_summarize_keys(report["HostKeys"]))
    if report.get("IPAM"):
        parts.append(_summarize_ipam(report["IPAM"]))
    if report.get("DNS"):
        parts.append(_summarize_dns(report["DNS"]))
    parts += (format_part(report) for format_part in FORMAT_OVERVIEW.load())
    return "".join(parts)


def _summarize_router(report: Report) -> str:
    router = report["Router"]
    oldest, newest = router["ProtocolMinVersion"], router["ProtocolMaxVersion"]
    versions = f"weave {newest}" if oldest == newest else f"weave {oldest}..{newest}"
    # A cluster's password may only authenticate its nodes.
    encrypts = report["Listener"]["EncryptsFrames"] if "Listener" in report else router["Encryption"]
    return format_line("Version", f"{report['Version']} (version check update disabled)") + format_section(
        ("Service", "router"),
        ("Protocol", versions),
        ("Name", f"{router['Name']}({router['NickName']})"),
        ("Encryption", _format_switch(encrypts)),
        ("PeerDiscovery", _format_switch(router["PeerDiscovery"])),
        ("Targets", len(router["Targets"] or ())),
        ("Connections", _count_connections(router)),
        ("Peers", _count_peers(router)),
        ("TrustedSubnets", ", ".join(router["TrustedSubnets"] or ()) or "none"),
    )


def _summarize_keys(keys: HostKeysReport) -> str:
    mode = "required" if keys["Required"] else f"optional (connections without one: {len(keys['PeersWithoutKey'])})"
    return format_section(
        ("Service", "host keys"),
        ("Status", "this host is revoked" if keys["IsRevoked"] else mode),
        ("InvitedAs", keys["Label"]),
        ("Authority", keys["Authority"]),
        ("Revocations", keys["Revocations"]),
    )


def _summarize_ipam(ipam: IpamReport) -> str:
    rows: list[tuple[str, object]] = [
        ("Service", "ipam"),
        ("Status", describe_ipam_state(ipam)),
        ("Range", ipam["Range"]),
        ("DefaultSubnet", ipam["DefaultSubnet"]),
    ]
    if ipam.get("Range6"):
        rows.append(("IPv6", ipam["Range6"] + ("" if 4 in ipam["Families"] else ", without IPv4")))
    # Problems with their remedies. These rows are absent while there are none.
    rows += [("Dispute", text) for text in ipam.get("Disputes") or ()]
    waiting = ipam.get("Waiting") or ()
    rows += [("Waiting", f"{request['Ident']}: {request['Reason']}") for request in waiting[:_MAX_WAITING]]
    if len(waiting) > _MAX_WAITING:
        rows.append(("Waiting", f"and {len(waiting) - _MAX_WAITING} more"))
    return format_section(*rows)


def describe_ipam_state(ipam: IpamReport) -> str:
    """The state of IPAM in one phrase."""
    if ipam["Entries"] is not None:
        if not any(entry["IsKnownPeer"] and entry["Size"] for entry in ipam["Entries"]):
            return "all IP ranges owned by unreachable peers - use 'rmpeer' if they are dead"
        return "waiting for IP(s) to become available" if ipam["PendingAllocates"] else "ready"
    paxos = ipam["Paxos"]
    if paxos is None:
        return "idle"
    if not paxos["Elector"]:
        return "priming"
    if paxos.get("Patience"):
        return f"waiting {paxos['Patience']} s more for the given peers before creating a ring alone"
    return f"awaiting consensus (quorum: {paxos['Quorum']}, known: {paxos['KnownNodes']})"


def _summarize_dns(dns: DnsReport) -> str:
    count = dns["EntryCount"] if "EntryCount" in dns else sum(not entry["Tombstone"] for entry in dns["Entries"] or ())
    return format_section(
        ("Service", "dns"),
        ("Domain", dns["Domain"]),
        ("Upstream", ", ".join(dns["Upstream"] or ()) or "none"),
        ("TTL", dns["TTL"]),
        ("Entries", count),
    )


def _format_switch(value: bool) -> str:
    return "enabled" if value else "disabled"


def _count_connections(router: RouterReport) -> str:
    rows = router["Connections"] or ()
    counts = Counter(row["State"] for row in rows)
    parts = [f"{counts[state]} {state}" for state in _STATES if counts[state]]
    return f"{len(rows)} ({', '.join(parts)})" if parts else str(len(rows))


def _count_peers(router: RouterReport) -> str:
    counts = router.get("PeerCounts")
    if counts is None:
        links = [link["Established"] for peer in router["Peers"] for link in peer["Connections"] or ()]
        counts = {"peers": len(router["Peers"]), "established": sum(links), "pending": len(links) - sum(links)}
    states = {"established": counts["established"], "pending": counts["pending"]}
    parts = [f"{count} {state}" for state, count in states.items() if count]
    return f"{counts['peers']} (with {', '.join(parts)} connections)" if parts else str(counts["peers"])


def format_connections(report: Report) -> str:
    """Format `/status/connections`."""
    lines = []
    for row in report["Router"]["Connections"] or ():
        attrs = row["Attrs"] or {}
        # Scripts read the end of this line, so direct routing is left to `format_fastdp`.
        keys = attrs.keys() - {"name", "reason", "direct", "direct-reason"}
        attributes = "".join(f"{key}={_format_attribute(attrs[key])}" for key in sorted(keys))
        # The reason comes last, after the fields that scripts read.
        remark = explain_connection(row)
        reason = f" ({escape_unprintable(remark)})" if remark else ""
        arrow = "->" if row["Outbound"] else "<-"
        lines.append(
            f"{arrow} {row['Address']:<21} {row['State']:<11} {escape_unprintable(row['Info'])} {attributes}{reason}\n"
        )
    return "".join(lines)


def explain_connection(row: ConnectionReport) -> str:
    """Why a connection or a target does not carry its peers' frames in the best way; empty if it does."""
    relayed = [path for path in row.get("Paths", ()) if path["Kind"] == "relayed" and path["Reason"]]
    if not relayed:
        return str((row["Attrs"] or {}).get("reason", ""))
    if row["Attrs"] is not None:
        return describe_relay(relayed[0])
    return "; ".join(f"{path['NickName'] or path['Peer']} is {describe_relay(path)}" for path in relayed[:_MAX_RELAYED])


def describe_relay(path: PathReport) -> str:
    """The relay of a peer's frames, and the reason for it."""
    choice = f" in preference to {path['InsteadOf']}" if path["InsteadOf"] else ""
    return f"relayed via {path['Via']}{choice}" + (f": {path['Reason']}" if path["Reason"] else "")


def _format_attribute(value: object) -> str:
    return str(value).lower() if isinstance(value, bool) else str(value)


def format_targets(report: Report) -> str:
    """Format `/status/targets`."""
    return "".join(f"{escape_unprintable(target)}\n" for target in report["Router"]["Targets"] or ())


def format_peers(report: Report) -> str:
    """Format `/status/peers`."""
    lines = []
    for peer in report["Router"]["Peers"]:
        lines.append(f"{_format_peer(peer)}\n")
        for link in peer["Connections"] or ():
            arrow = "->" if link["Outbound"] else "<-"
            state = "established" if link["Established"] else "pending"
            lines.append(f"   {arrow} {link['Address']:<21} {_format_peer(link):<37} {state}\n")
    return "".join(lines)


def _format_peer(peer: PeerReport | PeerConnection) -> str:
    return escape_unprintable(f"{peer['Name']}({peer['NickName']})")


def format_ipam(report: Report) -> str:
    """`/status/ipam`: the share of each owner of the range, this router first."""
    ipam = report.get("IPAM")
    if not ipam:
        return ""
    sizes: dict[str, int] = {}
    labels: dict[str, tuple[str, bool]] = {}
    for entry in ipam["Entries"] or ():
        sizes[entry["Peer"]] = sizes.get(entry["Peer"], 0) + entry["Size"]
        labels[entry["Peer"]] = f"{entry['Peer']}({entry['Nickname']})", entry["IsKnownPeer"]
    ours = report["Router"]["Name"]
    lines = []
    for peer in sorted(sizes, key=lambda name: name != ours):
        label, known = labels[peer]
        remark = f"({ipam['ActiveIPs']} active)" if peer == ours else "" if known else "- unreachable!"
        share = 100 * sizes[peer] / ipam["RangeNumIPs"]
        lines.append(f"{escape_unprintable(label):<37} {sizes[peer]:8} IPs ({share:04.1f}% of total) {remark}\n")
    if ipam.get("Range6"):
        lines.append(f"IPv6: {ipam['Range6']}, then the IPv4 address\n")
    return "".join(lines)


def format_dns(report: Report) -> str:
    """`/status/dns`: the live records, without the domain."""
    dns = report.get("DNS")
    if not dns:
        return ""
    alive = [entry for entry in dns["Entries"] or () if not entry["Tombstone"]]
    sort_key = itemgetter("Hostname", "Origin", "ContainerID", "Address")
    lines = []
    for entry in sorted(alive, key=lambda entry: [text.lower() for text in sort_key(entry)]):
        name = escape_unprintable(entry["Hostname"].removesuffix(f".{dns['Domain']}"))
        container = escape_unprintable(entry["ContainerID"])[:_ID_WIDTH]
        lines.append(f"{name:<12} {entry['Address']:<15} {container:>{_ID_WIDTH}} {entry['Origin']}\n")
    return "".join(lines)


def _describe_working_link(esp: EspReport | None) -> str:
    if not esp:
        return "works"
    blocked = [name for name, in_udp in (("from", esp.get("ReceivesInUDP")), ("to", esp.get("SendsInUDP"))) if in_udp]
    in_udp = f", ESP in UDP: IP protocol 50 is blocked {' and '.join(blocked)} the peer" if blocked else ""
    return f"works, encrypted{in_udp}"


def explain_direct_routing(in_use: bool, reason: str) -> str:
    """The state of direct routing on a link. It can be in use for one IP family, and have a reason for the other."""
    return f"{'in use, but' if in_use else 'not used:'} {reason}" if reason else "in use"


def format_fastdp(report: Report) -> str:
    """`/status/fastdp`: links, peers by short ID, MAC addresses with their age in seconds, and drops."""
    fastdp = report["Router"].get("Fastdp")
    if not fastdp:
        problem = report["Router"].get("FastdpProblem")
        return f"off: {escape_unprintable(problem)}\n" if problem else ""
    names = {peer["Name"]: _format_peer(peer) for peer in report["Router"]["Peers"]}
    ports = ", ".join(str(port) for port in fastdp["Ports"])
    problem = f", {fastdp['Mode']}: {escape_unprintable(fastdp['Problem'])}" if fastdp["Problem"] else ""
    lines = [f"UDP port {ports or 'none yet'}, MTU {fastdp['MTU']}{problem}\n", "links:\n"]
    for link in fastdp["Links"] or ():
        state = escape_unprintable(link["Reason"]) or _describe_working_link(link["ESP"])
        lines.append(f"   {names.get(link['Peer'], link['Peer']):<37} {link['Address']:<15} {state}\n")
    if direct_links := fastdp.get("DirectRouting"):
        lines.append("direct routing:\n")
        for direct in direct_links:
            state = escape_unprintable(explain_direct_routing(direct["InUse"], direct["Reason"]))
            lines.append(f"   {names.get(direct['Peer'], direct['Peer']):<37} {state}\n")
    lines.append("peers:\n")
    for peer in fastdp["Peers"] or ():
        via = f"via {peer['Hop']}" if peer["Hop"] else ""
        via += " (router away)" if peer.get("Retained") else ""
        lines.append(f"   {peer['ShortID']:>4} {names.get(peer['Name'], peer['Name']):<37} {peer['Path']:<6} {via}\n")
    lines.append("addresses:\n")
    for row in fastdp["MACs"] or ():
        lines.append(f"   {row['Mac']} {names.get(row['Name'], row['Name']):<37} {row['Age']:>6.1f} s\n")
    if fastdp["Bypass"]:
        lines.append(f"past the bridge: {escape_unprintable(', '.join(fastdp['Bypass']))}\n")
    drops = ", ".join(f"{name} {count}" for name, count in fastdp["Drops"].items() if count)
    lines.append(f"dropped: {drops or 'nothing'}\n")
    return "".join(line.rstrip() + "\n" for line in lines)


def format_table(rows: Sequence[Sequence[str]]) -> list[str]:
    """Align the columns. The last one is not padded."""
    widths = [max(len(escape_unprintable(row[column])) for row in rows) for column in range(len(rows[0]) - 1)]
    return ["  ".join([*(f"{cell:<{width}}" for cell, width in zip(map(escape_unprintable, row), widths, strict=False)),
                       row[-1]]).rstrip() for row in rows]  # fmt: skip
