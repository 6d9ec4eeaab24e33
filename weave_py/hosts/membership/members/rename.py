"""`weave rename`: gives a host another name. Its key, peer name and addresses stay."""

from mesh.base.names import format_peer_name
from weave_py.hosts.membership.authenticator import DOCUMENT_CHANNEL
from weave_py.hosts.membership.host import report_errors
from weave_py.hosts.membership.mesh_authority import (
    adopt_mesh_state,
    await_confirmations,
    has_confirmed,
    open_mesh_authority,
    refresh_members,
)
from weave_py.hosts.membership.statements import MembershipError, parse_label
from weave_py.shared.console.client import build_path, call_router, fetch_report
from weave_py.shared.runtime.finding import abbreviate_names
from weave_py.shared.runtime.report_types import Report


def rename_host(old_name: str, new_name: str) -> int:
    """Have the router sign the new name, and name the hosts that lack it. Raises CliError."""
    with report_errors("rename"):
        old, new, keys = parse_label(old_name), parse_label(new_name), fetch_report().get("HostKeys")
        if keys is None:
            raise MembershipError("this mesh has no host keys: give the host another --nickname, and restart it")
        with open_mesh_authority(keys) as authority:
            if any(each.label == new for each in authority.list_valid()):
                raise MembershipError(f"the name {new} is taken: choose another, or run 'weave revoke {new}' first")
            call_router("POST", build_path("members", old), [("name", new)], checks_listener=True)
            adopt_mesh_state(authority)
            authority.save()
        report = await_confirmations(refresh_members, lambda report: not _list_lagging(report))
    print(f"{old} is now called {new}.")
    reached = {report["Router"]["Name"], *(peer["Name"] for peer in report["Agreement"]["Peers"])}
    if reached.isdisjoint(format_peer_name(each.name) for each in authority.list_valid() if each.label == new):
        print("It takes that name when it connects.")
    if lagging := _list_lagging(report):
        print(f"These hosts have not confirmed it; upgrade those that run 0.4.0: {abbreviate_names(lagging, 20)}")
    return 0


def _list_lagging(report: Report) -> list[str]:
    peers = report["Agreement"]["Peers"]
    return sorted(peer["NickName"] for peer in peers if not has_confirmed(peer, DOCUMENT_CHANNEL))
