"""`weave revoke`: ends an invitation, signs the revocation of a host, and names the members that lack it."""

import json
import re
import sys
from base64 import b64encode
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from linux.errors import HostError
from mesh.base.names import format_peer_name
from weave_py.hosts.invitations.book import Withdrawal
from weave_py.hosts.membership.authority import Authority, find_authority_file
from weave_py.hosts.membership.mesh_authority import (
    await_confirmations,
    has_confirmed,
    open_mesh_authority,
    refresh_members,
)
from weave_py.hosts.membership.statements import Revocation, encode_revocations, parse_label
from weave_py.shared.console.client import (
    CliError,
    NoRouterError,
    NotServedError,
    ServerError,
    build_path,
    call_router,
    fetch_report,
)
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.finding import abbreviate_names

if TYPE_CHECKING:
    from weave_py.shared.runtime.report_types import HostKeysReport, Report

_SUBJECT = "revocations"
# These fit into the body of a request.
_ENTRIES_PER_REQUEST = 500


def revoke_host(name: str) -> int:
    """Run `weave revoke`. Returns 1 unless every member has confirmed. A repetition only checks that again."""
    try:
        label, keys = parse_label(name), _fetch_key_report()
        withdrawal = _withdraw_if_served(label)
        if keys is None:
            if withdrawal.free:
                return _report_withdrawal(label, withdrawal.used)
            raise HostError(
                f"no invitation for {label} is open, and this mesh has no host keys, so no single host can be "
                "expelled: restart all other hosts with a new password, or give the hosts keys, beginning with "
                "'weave init --keys-optional'"
            )
        with open_mesh_authority(keys) as authority:
            if all(each.label != label for each in authority.certificates):
                return _end_fleet(authority, label, withdrawal)
            if label == keys["Label"]:
                path = find_authority_file()
                raise HostError(f"{label} is this host: move {path} to another member, and revoke it there")
            is_new = authority.revoke_label(label)
            # The router comes first, so that a full disk cannot keep the host in the mesh.
            store_error = _send_revocations(authority.revocations)
            needs_backup = _save_or_warn(authority)
    except HostError as error:
        raise CliError(f"weave revoke: {error}") from error
    refresh_members()
    if not is_new:
        print(f"{label} was revoked before, so nothing was changed.")
        print(f"If a restored authority lacks a later invitation, run 'weave invite {label}' and revoke it again.")
    if store_error:
        print(f"The key of {label} is revoked, and the connected hosts were told. On this host, {store_error}")
        print("Remove the cause, and repeat this command to check that all hosts have confirmed.")
        return 1
    return _report_revocation(authority, label, withdrawal.unissued, needs_backup=needs_backup)


def _save_or_warn(authority: Authority) -> bool:
    """Return whether the authority's files have changed."""
    try:
        return authority.save()
    except HostError as error:
        print(f"WARNING: {error}. The revocation applies; repeat this command to add it there.", file=sys.stderr)
        return False


def _report_revocation(authority: Authority, label: str, unissued: Collection[str], *, needs_backup: bool) -> int:
    valid = authority.list_valid()
    # No host has the key of an invitation that was never used.
    unused = {each for each in valid if each.label in unissued}
    members = {format_peer_name(each.name): each.label for each in valid if each not in unused}
    names = {format_peer_name(each.name) for each in authority.certificates if each.label == label} - members.keys()
    report = await_confirmations(
        lambda: _send_revocations(authority.revocations),
        lambda report: not report["HostKeys"]["Required"] or not _list_gaps(report, {}, names),
    )
    absent = {peer["Name"]: peer["NickName"] for peer in report.get("Absent", ())}
    if owners := {entry["Peer"] for entry in report.get("IPAM", {}).get("Entries") or () if entry["Size"]}:
        # A host without addresses has left or has never joined. If it connects, it gets the revocations first.
        present = owners | absent.keys() | {peer["Name"] for peer in report["Agreement"]["Peers"]}
        members = {peer: name for peer, name in members.items() if peer in present}
    # A file from a backup lacks the hosts that were invited since, until the document has arrived.
    certified = {format_peer_name(each.name) for each in authority.certificates if each not in unused}
    members |= {peer: name for peer, name in absent.items() if peer not in certified}
    if gaps := _list_gaps(report, members, names):
        print(f"The key of {label} is revoked, but it may still reach some hosts:")
        print(*(f"  {escape_unprintable(line)}" for line in gaps), sep="\n")
        print("A router learns of the revocation as soon as it connects. Repeat this command to check again.")
    else:
        print(f"The key of {label} is revoked, and all hosts have confirmed that.")
    if needs_backup:
        print(f"Back up {find_authority_file().parent} again, since an older backup lacks this revocation.")
    if reserved := " ".join(sorted(names & owners)):
        print(f"Its addresses stay reserved for the next 'weave invite {label}'.")
        print(f"If it will never return, free them: weave rmpeer {reserved}")
    return 1 if gaps else 0


