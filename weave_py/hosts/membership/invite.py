"""`weave invite`: prints the command with which another host joins."""

import contextlib
import itertools
import json
import math
import os
import re
import socket
import sys
from collections.abc import Collection, Mapping, Sequence
from shlex import quote

from linux.netlink.rtnetlink import Rtnetlink
from mesh.base.names import PeerName, host_of, parse_peer_name
from mesh.base.underlay import is_public
from weave_py.hosts.membership.authority import Authority
from weave_py.hosts.membership.configuration import format_flags
from weave_py.hosts.membership.document import GUESTS
from weave_py.hosts.membership.host import Host, derive_label, report_errors
from weave_py.hosts.membership.init import set_up_first_host
from weave_py.hosts.membership.members.groups import check_namespace, parse_groups
from weave_py.hosts.membership.mesh_authority import open_mesh_authority, refresh_members, set_groups
from weave_py.hosts.membership.revoke import withdraw_invitation
from weave_py.hosts.membership.setup import print_firewall_warnings
from weave_py.hosts.membership.statements import Credentials, MembershipError, parse_label
from weave_py.hosts.membership.token import MESH_FLAGS, SECRET_BYTES, Grant, Token, check_password, encode_token
from weave_py.router.links.underlay import HostUnderlay
from weave_py.shared.arguments.fields import ExpectedError
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.tokens import normalize_address
from weave_py.shared.config.values import parse_duration
from weave_py.shared.console.client import CliError, build_path, call_router, fetch_report
from weave_py.shared.console.terminal import print_hint
from weave_py.shared.runtime.report_types import Report

_MAX_USES, _MAX_LIFETIME_S = 1000, 100 * 365 * 86400
# These fit into the body of a request, even with the longest password.
_SEATS_PER_REQUEST = 16
_RING_TIMEOUT_S = 3


def invite_host(
    name: str,
    *,
    via: Sequence[str] = (),
    expires: str = "24h",
    uses: str = "1",
    routes: Sequence[str] = (),
    groups: Sequence[str] = (),
) -> int:
    """Give an invitation to the router, and print one line with its token. Raises CliError."""
    with report_errors("invite"):
        name, lifetime, count, host = parse_label(name), _parse_lifetime(expires), _parse_uses(uses), Host()
        if (report := host.report) is None:
            raise MembershipError("no router runs on this host: run 'weave init' first")
        if not report["Router"]["Encryption"] or not host.last_flags.get(Flags.ipalloc_range):
            raise MembershipError("a token needs a mesh with a password and an address range: 'weave init' creates one")
        groups = parse_groups(groups)
        if routes and GUESTS in groups:
            raise MembershipError("no route leads through a guest: leave out --route")
        if routes and count > 1:
            raise MembershipError("--route approves one host: leave out --uses")
        if routes:
            call_router("POST", "/routes/check", [("word", route) for route in routes], checks_listener=True)
        if name == host.label:
            raise MembershipError(f"{name} is the name of this host: give the name of the new one")
        settings = Flags(format_flags(host.last_flags))
        peers = tuple(_parse_peer(text, settings.port) for text in via or [_find_own_address(settings)])
        # Host keys exclude trusted subnets.
        if host.is_standalone() and not settings.trusted_subnets:
            # Scripts take the whole standard output as the command.
            with contextlib.redirect_stdout(sys.stderr):
                set_up_first_host()
            host, report = Host(), fetch_report()
        if count > 1 and "HostKeys" in report:
            # A restored authority would use numbers again. A peer sends the list of members with the ring.
            call_router("GET", f"/ring?timeout={_RING_TIMEOUT_S}")
        with open_mesh_authority(report["HostKeys"]) if "HostKeys" in report else contextlib.nullcontext() as authority:
            inviter = parse_peer_name(report["Router"]["Name"])
            token = Token(name, os.urandom(SECRET_BYTES), inviter, authority.public if authority else b"", peers)
            seats = _create_seats(host, token, count, authority, groups)
            for start in range(0, count, _SEATS_PER_REQUEST):
                form = [("key", token.proof_key.hex()), ("seconds", str(lifetime))]
                form += [("seat", seat) for seat in seats[start : start + _SEATS_PER_REQUEST]]
                call_router("POST", build_path("invitations", name), form, checks_listener=True)
        _assign_groups(seats, groups)
        refresh_members()
        if routes:
            words = (name, *(route.partition("=")[0] for route in routes))
            call_router("POST", "/routes/approve", [("word", word) for word in words], checks_listener=True)
        options = "--keys-optional " * settings.keys_optional + "".join(f"--route {quote(each)} " for each in routes)
        hosts = name if count == 1 else f"up to {count} hosts"
        print_hint(f"Run this command as root on {hosts} within {expires}, and keep it secret until then:\n")
        # Within quotes, a line break from a mail program does not end the command.
        print(f"weave join {options}'{encode_token(token)}'", flush=True)
        print_hint(f"\n{name if count == 1 else 'They'} will connect to {' and '.join(peers)}.")
        if not via and not is_public(host_of(peers[0])):
            print_hint("That address is private. For a host in another network, add --via with a public one.")
        if authority is None:
            print_hint("This mesh has only a password, so a host that has joined cannot be revoked.")
        print_firewall_warnings(report)
    return 0


def _parse_lifetime(text: str) -> int:
    try:
        return math.ceil(min(parse_duration(text), _MAX_LIFETIME_S))
    except ExpectedError:
        raise MembershipError(f"invalid --expires {text[:60]!r}: give a duration such as 15m or 72h") from None


