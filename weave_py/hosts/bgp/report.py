"""The export's part of `weave status`."""

from weave_py.shared.runtime.component import Report
from weave_py.shared.runtime.hooks import FORMAT_OVERVIEW
from weave_py.shared.runtime.status_text import format_section


@FORMAT_OVERVIEW.register
def format_overview(report: Report) -> str:
    if not (export := report.get("RouteExport")):
        return ""
    rows = (("Status", export["Problem"] or "ready"), ("Table", export["Table"]))
    return format_section(("Service", "route export"), *rows, ("Prefixes", len(export["Prefixes"])))
