"""Output for people at a terminal: tables with headings, colours, and hints.

Without a terminal the output matches Weave Net 2.8, byte for byte, because scripts parse it.
"""

import os
import sys
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import Report

STATE_COLOURS = {
    "established": "green",
    "pending": "yellow",
    "connecting": "yellow",
    "retrying": "red",
    "failed": "red",
}
_MAX_RELAYED = 10
Row = Sequence[str]


def print_result(text: str, document: object, as_json: bool) -> int:
    """Print a command's result as text, or as JSON for programs. Returns exit code 0."""
    import json

    sys.stdout.write(f"{json.dumps(document, indent=2)}\n" if as_json else text)
    return 0


def print_hint(text: str) -> None:
    """Print one line to stderr, on a terminal only."""
    if sys.stderr.isatty():
        print(text, file=sys.stderr)


def print_table(headings: Row, rows: Iterable[Row]) -> None:
    """Print columns with headings; states are coloured."""
    from rich.console import Console
    from rich.table import Table
    from rich.text import Text

    from weave_py.shared.log import escape_unprintable

    table = Table(box=None, pad_edge=False, header_style="" if os.environ.get("NO_COLOR") else "bold")
    for heading in headings:
        table.add_column(heading, overflow="fold")
    for row in rows:
        table.add_row(*(Text(escape_unprintable(cell), STATE_COLOURS.get(cell, "")) for cell in row))
    Console(file=sys.stdout, highlight=False).print(table)


def print_status_table(subcommand: str, report: Report, text: str) -> bool:
    """Print a part of the status as a table. Returns False if it has no rows; if `text` is empty, a hint shows why."""
    if subcommand in _TABLES:
        headings, list_rows = _TABLES[subcommand]
        if rows := list(list_rows(report)):
            print_table(headings, rows)
            return True
    if subcommand in _EMPTY_HINTS and not text:
        print_hint(_EMPTY_HINTS[subcommand](report))
    return False


def _list_connections(report: Report) -> Iterable[Row]:
    from weave_py.shared.runtime.status_text import describe_relay, explain_connection

    for connection in report["Router"]["Connections"] or ():
        attributes = dict(connection["Attrs"] or {})
        reason = explain_connection(connection)
        # The column before the details names the data path and shows whether it is encrypted.
        # Why a link does not use direct routing is in `weave status fastdp`.
        for key in ("name", "encrypted", "reason", "direct-reason"):
            attributes.pop(key, None)
        details = ["direct routing"] if attributes.pop("direct", False) else []
        details += ["on demand"] if connection.get("Unlisted") else []
        details += [f"{key} {_format_value(value)}" for key, value in sorted(attributes.items())]
        direction = "out" if connection["Outbound"] else "in"
        description = " ".join(connection["Info"].split())
        yield (
            direction,
            connection["Address"],
            connection["State"],
            description,
            ", ".join(filter(None, (*details, reason))),
        )
    # These peers have no row above that names their relay.
    paths = report["Router"].get("Paths") or ()
    relayed = [path for path in paths if path["Kind"] == "relayed" and not (path["Address"] and path["Reason"])]
    if relayed and report["Router"].get("Sparse"):
        yield "", "", "relayed", f"{len(relayed)} more", "the mesh is sparse, so they get a link when frames need one"
        return
    for path in relayed[:_MAX_RELAYED]:
        yield "", "", "relayed", f"{path['Peer']}({path['NickName']})", describe_relay(path)
    if len(relayed) > _MAX_RELAYED:
        yield "", "", "relayed", f"{len(relayed) - _MAX_RELAYED} more", "see Router.Paths of 'weave report'"


def _format_value(value: object) -> str:
    return {True: "yes", False: "no"}[value] if isinstance(value, bool) else str(value)


def _list_dns_records(report: Report) -> Iterable[Row]:
    dns = report.get("DNS")
    for entry in sorted((dns and dns["Entries"]) or (), key=lambda entry: entry["Hostname"].lower()):
        if not entry["Tombstone"]:
            yield entry["Hostname"].removesuffix("."), entry["Address"], entry["ContainerID"][:12], entry["Origin"]


def _explain_no_connections(report: Report) -> str:
    targets = report["Router"]["Targets"]
    return f"no connections yet to {', '.join(targets)}" if targets else f"no connections: {_NO_TARGETS}"


def _explain_no_records(report: Report) -> str:
    return "no DNS records are registered" if report.get("DNS") else "DNS is off: the router was started with --no-dns"


_NO_TARGETS = "no peers were given; 'weave connect <peer>' adds one"
_TABLES: Mapping[str, tuple[Row, Callable[[Report], Iterable[Row]]]] = {
    "connections": (("", "ADDRESS", "STATE", "PEER OR ERROR", "DETAILS"), _list_connections),
    "dns": (("NAME", "ADDRESS", "CONTAINER", "REGISTERED BY"), _list_dns_records),
}
_EMPTY_HINTS: Mapping[str, Callable[[Report], str]] = {
    "connections": _explain_no_connections,
    "targets": lambda report: _NO_TARGETS,
    "dns": _explain_no_records,
    "ipam": lambda report: "no addresses: the router has no ring yet, or was started without --ipalloc-range",
    "fastdp": lambda report: "the fast data path is off: --no-fastdp was given, or the router's log says why",
}
