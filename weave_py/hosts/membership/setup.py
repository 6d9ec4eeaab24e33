"""Makes this host a lasting member of a mesh: the steps that `weave init` and `weave join` share.

The units are enabled last, so that a host which loses power meanwhile starts no router.
"""

import contextlib
import json
import os
import sys
import time
from collections.abc import Sequence
from dataclasses import dataclass, field
from ipaddress import IPv4Interface
from pathlib import Path

from linux.files import write_atomically
from linux.netlink.routes import find_route_overlap
from weave_py.cli import setup_systemd
from weave_py.cli.lifecycle import check_stoppable, run_systemctl, show_progress, uses_systemd
from weave_py.cli.reset import is_reset
from weave_py.hosts.membership import service
from weave_py.hosts.membership.configuration import (
    FlagTexts,
    find_config_file,
    find_password_file,
    format_flags,
    render_config,
)
from weave_py.hosts.membership.host import Host, derive_label
from weave_py.hosts.membership.joined import find_founding_file
from weave_py.hosts.membership.key_file import encode_key_file, find_key_file
from weave_py.hosts.membership.rollback import Rollback
from weave_py.hosts.membership.statements import Credentials, MembershipError
from weave_py.router.bridge.device import DEFAULT_BRIDGE
from weave_py.router.bridge.find import find_bridge
from weave_py.router.daemon.checks import CHECKS
from weave_py.router.daemon.earlier_start import check_upgrade
from weave_py.router.daemon.examine import run_checks
from weave_py.router.daemon.problems.state import find_disk_problems
from weave_py.router.links.problems.failures import PEER_NAME_COLLISION, classify_failure, explain_targets
from weave_py.router.names.host_resolver import find_unresolved_host_name, is_resolved_listening
from weave_py.shared.config.flags import Flags
from weave_py.shared.config.passwords import read_password_file
from weave_py.shared.config.settings import Settings
from weave_py.shared.console.client import JSON_TYPE, CliError, build_path, call_router, fetch_report
from weave_py.shared.console.timing import TIMING
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Severity
from weave_py.shared.runtime.report_types import ConnectionReport, Report

# A host without UDP needs some seconds to fall back to TCP.
_LINK_TIMEOUT_S = 45.0
# After a refusal the router dials again within this time, so a peer that is restarting fails no join.
_REFUSAL_TIMEOUT_S = 10.0
_NAME_TIMEOUT_S = _RING_TIMEOUT_S = 15.0
# Weave Net never reports its time.
_CLOCK_TIMEOUT_S = 10.0
_ROOT = Path("/")


@dataclass(frozen=True, slots=True)
class Member:
    """What this host is to become."""

    label: str
    passwords: Sequence[bytes] = field(repr=False)
    credentials: Credentials | None
    flags: FlagTexts  # lacks those that follow from the other fields
    peers: Sequence[str]
    # Whether the mesh is new, so that no other host can have its ring.
    founds_ring: bool = False


def parse_router_flags(arguments: Sequence[str]) -> Flags:
    """Parse flags that are to be written into the configuration. Raises FlagError, MembershipError."""
    given = Flags(arguments)
    for flag in (Flags.key_file, Flags.resume, Flags.host_config, Flags.print_peer_name, Flags.version):
        if flag in given.texts:
            raise MembershipError(f"{flag.name} does not apply to this command: leave it out")
    for flag in given.texts.keys() & {Flags.db_prefix, Flags.resolv_conf}:
        given.texts[flag] = os.path.join(os.getcwd(), given.texts[flag])
    return given


def merge_flags(host: Host, given: Flags, *, keys_optional: bool) -> FlagTexts:
    """Return the host's flags with the given ones. Raises MembershipError if those would discard its addresses."""
    for flag in (Flags.ipalloc_range, Flags.name, Flags.db_prefix) if host.has_state else ():
        if flag in given.texts and given.texts[flag] != host.flags.get(flag):
            raise MembershipError(f"this host has run with another {flag.name}: leave it out, or run 'weave reset'")
    flags = {**host.flags, **given.texts, Flags.keys_optional: "true"}
    if not keys_optional:
        if host.report and "HostKeys" in host.report and host.report["HostKeys"]["PeersWithoutKey"]:
            raise MembershipError("some peers have no key yet: invite them first, or add --keys-optional")
        del flags[Flags.keys_optional]
    return flags