def _parse_uses(text: str) -> int:
    if not re.fullmatch("[0-9]{1,4}", text) or not 0 < int(text) <= _MAX_USES:
        raise MembershipError(f"invalid --uses {text[:60]!r}: give a number of hosts from 1 to {_MAX_USES}")
    return int(text)


def _parse_peer(text: str, port: int) -> str:
    if address := normalize_address(text, port):
        return address
    raise MembershipError(f"invalid --via {text[:60]!r}: give HOST or HOST:PORT, such as hub.example.com")


def _find_own_address(settings: Flags) -> str:
    """Return the address that most hosts reach: IPv4 before IPv6, then a public one, then one of the uplink.

    One is enough, since routers learn the others. A named peer that stays unreachable would count as a fault.
    """
    with Rtnetlink() as kernel:
        routes = (*kernel.list_routes(), *kernel.list_routes(socket.AF_INET6))
        uplinks = {each.index or each.first_hop_index for each in routes if not each.route.destination.prefixlen}
        of_uplinks = {str(address) for index, address in kernel.list_global_addresses() if index in uplinks}
    underlay = HostUnderlay(settings.bridge, settings.host, settings.excluded_underlay)
    underlay.read_addresses()
    addresses = underlay.select_addresses(())
    # Docker's bridge has a private IPv4 address even on a host that has only IPv6.
    addresses = [each for each in addresses if each in of_uplinks or is_public(each)] or addresses
    if not addresses:
        raise MembershipError("this host has no address that others could reach: give one with --via")
    return min(addresses, key=lambda each: (":" in each, not is_public(each), each not in of_uplinks))


def _read_groups(name: str, groups: Sequence[str], authority: Authority | None) -> dict[str, list[str]]:
    """Return the groups of each host. Raises MembershipError if the invitation does not fit them."""
    if authority is None:
        if groups:
            raise MembershipError("--group needs host keys, which this mesh lacks: 'weave init' creates them")
        return {}
    by_host = {row["Name"]: row["Groups"] for row in json.loads(call_router("GET", "/members")) if row["Groups"]}
    check_namespace([name], {GUESTS, *groups}.union(*by_host.values()))
    check_namespace((each.label for each in authority.list_valid()), groups)
    return by_host


def _assign_groups(seats: Sequence[str], groups: Sequence[str]) -> None:
    """Put the groups into the document. If there are none, a host that has joined keeps its own."""
    fields = [seat.split() for seat in seats]
    if groups:
        set_groups((label for label, *_ in fields), groups)
    elif unissued := [label for label, _, is_new_key, _ in fields if is_new_key == "1"]:
        # A replaced invitation may have left groups. A router that cannot sign has signed none.
        with contextlib.suppress(CliError):
            set_groups(unissued, ())


def _create_seats(
    host: Host, token: Token, count: int, authority: Authority | None, groups: Sequence[str]
) -> list[str]:
    """Withdraw the earlier invitation of this name, and return the new one's seats as the router's API takes them."""
    assert host.report is not None
    password, known = check_password(host.find_passwords()[0]), _list_peers(host.report)
    flags = {flag: host.last_flags[flag] for flag in MESH_FLAGS if flag in host.last_flags}
    groups_by_host = _read_groups(token.name, groups, authority)
    # This comes first, so that no key which counts as unissued here can be handed out meanwhile.
    earlier = withdraw_invitation(token.name)
    issued = {each.label for each in authority.list_valid()} - {*earlier.unissued} if authority else set()
    labels, keys = [token.name], list[Credentials | None]([None] * count)
    if count > 1:
        # Not even a revoked host's name is used again, since its addresses stay reserved for its replacement.
        taken = {each.label for each in authority.certificates} - {*earlier.unissued} if authority else set()
        taken = taken.union(groups, *groups_by_host.values())
        labels = _number_labels(token.name, count, taken | {*known.values(), *earlier.used, *earlier.remaining})
        keys = [*authority.issue_several(labels)] if authority else keys
    elif authority:
        if token.name in issued:
            text = f"{token.name} was invited before, and its key stays valid: if that has leaked, revoke it first."
            print(text, file=sys.stderr)
        keys = [authority.issue_credentials(token.name, _find_keyless_peer(token.name, known, authority))]
    seats = []
    for label, key in zip(labels, keys, strict=True):
        is_new_key = key is not None and label not in issued
        is_guest = GUESTS in (groups if groups or is_new_key else groups_by_host.get(label, ()))
        credentials = authority.mark_guest(key) if authority and key and is_guest else key
        peer = key.certificate.name if key and is_new_key and key.certificate.name not in known else 0
        grant = token.encrypt_grant(Grant(label, password, credentials, token.peers, flags))
        seats.append(f"{label} {peer} {is_new_key:d} {grant.hex()}")
    return seats


def _number_labels(name: str, count: int, taken: Collection[str]) -> list[str]:
    labels = (f"{name}-{number}" for number in itertools.count(1))
    return list(map(parse_label, itertools.islice((label for label in labels if label not in taken), count)))


def _find_keyless_peer(label: str, known: Mapping[PeerName, str], authority: Authority) -> PeerName | None:
    """Return the peer of this name that has had no key. It keeps its peer name, and thus its addresses."""
    names = {name for name, other in known.items() if other == label} - {each.name for each in authority.certificates}
    if len(names) > 1:
        raise MembershipError(f"{len(names)} peers are called {label}: give each its own --nickname first")
    return next(iter(names), None)


def _list_peers(report: Report) -> dict[PeerName, str]:
    nicknames = {peer["Name"]: peer["NickName"] for peer in report["Router"]["Peers"]}
    nicknames |= {peer["Name"]: peer["NickName"] for peer in report.get("Absent", ())}
    return {parse_peer_name(name): derive_label(nickname) for name, nickname in nicknames.items()}
