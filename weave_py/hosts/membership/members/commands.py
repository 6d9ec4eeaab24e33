"""`weave members`, which every user of a member may run."""

import json
from typing import TYPE_CHECKING

from weave_py.shared.console.client import CliError, NotServedError, call_router
from weave_py.shared.console.terminal import print_result, print_table

if TYPE_CHECKING:
    from weave_py.hosts.membership.members.listing import MemberRow

_STATES = {"invited": "invited, never joined"}


def list_members(*, as_json: bool = False) -> int:
    """Print the name, addresses and state of each host that the authority has certified. Raises CliError."""
    try:
        rows: list[MemberRow] = json.loads(call_router("GET", "/members"))
    except NotServedError as error:
        raise CliError(
            "this router has no list of members, since it has no host key or was not restarted after an upgrade: "
            "'weave status peers' lists the connected hosts",
            error.code,
        ) from None
    if not rows:
        raise CliError("no list of members has arrived: connect to a member, or upgrade the host that ran 'weave init'")
    if as_json:
        return print_result("", rows, as_json)
    columns = 4 if any(row["Groups"] for row in rows) else 3
    cells = ((row["Name"], " ".join(row["Addresses"]), _format_state(row), ",".join(row["Groups"])) for row in rows)
    print_table(("NAME", "ADDRESS", "STATE", "GROUPS")[:columns], (each[:columns] for each in cells))
    return 0


def _format_state(row: MemberRow) -> str:
    state = _STATES.get(row["State"], row["State"])
    return f"{state}, last seen {row['LastSeen']}" if row["LastSeen"] else state
