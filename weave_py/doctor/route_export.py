"""Checks of `--export-routes`."""

from collections.abc import Iterator

from weave_py.doctor.check import CheckedHost
from weave_py.doctor.finding import Finding, error, warning


def find_export_problems(host: CheckedHost) -> Iterator[Finding]:
    """The routes cannot be exported, or they attract packets that this host cannot deliver."""
    export = host.sections.get("RouteExport")
    if export is None:
        return
    if export["Problem"]:
        yield error(
            f"routes are not exported: {export['Problem']}",
            f"free table {export['Table']}, or give another one to --export-routes and to the BGP daemon",
            key="route export",
        )
    elif export["Prefixes"] and not host.sections.get("Exposure", {}).get("Addresses"):
        yield warning(
            "routes to containers are exported, but this host is not exposed, so other networks cannot reach them",
            "weave expose",
        )
