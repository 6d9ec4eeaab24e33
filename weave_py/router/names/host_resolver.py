"""Examines how this host's programs resolve names, and whether they resolve those of the mesh.

Source: systemd-resolved.service(8), "/etc/resolv.conf"; nsswitch.conf(5).
"""

import os
import re
import socket
import subprocess
from collections.abc import Iterator
from ipaddress import ip_address
from pathlib import Path

from dns.resolv_conf import parse_resolv_conf
from linux.errors import HostError, as_host_error
from mesh.base.text import decode_text
from weave_py.shared.runtime.check import CheckedHost
from weave_py.shared.runtime.finding import Finding, Severity
from weave_py.shared.runtime.problems import ProblemType

_SOCKET = "/run/systemd/resolve/io.systemd.Resolve"
_STUB = "127.0.0.53"
_DROP_IN = "/etc/systemd/resolved.conf.d/servers.conf"
_SWITCH = (
    "run 'systemctl enable systemd-resolved && systemctl restart systemd-resolved"
    " && ln -sf /run/systemd/resolve/stub-resolv.conf /etc/resolv.conf'"
)
_TIMEOUT_S = 30.0

HOST_NAMES_UNRESOLVED = ProblemType(
    "host-names-unresolved",
    "names",
    Severity.WARNING,
    "programs on this host do not resolve names like {name}: {cause}",
    "{remedy}; if they need no such names, launch with --systemd-resolved=false",
)


def identify_resolved() -> int | None:
    """Return a value that changes with each start of systemd-resolved; None if it has not been started."""
    try:
        return os.stat(_SOCKET).st_ctime_ns
    except OSError:
        return None


def is_resolved_listening() -> bool:
    """Whether systemd-resolved runs. A stopped one leaves its socket's file, and `resolvectl` would start it again."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        return probe.connect_ex(_SOCKET) == 0


def run_resolvectl(*arguments: str) -> None:
    """Raises HostError."""
    command, failure = ("resolvectl", *arguments), "unable to configure systemd-resolved"
    # With this variable, the program would report its own exit as the router's.
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    with as_host_error(failure, subprocess.SubprocessError):
        result = subprocess.run(command, capture_output=True, env=environment, timeout=_TIMEOUT_S, check=False)
    if result.returncode:
        raise HostError(f"{failure}: {result.stderr.decode(errors='replace').strip()}")


def find_unresolved_host_name(host: CheckedHost) -> Iterator[Finding]:
    """Report that this host's programs should resolve the mesh's names, but do not resolve that of the host itself."""
    dns = host.sections.get("DNS")
    if dns is None or not (name := dns.get("HostName")):
        return
    servers = [server.host for server in parse_resolv_conf(_read_file("/etc/resolv.conf"), "")]
    # The name must not leak to a server of the LAN, which cannot know it.
    is_asked_locally = any(ip_address(each).is_loopback or dns["Address"] == f"{each}:53" for each in servers) or (
        is_resolved_listening() and re.search(r"(?m)^hosts:[^#\n]*\bresolve\b", _read_file("/etc/nsswitch.conf"))
    )
    if not (is_asked_locally and _is_resolved(name)):
        cause, remedy = _diagnose(name, servers, dns["Domain"].rstrip("."), dns["Address"])
        yield HOST_NAMES_UNRESOLVED.describe(name=name, cause=cause, remedy=remedy)


def _diagnose(name: str, servers: list[str], domain: str, router: str) -> tuple[str, str]:
    """Return the cause and the remedy. `servers` are those of /etc/resolv.conf, and `router` is our DNS address."""
    is_running = is_resolved_listening()
    if not is_running and not os.path.isdir("/run/systemd/system"):
        return "it has no systemd-resolved", f"use a local name server that forwards {domain} to {router}"
    if _STUB not in servers:
        cause = "/etc/resolv.conf does not name systemd-resolved" if is_running else "systemd-resolved does not run"
        steps = [*_list_preserving_steps(servers, domain), *["install systemd-resolved"] * (not is_running), _SWITCH]
        return cause, "; then ".join(steps)
    if not is_running:
        return "systemd-resolved does not run", "run 'systemctl enable --now systemd-resolved'"
    try:
        run_resolvectl("query", name)
    except HostError:
        return "systemd-resolved does not ask the router", "run 'systemctl restart weave'"
    return "/etc/nsswitch.conf keeps them from DNS", "put 'dns' directly after 'files' in its line 'hosts'"


def _list_preserving_steps(servers: list[str], domain: str) -> list[str]:
    """Return how to keep the servers and search domains of resolv.conf, which systemd-resolved's package replaces."""
    lines = re.findall(r"(?m)^(?:search|domain)[ \t](.*)", _read_file("/etc/resolv.conf"))
    searched = [name for line in lines[-1:] for name in line.split() if name != "." and not name.endswith(domain)]
    settings = f"'[Resolve]', 'DNS={' '.join(servers)}' and 'Domains={' '.join(searched)}'"
    condition = "unless NetworkManager or systemd-networkd sets the name servers"
    return [f"{condition}, write the lines {settings} into {_DROP_IN}"] if servers else []


def _is_resolved(name: str) -> bool:
    try:
        # The final dot keeps the name from being tried in the search domains.
        return bool(socket.getaddrinfo(f"{name}.", None))
    except socket.gaierror, UnicodeError:
        return False


def _read_file(path: str) -> str:
    try:
        return decode_text(Path(path).read_bytes(), "replace")
    except FileNotFoundError:
        return ""
