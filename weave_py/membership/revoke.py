"""`weave revoke`: ends an invitation, signs the revocation of a host, and names the members that lack it."""

import json
import time
from base64 import b64decode, b64encode
from collections.abc import Collection, Sequence
from typing import TYPE_CHECKING

from linux.errors import HostError
from mesh.base.names import format_peer_name
from weave_py.console.client import CliError, NoRouterError, NotServedError, build_path, call_router, fetch_report
from weave_py.invitations.book import Withdrawal
from weave_py.log import escape_unprintable
from weave_py.membership.authority import Authority, find_authority_file, open_authority
from weave_py.membership.statements import Revocation, encode_revocations, format_fingerprint, parse_label
from weave_py.runtime.finding import abbreviate_names

if TYPE_CHECKING:
    from weave_py.runtime.report_types import HostKeysReport, Report

_SUBJECT = "revocations"
# The seconds to wait after each query of the peers.
_PAUSES_S = (0.2, 0.3, 0.5, 1.0, 2.0, 2.0, 4.0)
# These fit into the body of a request.
_ENTRIES_PER_REQUEST = 500


def revoke_host(name: str) -> int:
    """`weave revoke`. Returns 1 unless every member has confirmed. It can be repeated."""
    try:
        label, keys = parse_label(name), _fetch_key_report()
        withdrawal = _withdraw_if_served(label)
        if keys is None:
            if withdrawal.free:
                return _report_withdrawal(label, withdrawal)
            raise HostError(
                "this mesh has no host keys, so no single host can be expelled: restart all other hosts with a new "
                "password, or give the hosts keys, beginning with 'weave init --keys-optional'"
            )
        with open_authority(find_authority_file()) as authority:
            if (withdrawal.free or withdrawal.used) and all(each.label != label for each in authority.certificates):
                return _report_withdrawal(label, withdrawal)
            _check_request(authority, label, keys, withdrawal.unissued)
            authority.adopt_revocations(fetch_revocations())
            authority.revoke_label(label)
    except HostError as error:
        raise CliError(f"weave revoke: {error}") from error
    # No host has the key of an invitation that was never used.
    unissued = {each for each in authority.list_valid() if each.label in withdrawal.unissued}
    members = {format_peer_name(each.name): each.label for each in authority.list_valid() if each not in unissued}
    names = {format_peer_name(each.name) for each in authority.certificates if each.label == label} - members.keys()
    report = _await_confirmations(authority.revocations, names)
    # A file from a backup lacks the hosts that were invited since.
    certified = {format_peer_name(each.name) for each in authority.certificates if each not in unissued}
    members |= {peer["Name"]: peer["NickName"] for peer in report.get("Absent", ()) if peer["Name"] not in certified}
    gaps = _list_gaps(report, members, names)
    if gaps:
        print(f"The key of {label} is revoked, but it may still reach some hosts:")
        print(*(f"  {escape_unprintable(line)}" for line in gaps), sep="\n")
        print("A router learns of the revocation as soon as it connects. Repeat this command to check again.")
    else:
        print(f"The key of {label} is revoked, and all hosts have confirmed that.")
    print(f"Back up {find_authority_file().parent} again, since an older backup lacks this revocation.")
    owners = {entry["Peer"] for entry in report.get("IPAM", {}).get("Entries") or () if entry["Size"]}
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


def _report_withdrawal(name: str, withdrawal: Withdrawal) -> int:
    print(f"The invitation for {name} admits no further host.")
    if withdrawal.used:
        print(f"These hosts have used it, and stay members until each is revoked: {', '.join(withdrawal.used)}")
    return 0


def fetch_revocations() -> bytes:
    """Return the revocations that the router has. Raises CliError."""
    return b64decode(call_router("GET", "/revocations", checks_listener=True))


def _fetch_key_report() -> "HostKeysReport | None":
    """Raises HostError, CliError."""
    try:
        return fetch_report().get("HostKeys")
    except NoRouterError:
        raise HostError("nothing was revoked, since no router runs here to notify the others: start it") from None


def _check_request(authority: Authority, label: str, keys: "HostKeysReport", unissued: Collection[str]) -> None:
    """Raises HostError."""
    if keys["Authority"] != format_fingerprint(authority.public):
        raise HostError(f"{find_authority_file()} belongs to another mesh: use the host that invited this one")
    if label == keys["Label"]:
        raise HostError(f"{label} is this host: move {find_authority_file()} to another member, and revoke it there")
    if not any(certificate.label == label for certificate in authority.certificates):
        labels = sorted({certificate.label for certificate in authority.list_valid()}.difference(unissued))
        raise HostError(
            f"no host was invited as {label}: the members are {abbreviate_names(labels, 20)}; if the authority is "
            f"from an older backup, run 'weave invite {label}' first"
        )


def _await_confirmations(revocations: Sequence[Revocation], revoked: Collection[str]) -> "Report":
    """Send all revocations, since the router's state may be older than the authority. Return its last report."""
    for pause in _PAUSES_S:
        for start in range(0, len(revocations), _ENTRIES_PER_REQUEST):
            entries = b64encode(encode_revocations(revocations[start : start + _ENTRIES_PER_REQUEST])).decode()
            call_router("POST", "/revocations", [("entries", entries)], checks_listener=True)
        time.sleep(pause)
        report = fetch_report()
        if not report["HostKeys"]["Required"] or not _list_gaps(report, {}, revoked):
            break
    return report


def _list_gaps(report: "Report", members: dict[str, str], revoked: Collection[str]) -> list[str]:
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
        elif not peer["Says"] or any(difference["Subject"] == _SUBJECT for difference in peer["Differs"]):
            lines.append(f"{label} has not confirmed the revocation")
    for label in set(members.values()) - reached:
        lines.append(f"{label} is unreachable; if it has left or will not join, revoke it too")
    return sorted(lines)
