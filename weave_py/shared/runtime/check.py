"""The types of a check: its inputs, and its row in the table `checks.CHECKS`. Sans-IO."""

from collections.abc import Callable, Iterable
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

from weave_py.shared.runtime.finding import Finding

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import Report


class CheckedHost(NamedTuple):
    """The host to check."""

    report: Report | None = None  # None if no router answers
    bridge: str = "weave"
    port: int = 6783
    control: str = "127.0.0.1:6784"  # the HTTP API's `host:port` or socket
    prefix: str = ""  # the path prefix of the state files
    files: Path = Path("/")  # the host's root directory
    root: bool = True
    status: str = "127.0.0.1:6782"  # the address of the status listener
    router_died: bool = False  # a launched router has ended without `weave stop`
    # Whether systemd keeps restarting the router.
    service_fails: bool = False
    # Whether notes are wanted that take a request to another program.
    verbose: bool = False

    @property
    def sections(self) -> Report:
        """The report, or an empty one if no router answers."""
        return self.report or {}

    @property
    def runs_weave_net(self) -> bool:
        """Whether the router that answers is Weave Net's, as before a migration."""
        return self.sections.get("Version", "").startswith("2.") and "Bridge" not in self.sections

    @property
    def silent_peers(self) -> dict[str, str]:
        """The peers that count as absent although they are still listed, by name, with the addresses of given ones."""
        return {peer["Name"]: peer["GivenAddress"] for peer in self.sections.get("Silent", ())}

    @property
    def nicknames(self) -> dict[str, str]:
        """The nicknames of the peers in the topology, by name."""
        return {path["Peer"]: path["NickName"] or path["Peer"] for path in self.sections["Router"].get("Paths") or ()}


class Check(NamedTuple):
    """A check function, with the conditions under which it runs."""

    subject: str  # the word by which findings are sorted, counted and shown
    run: Callable[[CheckedHost], Iterable[Finding]]
    router: bool = False  # it reads the report
    root: bool = False  # only root can run it
    watched: bool = True  # the router repeats it, so it must take only milliseconds
    # Its result depends on interfaces, addresses, routes and firewall rules alone, so the router repeats it only after
    # one has changed.
    kernel: bool = False
    # The router also repeats it as soon as a link changes. A `watched` check needs this if its findings have a `Fault`.
    links: bool = False
