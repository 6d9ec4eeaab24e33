"""Builds the report: one document with the whole state of the router, using the field names of Weave Net. Sans-IO.

`/report` serves it as JSON, templates are filled from it, and status texts are written from it.
Source: docs/reference/api.md.
"""

import json
import re
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

from mesh.base.names import format_peer_name
from mesh.base.status import MeshStatus
from weave_py.shared.runtime.finding import Finding

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import FindingReport, ForwardingReport, MeshReport, Report

# For templates: the sections that exist only if their service runs, and the maps whose keys vary.
OPTIONAL = frozenset(("VersionCheck", "IPAM", "DNS", "Proxy", "Plugin"))
MAPS = frozenset(("Attrs", "OverlayDiagnostics", "CaptureStats"))


class VersionCheck(dict[str, bool | str]):
    """The version check, which this router never makes."""

    def __str__(self) -> str:
        return "version check update disabled"


def build_report(status: MeshStatus, forwarding: ForwardingReport, version: str) -> Report:
    """The sections that every report has. Components add theirs."""
    mesh = build_mesh_report(status)
    for row, connection in zip(mesh["Connections"] or (), status.connections, strict=True):
        if connection.is_unlisted:
            row["Unlisted"] = True
    rows = {row["Address"]: row for row in mesh["Connections"] or ()}
    for path in forwarding.get("Paths") or ():
        if path["Address"] in rows:
            rows[path["Address"]].setdefault("Paths", []).append(path)
    return {
        "Ready": True,
        "Version": version,
        "VersionCheck": VersionCheck(Enabled=False, Success=False, NewVersion="", NextCheckAt="0001-01-01T00:00:00Z"),
        "Router": {**mesh, **forwarding},
    }


def build_mesh_report(status: MeshStatus) -> MeshReport:
    """The mesh's fields of `Router`. Empty lists are null, as in Go."""
    mesh: MeshReport = {
        "Protocol": "weave",
        "ProtocolMinVersion": status.protocol_min_version,
        "ProtocolMaxVersion": status.protocol_max_version,
        "Encryption": status.encryption,
        "PeerDiscovery": status.peer_discovery,
        "Name": format_peer_name(status.name),
        "NickName": status.nickname,
        "Port": status.port,
        "Peers": [
            {
                "Name": format_peer_name(peer.name),
                "NickName": peer.nickname,
                "UID": peer.uid,
                "ShortID": peer.short_id,
                "Version": peer.version,
                "Connections": [
                    {
                        "Name": format_peer_name(link.name),
                        "NickName": link.nickname,
                        "Address": link.address,
                        "Outbound": link.outbound,
                        "Established": link.established,
                    }
                    for link in peer.connections
                ]
                or None,
            }
            for peer in status.peers
        ],
        "UnicastRoutes": [
            {"Dest": format_peer_name(destination), "Via": format_peer_name(via)}
            for destination, via in status.unicast_routes
        ],
        "BroadcastRoutes": [
            {"Source": format_peer_name(source), "Via": [format_peer_name(hop) for hop in via] or None}
            for source, via in status.broadcast_routes
        ],
        "Connections": [
            {
                "Address": row.address,
                "Outbound": row.outbound,
                "State": row.state,
                "Info": row.info,
                "Attrs": None if row.attrs is None else dict(row.attrs),
            }
            for row in status.connections
        ]
        or None,
        "TerminationCount": status.termination_count,
        "Targets": list(status.targets) or None,
        "OverlayDiagnostics": dict(status.overlay_diagnostics),
        "TrustedSubnets": list(status.trusted_subnets),
    }
    if status.counts is None:
        return mesh
    peers, established, pending = status.counts
    return {"PeerCounts": {"peers": peers, "established": established, "pending": pending}, **mesh}


def format_time(seconds: float) -> str:
    """Format a Unix time as Go's JSON writes it: UTC, nanoseconds without trailing zeros."""
    whole, fraction = divmod(round(seconds * 1e9), 10**9)
    tail = f".{fraction:09d}".rstrip("0") if fraction else ""
    return datetime.fromtimestamp(whole, UTC).strftime("%Y-%m-%dT%H:%M:%S") + tail + "Z"


# Go's escapes, and the characters that would control a terminal or change the direction of writing.
_ESCAPED = "[<>&\x7f-\x9f\u061c\u200e\u200f\u2028-\u202e\u2066-\u2069]"


def to_json(value: Any, *, indent: bool) -> str:
    """JSON with Go's escapes, and four spaces of indentation or none."""
    separators = (",", ": ") if indent else (",", ":")
    text = json.dumps(value, indent=4 if indent else None, separators=separators, ensure_ascii=False)
    return re.sub(_ESCAPED, lambda match: f"\\u{ord(match[0]):04x}", text)


def build_finding_row(finding: Finding, since: float) -> FindingReport:
    row: FindingReport = {
        "Code": finding.code,
        "Check": finding.check,
        "Severity": finding.severity.value,
        "What": finding.what,
        "Remedy": finding.remedy,
        "Since": format_time(since),
    }
    if finding.fault:
        row["Fault"], row["Peers"] = finding.fault.value, dict(finding.peers)
    return row
