"""What the commands of the authority share: they adopt the mesh's statements first, and await confirmations last."""

import contextlib
import time
from base64 import b64decode
from collections.abc import Callable, Iterable, Iterator
from typing import TYPE_CHECKING

from weave_py.hosts.membership.authenticator import DOCUMENT_CHANNEL
from weave_py.hosts.membership.authority import Authority, find_authority_file, open_authority
from weave_py.hosts.membership.statements import MembershipError, format_fingerprint
from weave_py.shared.console.client import CliError, NotServedError, call_router, fetch_report
from weave_py.shared.runtime.finding import abbreviate_names

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import HostKeysReport, PeerAgreement, Report

# The seconds to wait after each query of the peers.
_PAUSES_S = (0.2, 0.3, 0.5, 1.0, 2.0, 2.0, 4.0)


@contextlib.contextmanager
def open_mesh_authority(keys: HostKeysReport) -> Iterator[Authority]:
    """Open the authority of the router's mesh, with all that the router knows. Raises HostError, CliError."""
    with open_authority(path := find_authority_file()) as authority:
        if format_fingerprint(authority.public) != keys["Authority"]:
            raise MembershipError(f"{path} belongs to another mesh: run this command on the host that ran 'weave init'")
        adopt_mesh_state(authority)
        yield authority


def adopt_mesh_state(authority: Authority) -> None:
    """Add the revocations, members and names that a restored file lacks. Raises CliError."""
    authority.adopt_revocations(b64decode(call_router("GET", "/revocations", checks_listener=True)))
    # A router that was not restarted after an upgrade from 0.4.0 has no document, and must still revoke.
    with contextlib.suppress(NotServedError):
        authority.adopt_document(b64decode(call_router("GET", "/members/document", checks_listener=True)))


def refresh_members() -> None:
    """Have the router take a command's changes into the document at once.

    A failure does not undo the command: the router tries again by itself, and reports what prevents it.
    """
    with contextlib.suppress(CliError):
        call_router("POST", "/members", checks_listener=True)


def set_groups(names: Iterable[str], groups: Iterable[str]) -> None:
    """Have the router sign and spread the groups of some hosts. Raises CliError."""
    call_router("POST", "/groups", [("hosts", ",".join(names)), ("groups", ",".join(groups))], checks_listener=True)


def await_document() -> tuple[Report, list[str]]:
    """Wait until the peers have stored the newest document. Returns the last report, and the hosts that lag."""

    def list_lagging(report: Report) -> list[str]:
        peers = report["Agreement"]["Peers"]
        return sorted(peer["NickName"] for peer in peers if not has_confirmed(peer, DOCUMENT_CHANNEL))

    report = await_confirmations(refresh_members, lambda report: not list_lagging(report))
    return report, list_lagging(report)


def print_lagging(lagging: list[str]) -> None:
    if lagging:
        print(f"These hosts have not confirmed it; upgrade those that run 0.4.0: {abbreviate_names(lagging, 20)}")


def await_confirmations(query_peers: Callable[[], object], is_final: Callable[[Report], bool]) -> Report:
    """Have the router ask its peers for their digests, for up to ten seconds. Returns its last report."""
    for pause in _PAUSES_S:
        query_peers()
        time.sleep(pause)
        if is_final(report := fetch_report()):
            break
    return report


def has_confirmed(peer: PeerAgreement, subject: str) -> bool:
    """Whether a peer has stored the same statements as this host's router."""
    return subject in peer["Says"] and all(difference["Subject"] != subject for difference in peer["Differs"])
