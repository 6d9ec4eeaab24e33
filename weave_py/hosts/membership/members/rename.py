"""`weave rename`: gives a host another name. Its key, peer name and addresses stay."""

import json
import re

from mesh.base.names import format_peer_name
from weave_py.hosts.membership.host import report_errors
from weave_py.hosts.membership.mesh_authority import (
    adopt_mesh_state,
    await_document,
    open_mesh_authority,
    print_lagging,
)
from weave_py.hosts.membership.statements import MembershipError, parse_label
from weave_py.shared.console.client import build_path, call_router, fetch_report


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
        report, lagging = await_document()
    print(f"{old} is now called {new}.")
    if old in re.findall(r"[a-z0-9]+(?:-+[a-z0-9]+)*", json.loads(call_router("GET", "/access"))["Text"].lower()):
        print(f"The access rules still say {old}: change their file, and run 'weave access apply'.")
    reached = {report["Router"]["Name"], *(peer["Name"] for peer in report["Agreement"]["Peers"])}
    if reached.isdisjoint(format_peer_name(each.name) for each in authority.list_valid() if each.label == new):
        print("It takes that name when it connects.")
    print_lagging(lagging)
    return 0
