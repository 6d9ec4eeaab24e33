"""Checks of refused HTTP requests that may have been legitimate."""

from collections.abc import Iterator

from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity, pluralize
from weave_py.shared.runtime.problems import ProblemType

HTTP_UNKNOWN_HOST = ProblemType(
    "http-unknown-host",
    "connections",
    Severity.WARNING,
    "refused {requests} with the unknown Host header {name!r}",
    "if that is this host's name, use --http-names {host}; otherwise a web page is attempting DNS rebinding",
)
HTTP_NOT_ROOT = ProblemType(
    "http-not-root",
    "connections",
    Severity.WARNING,
    "refused {changes} to this router, since only root may make changes",
    "run these commands as root; --http-users all allows all changes except those of the password",
)
WEB_SESSION_LIMIT = ProblemType(
    "web-session-limit",
    "connections",
    Severity.WARNING,
    "refused {sessions}, since the limit of open sessions was reached",
    "close some browser tabs, or open the web UI of another host",
)
HTTP_CONNECTION_LIMIT = ProblemType(
    "http-connection-limit",
    "connections",
    Severity.WARNING,
    "closed {connections} to make room for others",
    "'ss -tn' shows clients with many connections to the addresses of --status-addr and --metrics-addr",
)


def find_refused_requests(host: CheckedHost) -> Iterator[Finding]:
    """Report requests with unknown host names or without permission, and clients that exceed a limit."""
    http = host.sections.get("HTTP")
    if http is None:
        return
    counts = http["Refused"]
    if name := http.get("ForeignHost"):
        yield HTTP_UNKNOWN_HOST.describe(
            requests=pluralize(counts["foreign-host"], "HTTP request"), name=name, host=name.rpartition(":")[0] or name
        )
    if count := counts.get("not-root"):
        yield HTTP_NOT_ROOT.describe(changes=pluralize(count, "change"))
    if count := counts.get("pages"):
        yield WEB_SESSION_LIMIT.describe(sessions=pluralize(count, "web UI session"))
    if count := counts.get("connections"):
        yield HTTP_CONNECTION_LIMIT.describe(connections=pluralize(count, "idle HTTP connection"))
