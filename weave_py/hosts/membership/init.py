"""`weave init`: makes this host the first of a new mesh, or gives the mesh that it is in an authority."""

import contextlib
import socket
from ipaddress import IPv4Interface, IPv4Network
from pathlib import Path

from linux.errors import HostError
from linux.netlink.routes import find_route_overlap
from weave_py.hosts.membership.authority import find_authority_file, open_authority
from weave_py.hosts.membership.configuration import FlagTexts, find_config_file, format_flags
from weave_py.hosts.membership.host import Host, derive_label, report_errors
from weave_py.hosts.membership.joined import find_founding_file
from weave_py.hosts.membership.key_file import find_key_file, read_key_file
from weave_py.hosts.membership.rollback import Rollback, lock_host
from weave_py.hosts.membership.setup import (
    Member,
    merge_flags,
    parse_router_flags,
    print_outcome,
    print_warning,
    set_up_member,
)
from weave_py.hosts.membership.statements import Credentials, MembershipError, format_fingerprint, parse_label
from weave_py.hosts.membership.token import check_password
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.passwords import generate_password, parse_password, read_password_file
from weave_py.shared.console.terminal import print_hint
from weave_py.shared.ipam.interfaces import RING_REMEDY
from weave_py.shared.runtime.finding import abbreviate_names

# A smaller range is not worth dividing.
_MAX_DIVIDED_PREFIX = 24


def create_mesh(*arguments: str, keys_optional: bool = False) -> int:
    """Run `weave init`. Raises CliError."""
    set_up_first_host(*arguments, keys_optional=keys_optional)
    print_hint("Next: 'weave invite NAME'.")
    return 0


def set_up_first_host(*arguments: str, keys_optional: bool = False) -> None:
    """Set up this host and the authority. Raises CliError, and then leaves the host as it was."""
    with report_errors("init"), lock_host():
        given = parse_router_flags(arguments)
        if given.operands:
            raise MembershipError("it takes only flags: name this host with --nickname, or use 'weave join'")
        host = Host(given.db_prefix)
        flags, passwords = merge_flags(host, given, keys_optional=keys_optional), _find_passwords(host, given)
        if not host.has_state:
            flags = {**_choose_subnets(Flags(format_flags(flags))), **flags}
        elif not keys_optional and Flags.key_file not in host.flags and host.has_peers():
            raise MembershipError(
                "this host is in a mesh without keys: add --keys-optional to introduce them, or run 'weave reset' first"
            )
        label, peers = _choose_label(flags), host.configured.operands
        earlier = host.report.get("HostKeys") if host.report else None
        rollback = Rollback(host)
        with rollback.undo_on_failure():
            credentials = _certify_host(host, label, Flags(format_flags(flags)), rollback)
            others = _list_other_members(credentials)
            # No earlier member knows a new password, so none can bring a ring.
            founds = not passwords or find_founding_file().exists() or not (others or find_key_file().exists())
            member = Member(label, passwords or (generate_password(),), credentials, flags, peers, founds)
            awaits_link = _expects_link(host, credentials)
            addresses = set_up_member(host, member, rollback, awaits_link=awaits_link, needs_address=founds)
        if earlier and earlier["Authority"] != format_fingerprint(credentials.authority):
            print_warning(
                "a new authority has no groups or access rules: invite with --group, and apply the rules again"
            )
        if addresses:
            print_outcome(addresses)
        else:
            holders = abbreviate_names(others) or "any host that has joined since the backup"
            print_warning(f"the router runs, but has no address until it gets the ring from {holders}: {RING_REMEDY}")
    print_hint(f"Back up {find_authority_file().parent} and {find_config_file()}.")


def _expects_link(host: Host, credentials: Credentials) -> bool:
    """Return whether a peer must admit this host: it is new and was given peers, or it replaces their authority."""
    if not host.has_state:
        return bool(host.configured.operands)
    keys = host.report.get("HostKeys") if host.report else None
    if keys is None:
        return Flags.key_file in host.flags and bool(host.configured.operands)
    return keys["Authority"] != format_fingerprint(credentials.authority) and host.has_peers()


def _list_other_members(credentials: Credentials) -> list[str]:
    with open_authority(find_authority_file()) as authority:
        return sorted({each.label for each in authority.list_valid() if each.name != credentials.certificate.name})


def _choose_label(flags: FlagTexts) -> str:
    try:
        return parse_label(derive_label(flags.get(Flags.nickname) or socket.gethostname()))
    except MembershipError as error:
        raise MembershipError(f"{error}, and give that name as --nickname") from None


def _find_passwords(host: Host, given: Flags) -> tuple[bytes, ...]:
    """Return the passwords that are given or that the host has; empty if there are none."""
    present = host.find_passwords()
    chosen = read_password_file(given.password_file) if given.password_file else parse_password(given.password, "")
    if host.has_state and host.has_peers():
        if not present or (host.record and not host.record.has_password):
            raise MembershipError("this host is in a mesh without a password: turn encryption on, or run 'weave reset'")
        if chosen.values and chosen.values[0] not in present:
            raise MembershipError("this host is in a mesh with another password: give none, or run 'weave reset'")
    return tuple(map(check_password, chosen.values or present))


def _choose_subnets(flags: Flags) -> FlagTexts:
    """Return a range that no route overlaps, and its lower half as the default subnet.

    Docker connects no container to two networks that overlap, so further networks need the upper half.
    """
    text = str(flags.ipalloc_range or Flags.ipalloc_range.launch_default)
    if flags.ipalloc_range is None and (overlap := find_route_overlap(IPv4Interface(text), flags.bridge)):
        text = overlap.suggestion or text
    network = IPv4Network(text)
    subnet = next(network.subnets()) if network.prefixlen <= _MAX_DIVIDED_PREFIX else network
    return {Flags.ipalloc_range: text, Flags.ipalloc_default_subnet: str(subnet)}


def _certify_host(host: Host, label: str, flags: Flags, rollback: Rollback) -> Credentials:
    """Return this host's valid key, or a new one. An authority is created if there is none."""
    path, present = find_authority_file(), None
    if flags.key_file:
        # A lost or damaged key is issued again.
        with contextlib.suppress(HostError):
            present = read_key_file(Path(flags.key_file))
    if (is_new := not path.exists()) and flags.requires_keys:
        raise MembershipError(
            f"this host has joined a mesh, and lacks {path}: to start another mesh, run 'weave reset' first; to "
            "replace a lost authority, add --keys-optional to the configuration of all hosts, run "
            "'weave init --keys-optional' on only one, and invite the others again"
        )
    # Beside a running router, `weave revoke` may change the file meanwhile, which must not be undone.
    if is_new or not host.report:
        rollback.save_files([path, Path(f"{path}.lock")])
    with open_authority(path, create=True) as authority:
        if present and not is_new and present.authority != authority.public:
            raise MembershipError(f"this host has joined a mesh, and {path} belongs to another: move that file away")
        names = {each.key: each.label for each in authority.list_valid()}
        if present is None or present.certificate.key not in names:
            return authority.issue_credentials(label, host.name or flags.name)
        # After `weave rename`, the configuration and the key still have the first name.
        if label not in (name := names[present.certificate.key], present.certificate.label):
            raise MembershipError(f"this host's key fixes its name, {name}: run 'weave rename {name} {label}' first")
        return present
