"""Checks of refused HTTP requests that may have been legitimate."""

from collections.abc import Iterator

from weave_py.doctor.check import Host
from weave_py.doctor.finding import Finding, warning


def refused(host: Host) -> Iterator[Finding]:
    """Requests with unknown host names, and connections beyond the limit."""
    listeners = host.said.get("HTTP") or {}
    counts = listeners.get("Refused") or {}
    if name := listeners.get("ForeignHost"):
        yield warning(
            f"{counts['foreign-host']} HTTP requests were refused: they address this host as {name!r}",
            f"if that is its name, use --http-names {name.rpartition(':')[0] or name}; else a web page sent them",
            key="foreign-host",
        )
    if count := counts.get("not-root"):
        yield warning(
            f"{count} changes of this router were refused, since only root may make them",
            "run these commands as root; --http-users all permits all changes except those of the password",
            key="not-root",
        )
    if count := counts.get("pages"):
        yield warning(
            f"{count} pages of the mesh were refused, since as many as possible follow it already",
            "close some, or open the page of another node",
            key="pages",
        )
    if count := counts.get("connections"):
        yield warning(
            f"{count} silent HTTP connections were closed to make room for others",
            "'ss -tn' shows clients with many connections to the addresses of --status-addr and --metrics-addr",
            key="connections",
        )