def set_up_member(
    host: Host, member: Member, rollback: Rollback, *, awaits_link: bool, needs_address: bool = True
) -> str:
    """Configure and start the router, expose the host, and return its addresses. A second run restarts nothing.

    Unless it `needs_address`, a router that has got no ring is left to wait for one, and the result is empty.
    """
    flags = _complete_flags(member)
    _check_host(host, flags, member)
    # It is written first, so that the repetition of a killed command knows the other files as its own.
    files = {find_founding_file(): b""} if member.founds_ring else {}
    files[find_password_file()] = b"".join(password + b"\n" for password in member.passwords)
    if member.credentials:
        files[find_key_file()] = encode_key_file(member.credentials)
    files[find_config_file()] = render_config(flags, member.peers)
    changed = {path: content for path, content in files.items() if not path.exists() or path.read_bytes() != content}
    rollback.save_files(changed)
    for path, content in changed.items():
        path.parent.mkdir(0o755, parents=True, exist_ok=True)
        write_atomically(path, content)
    if not member.founds_ring:
        find_founding_file().unlink(missing_ok=True)
    if units := service.list_needed_units():
        _install_units(rollback)
    is_current = host.report and not changed and flags.items() <= host.last_flags.items()
    is_current = is_current and (Flags.keys_optional in flags) == (Flags.keys_optional in host.last_flags)
    try:
        if not is_current or not set(units) <= set(service.list_active_units()):
            show_progress("starting the router …")
            rollback.has_replaced_router = True
            service.stop_any_router()
            service.start_router()
        _check_router(member)
        if awaits_link:
            show_progress(f"connecting to {', '.join(member.peers)} …")
            _await_link()
        addresses = _expose_host() if needs_address or _await_ring() else ""
        find_founding_file().unlink(missing_ok=True)
    finally:
        show_progress("")
    if units:
        run_systemctl("enable", *units)
    return addresses


def _complete_flags(member: Member) -> FlagTexts:
    flags = {**member.flags, Flags.nickname: member.label, Flags.password_file: str(find_password_file())}
    flags.pop(Flags.password, None)
    # The service keeps its stored peers anyway.
    flags.pop(Flags.resume, None)
    if member.credentials:
        flags[Flags.key_file] = str(find_key_file())
    if Flags.no_dns not in flags:
        flags.setdefault(Flags.systemd_resolved, "true")
    return flags


def _check_host(host: Host, flags: FlagTexts, member: Member) -> None:
    # The password file may not exist yet.
    settings = Settings([*format_flags(flags), *member.peers], {}, password_file="")
    if settings.ipalloc_range is None:
        raise MembershipError("this host needs an address, but --ipalloc-range is empty: configure a range")
    check_upgrade(host.db_prefix, settings.bridge)
    if host.report:
        check_stoppable()
    if host.has_state:
        return
    for finding in find_disk_problems(CheckedHost(prefix=host.db_prefix, root=True)):
        if finding.severity is Severity.ERROR:
            raise MembershipError(f"{finding.what}: {finding.remedy}")
    is_foreign = (path := find_password_file()).exists() and not find_founding_file().exists()
    if is_foreign and member.passwords[0] not in read_password_file(str(path)).values:
        raise MembershipError(f"{path} is from an earlier mesh: restore its {find_config_file()} too, or delete it")
    if not is_reset(host.db_prefix, DEFAULT_BRIDGE):
        raise MembershipError("this host has the bridge or state of another mesh: run 'weave reset --force' first")
    if overlap := find_route_overlap(IPv4Interface(str(settings.ipalloc_range)), settings.bridge, ignore_wider=True):
        raise MembershipError(f"the range {overlap.requested} overlaps the route {overlap.network}: {overlap.remedy}")


def _install_units(rollback: Rollback) -> None:
    rollback.save_files(setup_systemd.list_installed_paths(_ROOT))
    for change in setup_systemd.install_files(_ROOT, setup_systemd.find_router()):
        print(change, file=sys.stderr)
    run_systemctl("daemon-reload")


def _check_router(member: Member) -> None:
    """Raise MembershipError if a drop-in of the unit keeps the configuration from the router."""
    report = fetch_report()
    if not report["Router"]["Encryption"] or (member.credentials and "HostKeys" not in report):
        raise MembershipError(f"the router ignores {find_config_file()}: see 'systemctl cat weave' for your changes")


