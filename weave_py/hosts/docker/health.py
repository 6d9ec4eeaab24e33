"""Decides which of Docker's containers are ready for clients. Sans-IO.

A container is unready while it is starting, unhealthy or paused, and from its stop signal until its next start. Only an
event shows that signal. Source: the Docker Engine API, `GET /containers/ID/json` and `GET /events`.
"""

import signal
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple


class _Start(NamedTuple):
    """One start of a container."""

    started_at: object
    stop_signal: int
    is_stopping: bool = False


class ContainerHealth:
    """The engine's containers that have run. `set_ready` gets a container's ID and whether it is ready."""

    def __init__(self, set_ready: Callable[[str, bool], None]) -> None:
        self._set_ready = set_ready
        self._starts: dict[str, _Start] = {}

    def list_ids(self) -> list[str]:
        return list(self._starts)

    def note_running(self, ident: str, container: Mapping[str, Any]) -> None:
        """Take the engine's description of a running container."""
        state, start = container["State"], self._starts.get(ident)
        if start is None or start.started_at != state.get("StartedAt"):
            name = str((container.get("Config") or {}).get("StopSignal") or "TERM")
            start = self._starts[ident] = _Start(state.get("StartedAt"), _parse_signal(name))
        is_failing = (state.get("Health") or {}).get("Status") in ("starting", "unhealthy")
        self._set_ready(ident, not (is_failing or state.get("Paused") or start.is_stopping))

    def note_signal(self, ident: str, number: str) -> None:
        """Take a signal that the engine has sent. Others than the stop signal, such as SIGHUP, change nothing."""
        if (start := self._starts.get(ident)) and _parse_signal(number) in (start.stop_signal, signal.SIGKILL):
            self._starts[ident] = start._replace(is_stopping=True)
            self._set_ready(ident, False)

    def note_exit(self, ident: str, *, is_removed: bool) -> None:
        """Keep an ended container unready, since the names of `weave dns-add` outlast it by some seconds."""
        if ident in self._starts:
            self._set_ready(ident, is_removed)
            if is_removed:
                del self._starts[ident]


def _parse_signal(text: str) -> int:
    """Return the number of a signal such as `15`, `SIGQUIT`, `quit` or `SIGRTMIN+3`; 0 if it is unknown."""
    name = text.upper().removeprefix("SIG")
    try:
        if name.startswith(("RTMIN", "RTMAX")):
            # The engine counts as glibc does, whatever this program's C library.
            return (34 if name.startswith("RTMIN") else 64) + int(name[5:] or 0)
        return int(name) if name.isdecimal() else signal.Signals[f"SIG{name}"]
    except KeyError, ValueError:
        return 0
