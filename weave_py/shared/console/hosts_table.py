"""The table of hosts for a terminal: each host's name, its address in the mesh, and the path to it."""

import json
from collections.abc import Mapping, Sequence
from typing import TYPE_CHECKING, Any

from weave_py.shared.console.client import JSON_TYPE, NotServedError, call_router
from weave_py.shared.console.terminal import print_table

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import PathReport, Report

_PATHS = {"direct": "direct", "punched": "hole-punched", "tcp": "over TCP"}
Host = Mapping[str, Any]


def fetch_hosts() -> list[Host]:
    """Return the hosts as the mesh monitor knows them; none if it is off. Raises CliError."""
    try:
        document = json.loads(call_router("GET", "/status/mesh?no-links=true", accept=JSON_TYPE))
    except NotServedError:
        return []
    return list(document["Nodes"])


def print_hosts(hosts: Sequence[Host], report: Report) -> None:
    paths = {path["Peer"]: _describe_path(path) for path in report["Router"].get("Paths") or ()}
    paths |= {host["Name"]: host["PeerState"] for host in hosts if host["PeerState"] != "connected"}
    paths[report["Router"]["Name"]] = "this host"
    rows = (
        (host["NickName"], " ".join(host["Addresses"]) or "-", paths.get(host["Name"], "none"), host["Name"])
        for host in hosts
    )
    print_table(("HOST", "ADDRESS", "PATH", "PEER NAME"), sorted(rows))


def _describe_path(path: PathReport) -> str:
    return f"relayed via {path['Via']}" if path["Kind"] == "relayed" else _PATHS.get(path["Kind"], "none")
