"""Prints the status of all hosts of a lab as one table, which is refreshed on a terminal."""

import time
from collections.abc import Sequence

from rich.console import Console
from rich.live import Live
from rich.table import Table

from lab.router import Router

_INTERVAL_S = 1.0


def watch(routers: Sequence[Router]) -> None:
    """Refresh the table every second until interrupted. Without a terminal, print it once."""
    console = Console()
    if not console.is_terminal:
        console.print(_build_table(routers))
        return
    with Live(_build_table(routers), console=console, auto_refresh=False) as live_names:
        while True:
            time.sleep(_INTERVAL_S)
            live_names.update(_build_table(routers), refresh=True)


def _build_table(routers: Sequence[Router]) -> Table:
    table = Table(title="hosts")
    for heading in ("host", "router", "connections", "peers", "addresses", "in use", "names"):
        table.add_column(heading, justify="left" if heading in ("host", "router") else "right")
    for router in routers:
        table.add_row(router.host.namespace, *_read_cells(router))
    return table


def _read_cells(router: Router) -> list[str]:
    """Return the cells of a host's row, or "no answer" if its router does not respond."""
    try:
        report = router.report()
    except OSError:
        return ["no answer"]
    mesh, ipam, names = report["Router"], report["IPAM"], report["DNS"]
    owned_addresses = sum(entry["Size"] for entry in ipam["Entries"] or () if entry["Peer"] == mesh["Name"])
    live_names = sum(not entry["Tombstone"] for entry in names["Entries"] or ())
    established = sum(row["State"] == "established" for row in mesh["Connections"] or ())
    counts = [established, len(mesh["Peers"]), owned_addresses, ipam["ActiveIPs"], live_names]
    return [f"{mesh['NickName']}, {report['Version']}", *map(str, counts)]
