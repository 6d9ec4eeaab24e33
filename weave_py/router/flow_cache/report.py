"""The flow cache's status page."""

from typing import TYPE_CHECKING

from weave_py.shared.runtime.hooks import LIST_STATUS_PAGES, StatusPages
from weave_py.shared.runtime.status_text import format_line

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import Report


def format_flow_cache(report: Report) -> str:
    """`/status/flow-cache`: what is cached, and why anything else is not."""
    cache = report["FlowCache"]
    rows: list[tuple[str, object]] = [("Mode", cache["Mode"]), ("Protocols", ", ".join(cache["Protocols"]) or "none")]
    if cache["Problem"]:
        rows.append(("Problem", cache["Problem"]))
    if cache.get("TCPProblem"):
        rows += [("Uncached TCP", cache["TCPProblem"]), ("Remedy", cache["TCPRemedy"])]
    if cache.get("Suspended"):
        rows.append(("Suspended", cache["Suspended"]))
    rows += [("Packet rule", rule) for rule in (*cache.get("JudgingRules", ()), *cache.get("CountingRules", ()))]
    if "Ports" in cache:
        rows.append(("Ports", len(cache["Ports"])))
        rows += [("Uncached port", f"{name}: {reason}") for name, reason in cache["UncachedPorts"].items()]
        rows += [("Changed sysctl", f"{name}, was {value}") for name, value in cache["PreviousSysctls"].items()]
        rows.append(("Counters", ", ".join(f"{name} {count}" for name, count in cache["Counts"].items())))
    return "".join(format_line(label, value) for label, value in rows)


@LIST_STATUS_PAGES.register
def list_status_pages() -> StatusPages:
    return {"/flow-cache": (format_flow_cache, lambda report: report.get("FlowCache"))}
