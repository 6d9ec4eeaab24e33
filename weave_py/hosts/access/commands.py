"""`weave access`: applies a file of rules, and shows what the rules do."""

import contextlib
import json
import os
import sys
from collections.abc import Iterator, Mapping, Sequence
from ipaddress import IPv6Address, ip_address
from pathlib import Path
from typing import Any

from linux.errors import HostError, as_host_error
from weave_py.hosts.access.explanation import explain_connection
from weave_py.hosts.access.mesh import Mesh, decode_mesh
from weave_py.hosts.access.rules import MAX_TEXT_BYTES, decode_file, parse_rules
from weave_py.hosts.access.survey import Drop
from weave_py.hosts.access.verdicts import Judge
from weave_py.policy.model.traffic import PortRange, Protocol
from weave_py.shared.console.client import CliError, NotServedError, build_path, call_router
from weave_py.shared.console.terminal import print_hint, print_result, print_table
from weave_py.shared.log import escape_unprintable
from weave_py.shared.runtime.finding import abbreviate_names
from weave_py.shared.runtime.report import format_time

# The state of each host, and its cause.
_States = dict[str, tuple[str, str]]
_MODES = {"enforce": "enforced", "audit": "audited, so nothing is dropped", "off": "none, so everything is allowed"}


def run_access(*words: str, audit: bool = False, force: bool = False, as_json: bool = False) -> int:
    """Run a subcommand, or show the rules and the hosts. Raises CliError."""
    try:
        match words:
            case ():
                return _show_access(as_json)
            case ("drops",):
                return _list_drops(as_json)
            case ("explain", source, destination, *port) if len(port) < 2:
                return _explain(source, destination, "".join(port), as_json)
            case ("apply", path) if not as_json:
                return _apply_file(path, "audit" if audit else "enforce", force)
            case ("off",) if not as_json:
                return _replace_rules("off", "")
            case ("group", host, *groups) if groups and not as_json:
                from weave_py.hosts.membership.members.regroup import regroup_host

                return regroup_host(host, groups)
    except HostError as error:
        raise CliError(f"weave access: {error}") from None
    raise CliError(f"invalid use of 'weave access {words[0][:60]}': 'weave help access' lists the subcommands")


def _fetch(*segments: str, **query: str) -> Any:
    try:
        return json.loads(call_router("GET", build_path("access", *segments, **query)))
    except NotServedError as error:
        raise CliError(
            "this router has no access rules, since it has no host key or was not restarted after an upgrade: "
            "see 'weave help init'",
            error.code,
        ) from None


def _fetch_mesh() -> Mesh:
    return decode_mesh(_fetch(), _fetch("gateways"))


# --- apply ---


def _apply_file(path: str, mode: str, force: bool) -> int:
    """Raises HostError, CliError."""
    with as_host_error(f"unable to read {path}"), open(0 if path == "-" else path, "rb") as file:
        # A longer file is too long in any encoding.
        text = decode_file(file.read(4 * MAX_TEXT_BYTES))
    mesh = _fetch_mesh()
    try:
        lines = parse_rules(text)
        judge = mesh.create_judge(lines)
        if error := next(mesh.list_errors(lines), "") or next(judge.list_failed_tests(), ""):
            raise HostError(error)
    except HostError as error:
        raise HostError(f"{path}, {error}; nothing was changed") from None
    if not force and (unable := _describe_hosts(_fetch("hosts"), "unable")):
        raise HostError(f"rules would not hold on {unable}; change that, or give --force")
    if mode == "enforce":
        _warn_of_cut_session(mesh, judge)
    if absent := mesh.list_absent_containers(lines):
        print(f"WARNING: no running container is called {abbreviate_names(absent, 10)}.", file=sys.stderr)
    tests = sum(line.expects is not None for line in lines)
    if tests == len(lines):
        print("WARNING: the file allows nothing; 'weave access off' would allow everything.", file=sys.stderr)
    return _replace_rules(mode, text, f"Rules: {len(lines) - tests}, passed tests: {tests}. ")


def _replace_rules(mode: str, text: str, summary: str = "") -> int:
    """Return 1 unless all connected hosts have confirmed."""
    _fetch()
    call_router("POST", "/access", [("mode", mode), ("text", text)], checks_listener=True)
    states: _States = _fetch("hosts", wait="true")
    done = sum(state == "current" for state, _ in states.values())
    action = {"enforce": "In force", "audit": "Audited", "off": "Everything is allowed"}[mode]
    print(f"{summary}{action} on {done} of {len(states)} hosts.")
    if mode == "audit":
        print_hint("Nothing is dropped; 'weave access drops' lists what would be.")
    if absent := _describe_hosts(states, "unreachable"):
        print(f"These hosts follow when they connect: {absent}")
    if failed := _describe_hosts(states, "lagging", "failing", "unable"):
        print(f"Not confirmed by {failed}. 'weave access' checks again.")
    return 1 if _describe_hosts(states, "lagging", "failing") else 0