def _await_link() -> None:
    """Wait for an established connection, which means that a heartbeat frame has crossed it in both directions."""
    started_at = time.monotonic()
    reason = "no frame has reached another host: check the firewalls"
    while True:
        rows = json.loads(call_router("GET", "/status/connections", accept=JSON_TYPE))
        states = {row["State"] for row in rows}
        if "established" in states:
            return
        reason = _explain_connections(rows) or reason
        if time.monotonic() - started_at > (_REFUSAL_TIMEOUT_S if states == {"failed"} else _LINK_TIMEOUT_S):
            raise MembershipError(reason)
        time.sleep(TIMING.start_poll_interval)


def _explain_connections(rows: Sequence[ConnectionReport]) -> str:
    """Return the most telling error with its remedy; empty if there is none."""
    failures = [classify_failure(row["Info"]) for row in rows]
    for failure in failures:
        if failure.type is PEER_NAME_COLLISION:
            return f"{failure.error}; each host needs a token with a name of its own, and its own machine ID"
    lines = explain_targets((row["Address"], row["State"], row["Info"]) for row in rows)[:1]
    if lines and all(failure.while_dialling or not failure.error for failure in failures):
        lines.append("'weave invite --via' puts another address into the token")
    return "; ".join(lines)


def _await_ring() -> bool:
    """Return whether the router has a ring, or gets one from the hosts that keep dialling it."""
    show_progress("waiting for the address ring …")
    with contextlib.suppress(CliError):
        call_router("GET", build_path("ring", timeout=str(_RING_TIMEOUT_S)), timeout=2 * _RING_TIMEOUT_S)
        return True
    return False


def _expose_host() -> str:
    report = fetch_report()
    label, exposed = derive_label(report["Router"]["NickName"]), report["Exposure"]["Addresses"]
    lacks_nat = bool(exposed) and not any(row["Masquerade"] for row in exposed)
    return service.run_weave("expose", "-h", label, *["--without-masquerade"] * lacks_nat)


def print_outcome(addresses: str) -> None:
    """Print the host's name and addresses, and what the user still has to do."""
    report = fetch_report()
    label = derive_label(report["Router"]["NickName"])
    name = f"{label}.{report['DNS']['Domain'].rstrip('.')}" if report.get("DNS") else label
    print(f"This host is {name} ({addresses}).", flush=True)
    if not uses_systemd():
        print_warning("without systemd, the router does not survive a reboot: run 'weave launch' at each boot")
    _print_name_warnings()
    print_firewall_warnings(report)
    _print_clock_warnings()


def _print_clock_warnings() -> None:
    """Print a wrong clock, with which other hosts ignore the name, once the router has measured a peer's clock."""
    deadline = time.monotonic() + _CLOCK_TIMEOUT_S
    while True:
        report = fetch_report()
        skews = {peer["ClockSkew"] for peer in report["Agreement"]["Peers"]}
        if skews != {None} or time.monotonic() > deadline:
            return _print_findings(report, "clock")
        time.sleep(TIMING.start_poll_interval)


def _print_name_warnings() -> None:
    """Print why the host's programs resolve no names, after the router has had time to configure systemd-resolved."""
    deadline = time.monotonic() + (_NAME_TIMEOUT_S if is_resolved_listening() else 0)
    while (findings := list(find_unresolved_host_name(CheckedHost(fetch_report())))) and time.monotonic() < deadline:
        time.sleep(TIMING.start_poll_interval)
    for finding in findings:
        print_warning(f"{finding.what}. Remedy: {finding.remedy}")


def print_firewall_warnings(report: Report) -> None:
    """Print the doctor's findings about firewalls. Their rules are the operator's, so none is changed."""
    _print_findings(report, "firewall", "forwarding")


def _print_findings(report: Report, *subjects: str) -> None:
    host = CheckedHost(report, bridge=find_bridge(), port=report["Router"]["Port"], root=True)
    checks = [check for check in CHECKS if check.subject in subjects]
    for finding in run_checks(host, checks).findings:
        print_warning(f"{finding.what}. Remedy: {finding.remedy}")


def print_warning(text: str) -> None:
    print(f"WARNING: {text}", file=sys.stderr)
