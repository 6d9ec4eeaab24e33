"""`weave invite`: prints the command with which another host joins."""

import socket
from collections.abc import Sequence

from linux.netlink.rtnetlink import Rtnetlink
from mesh.base.names import PeerName, host_of, parse_peer_name
from mesh.base.underlay import is_public
from weave_py.config.flags import Flags
from weave_py.config.tokens import normalize_address
from weave_py.console.terminal import print_hint
from weave_py.links.underlay import HostUnderlay
from weave_py.membership.authority import find_authority_file, open_authority
from weave_py.membership.configuration import format_flags
from weave_py.membership.host import Host, derive_label, report_errors
from weave_py.membership.revoke import fetch_revocations
from weave_py.membership.setup import print_firewall_warnings
from weave_py.membership.statements import Credentials, MembershipError, format_fingerprint, parse_label
from weave_py.membership.token import MESH_FLAGS, Token, check_password, encode_token
from weave_py.runtime.report_types import Report


def invite_host(name: str, *, via: Sequence[str] = ()) -> int:
    """Print one line with a token, which has a key if the mesh has an authority. Raises CliError."""
    with report_errors("invite"):
        label, host = parse_label(name), Host()
        if (report := host.report) is None:
            raise MembershipError("no router runs on this host: run 'weave init' first")
        if not report["Router"]["Encryption"] or not host.last_flags.get(Flags.ipalloc_range):
            raise MembershipError("a token needs a mesh with a password and an address range: 'weave init' creates one")
        if label == derive_label(report["Router"]["NickName"]):
            raise MembershipError(f"{label} is the name of this host: give the name of the new one")
        settings, password = Flags(format_flags(host.last_flags)), check_password(host.find_passwords()[0])
        peers = tuple(_parse_peer(text, settings.port) for text in via or [_find_own_address(settings)])
        credentials = _issue_credentials(label, report) if "HostKeys" in report else None
        flags = {flag: host.last_flags[flag] for flag in MESH_FLAGS if flag in host.last_flags}
        token = encode_token(Token(label, password, credentials, peers, flags))
        print_hint(f"Run this command as root on {label}, and keep it as secret as a password:\n")
        # Within quotes, a line break from a mail program does not end the command.
        print(f"weave join {'--keys-optional ' * settings.keys_optional}'{token}'", flush=True)
        print_hint(f"\n{label} will connect to {' and '.join(peers)}.")
        if not via and not is_public(host_of(peers[0])):
            print_hint("That address is private. For a host in another network, add --via with a public one.")
        if credentials is None:
            print_hint("This mesh has only a password, so the token cannot be revoked.")
        print_firewall_warnings(report)
    return 0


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
    addresses = HostUnderlay(settings.bridge, settings.host, settings.excluded_underlay).select_addresses(())
    # Docker's bridge has a private IPv4 address even on a host that has only IPv6.
    addresses = [each for each in addresses if each in of_uplinks or is_public(each)] or addresses
    if not addresses:
        raise MembershipError("this host has no address that others could reach: give one with --via")
    return min(addresses, key=lambda each: (":" in each, not is_public(each), each not in of_uplinks))


def _issue_credentials(label: str, report: Report) -> Credentials:
    """Certify the label's key. A peer of this name that has had none keeps its peer name, and thus its addresses."""
    with open_authority(path := find_authority_file()) as authority:
        if format_fingerprint(authority.public) != report["HostKeys"]["Authority"]:
            raise MembershipError(f"{path} belongs to another mesh: run this command on the host that ran 'weave init'")
        authority.adopt_revocations(fetch_revocations())
        names = _find_peers(label, report) - {certificate.name for certificate in authority.certificates}
        if len(names) > 1:
            raise MembershipError(f"{len(names)} peers are called {label}: give each its own --nickname first")
        if any(certificate.label == label for certificate in authority.list_valid()):
            print_hint(f"{label} was invited before: this token is only for that host, or for its replacement.")
        return authority.issue_credentials(label, next(iter(names), None))


def _find_peers(label: str, report: Report) -> set[PeerName]:
    nicknames = {peer["Name"]: peer["NickName"] for peer in report["Router"]["Peers"]}
    nicknames |= {peer["Name"]: peer["NickName"] for peer in report.get("Absent", ())}
    return {parse_peer_name(name) for name, nickname in nicknames.items() if derive_label(nickname) == label}
