"""The inputs of a check, and its row in the table."""

from collections.abc import Callable, Iterable
from dataclasses import dataclass
from pathlib import Path
from typing import NamedTuple

from weave_py.doctor.finding import Finding
from weave_py.status.report import Document


@dataclass(frozen=True, slots=True)
class Host:
    """The host to check, and its router's report (None if no router answers).

    `control`: the HTTP API's `host:port` or socket; `prefix`: the path prefix of the state; `files`: the host's root
    directory.
    """

    report: Document | None = None
    bridge: str = "weave"
    port: int = 6783
    control: str = "127.0.0.1:6784"
    prefix: str = ""
    files: Path = Path("/")
    root: bool = True

    @property
    def said(self) -> Document:
        """The report; empty if no router answers."""
        return self.report or {}


class Check(NamedTuple):
    """One row of the table: a function, and what it needs.

    `subject`: the word by which findings are sorted, counted and shown. `router`: it reads the report. `root`: only
    root may run it. `watched`: the router repeats it, so it must take only milliseconds. `kernel`: its result follows
    from interfaces, addresses, routes and packet rules, so the router repeats it only after one of them changed.
    """

    subject: str
    look: Callable[[Host], Iterable[Finding]]
    router: bool = False
    root: bool = False
    watched: bool = True
    kernel: bool = False
