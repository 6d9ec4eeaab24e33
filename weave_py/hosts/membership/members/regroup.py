"""`weave access group`: replaces the groups of a member."""

from collections.abc import Sequence

from weave_py.hosts.membership.host import report_errors
from weave_py.hosts.membership.members.groups import parse_groups
from weave_py.hosts.membership.mesh_authority import await_document, print_lagging, set_groups
from weave_py.hosts.membership.statements import MembershipError, parse_label
from weave_py.shared.console.client import fetch_report


def regroup_host(name: str, groups: Sequence[str]) -> int:
    """Have the router sign the groups, and name the hosts that lack them. Raises CliError."""
    with report_errors("access"):
        name, groups = parse_label(name), parse_groups(groups)
        if "HostKeys" not in fetch_report():
            raise MembershipError("groups need host keys, which this mesh lacks: 'weave init' creates them")
        set_groups([name], groups)
        _, lagging = await_document()
    print(f"{name} is now in {', '.join(groups) or 'no group'}.")
    print_lagging(lagging)
    return 0