def withdraw_invitation(name: str) -> Withdrawal:
    """End the router's invitation for a host or a fleet, if it has one. Raises CliError."""
    path = build_path("invitations", name)
    return Withdrawal(**json.loads(call_router("DELETE", path, checks_listener=True)))


def _withdraw_if_served(name: str) -> Withdrawal:
    try:
        return withdraw_invitation(name)
    except NotServedError:
        # A router that was not restarted after an upgrade from 0.4.0 has none, and must still revoke.
        return Withdrawal([], [], [], [])


def _end_fleet(authority: Authority, name: str, withdrawal: Withdrawal) -> int:
    """Report on a name that no host has. A fleet's numbered keys outlast its invitation. Raises HostError."""
    issued = sorted({each.label for each in authority.list_valid()}.difference(withdrawal.unissued))
    is_numbered = re.compile(rf"{name}-[0-9]+").fullmatch
    if not (withdrawal.free or withdrawal.used or any(is_numbered(each.label) for each in authority.certificates)):
        raise HostError(
            f"no host was invited as {name}: the members are {abbreviate_names(issued, 20)}; if the authority is "
            f"from an older backup, run 'weave invite {name}' first"
        )
    refresh_members()
    return _report_withdrawal(name, list(filter(is_numbered, issued)))


def _report_withdrawal(name: str, members: Sequence[str]) -> int:
    print(f"The invitation for {name} admits no further host.")
    if members:
        print(f"These hosts stay members until each is revoked: {', '.join(members)}")
    return 0


def _fetch_key_report() -> HostKeysReport | None:
    """Raises HostError, CliError."""
    try:
        return fetch_report().get("HostKeys")
    except NoRouterError:
        raise HostError("nothing was revoked, since no router runs here to notify the others: start it") from None


def _send_revocations(revocations: Sequence[Revocation]) -> str:
    """Send all revocations, since the router's state may be older. Returns its error if it cannot store them."""
    store_error = ""
    for start in range(0, len(revocations), _ENTRIES_PER_REQUEST):
        entries = b64encode(encode_revocations(revocations[start : start + _ENTRIES_PER_REQUEST])).decode()
        try:
            call_router("POST", "/revocations", [("entries", entries)], checks_listener=True)
        except ServerError as error:
            store_error = str(error)
    return store_error


def _list_gaps(report: Report, members: dict[str, str], revoked: Collection[str]) -> list[str]:
    """Return a line for each host that may admit a revoked one. `members` has the certified labels by peer name."""
    own_label = report["HostKeys"]["Label"]
    if not report["HostKeys"]["Required"]:
        return [f"{own_label} has --keys-optional: until all hosts run without it, the password alone admits a host"]
    lines, reached = [], {own_label}
    for peer in report["Agreement"]["Peers"]:
        label = members.get(peer["Name"], f"{peer['Name']}({peer['NickName']})")
        reached.add(label)
        if peer["Name"] in revoked:
            lines.append(f"{label} is still connected to a member")
        elif peer["Says"] and _SUBJECT not in peer["Says"]:
            lines.append(f"{label} does not require keys: it has --keys-optional, or no key")
        elif not has_confirmed(peer, _SUBJECT):
            lines.append(f"{label} has not confirmed the revocation")
    for label in set(members.values()) - reached:
        lines.append(f"{label} is unreachable; if it will not return, revoke it too")
    return sorted(lines)
