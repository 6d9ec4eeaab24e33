"""Checks of refused HTTP requests that may have been legitimate."""

from collections.abc import Iterator

from weave_py.runtime.check import CheckedHost
from weave_py.runtime.finding import Finding, pluralize, warning


def find_refused_requests(host: CheckedHost) -> Iterator[Finding]:
    """Requests with unknown host names or without permission, and clients that exceed a limit."""
    http = host.sections.get("HTTP")
    if http is None:
        return
    counts = http["Refused"]
    if name := http.get("ForeignHost"):
        yield warning(
            f"refused {pluralize(counts['foreign-host'], 'HTTP request')} with the unknown Host header {name!r}",
            f"if that is this host's name, use --http-names {name.rpartition(':')[0] or name}; "
            "otherwise a web page is attempting DNS rebinding",
            key="foreign-host",
        )
    if count := counts.get("not-root"):
        yield warning(
            f"refused {pluralize(count, 'change')} to this router, since only root may make changes",
            "run these commands as root; --http-users all allows all changes except those of the password",
            key="not-root",
        )
    if count := counts.get("pages"):
        yield warning(
            f"refused {pluralize(count, 'web UI session')}, since the limit of open sessions was reached",
            "close some browser tabs, or open the web UI of another node",
            key="pages",
        )
    if count := counts.get("connections"):
        yield warning(
            f"closed {pluralize(count, 'idle HTTP connection')} to make room for others",
            "'ss -tn' shows clients with many connections to the addresses of --status-addr and --metrics-addr",
            key="connections",
        )