def _describe_hosts(states: _States, *wanted: str) -> str:
    selected = ((name, cause) for name, (state, cause) in sorted(states.items()) if state in wanted)
    return escape_unprintable(
        abbreviate_names([f"{name} ({cause})" if cause else name for name, cause in selected], 10)
    )


def _warn_of_cut_session(mesh: Mesh, judge: Judge) -> None:
    with contextlib.suppress(OSError, ValueError):
        client, _, server, port = next(_list_ssh_connections(), "").split()
        source, destination = (mesh.owners.get(_pack_address(text)) for text in (client, server))
        ports = (PortRange(Protocol.TCP, int(port), int(port)),)
        if source and destination and not judge.decide(source, destination, ports).is_allowed:
            line = f"allow {judge.describe_end(source)} -> {judge.describe_end(destination)} tcp:{port}"
            print(f"WARNING: the rules end this SSH session, since they lack '{line}'.", file=sys.stderr, flush=True)


def _list_ssh_connections() -> Iterator[str]:
    """Yield SSH_CONNECTION of this process and of its ancestors, since sudo removes it. Raises OSError."""
    pid = os.getpid()
    while pid > 1:
        variables = Path(f"/proc/{pid}/environ").read_text(errors="replace").split("\0")
        yield from (text.partition("=")[2] for text in variables if text.startswith("SSH_CONNECTION="))
        pid = int(Path(f"/proc/{pid}/stat").read_text(errors="replace").rpartition(")")[2].split()[1])


def _pack_address(text: str) -> bytes:
    address = ip_address(text)
    return ((isinstance(address, IPv6Address) and address.ipv4_mapped) or address).packed


# --- queries ---


def _show_access(as_json: bool) -> int:
    mesh, states = _fetch_mesh(), _fetch("hosts")
    hosts = [
        {"Name": name, "Groups": groups, "State": state, "Cause": cause}
        for name, *groups in sorted(map(tuple, mesh.hosts.values()))
        for state, cause in [states.get(name, ("invited", ""))]
    ]
    if as_json:
        return print_result("", {"Serial": mesh.serial, "Mode": mesh.mode, "Rules": mesh.text, "Hosts": hosts}, as_json)
    print(f"Rules of document {mesh.serial}: {_MODES[mesh.mode]}")
    lines = parse_rules(mesh.text)
    for line in lines:
        print(f"{line.number:4}  {line.text}")
    print()
    print_table(("HOST", "GROUPS", "RULES"), map(_format_host, hosts))
    for error in mesh.list_errors(lines):
        print(f"WARNING: {error}", file=sys.stderr)
    return 0


def _format_host(host: Mapping[str, Any]) -> Sequence[str]:
    state = f"{host['State']}: {escape_unprintable(host['Cause'])}" if host["Cause"] else host["State"]
    return host["Name"], ",".join(host["Groups"]), state


def _explain(source: str, destination: str, port: str, as_json: bool) -> int:
    """Return 1 if any of the connections is denied."""
    answers = explain_connection(_fetch_mesh(), source, destination, port, lambda host: _fetch("hosts", host=host))
    if as_json:
        print_result("", answers, as_json)
    for answer in () if as_json else answers:
        ends = f"{answer['Source']} -> {answer['Destination']}: " if len(answers) > 1 else ""
        print(*map(escape_unprintable, (ends + answer["Text"], *answer["Notes"])), sep="\n  ")
    return 0 if all(answer["Allowed"] for answer in answers) else 1


def _list_drops(as_json: bool) -> int:
    answers = _fetch("drops")
    drops = [(Drop(*row), host) for host, rows in answers.items() for row in rows or ()]
    drops.sort(key=lambda each: each[0].time)
    titles = "Time", "Source", "Destination", "Port", "Host"
    rows = [(format_time(drop.time), *map(escape_unprintable, drop[:3]), host) for drop, host in drops]
    if silent := sorted(host for host, answer in answers.items() if answer is None):
        print(f"These hosts have not answered: {abbreviate_names(silent, 10)}", file=sys.stderr)
    if as_json:
        return print_result("", [dict(zip(titles, row, strict=True)) for row in rows], as_json)
    if rows:
        print_table(tuple(map(str.upper, titles)), rows)
    else:
        print_hint("No connection was denied since the routers started.")
    return 0
