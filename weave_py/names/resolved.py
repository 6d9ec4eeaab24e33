"""Makes the router systemd-resolved's server for the mesh's domain, and for no other.

The setting belongs to the bridge, and ends with it. So it is repeated for a new bridge, a new address of the server,
and a new process of systemd-resolved. Source: resolvectl(1).
"""

import asyncio
import logging
import os
import socket
import subprocess

from dns.service import NameService
from linux.errors import HostError, as_host_error
from weave_py.runtime.reconciler import Reconciler
from weave_py.runtime.timing import TIMING

_SOCKET = "/run/systemd/resolve/io.systemd.Resolve"
_POLL_S = 2.0
_TIMEOUT_S = 30.0


def identify_resolved() -> int | None:
    """Return a value that changes with each start of systemd-resolved; None if it has not been started."""
    try:
        return os.stat(_SOCKET).st_ctime_ns
    except OSError:
        return None


def _is_resolved_listening() -> bool:
    """A stopped service leaves its socket's file, and `resolvectl` would start it again."""
    with socket.socket(socket.AF_UNIX, socket.SOCK_STREAM | socket.SOCK_NONBLOCK) as probe:
        return probe.connect_ex(_SOCKET) == 0


class ResolvedLink:
    """Keeps the bridge's DNS settings in systemd-resolved."""

    def __init__(self, bridge: str, domain: str, names: NameService, log: logging.Logger) -> None:
        self._bridge, self._domain, self._names, self._log = bridge, domain, names, log
        self._applied: object = None

    async def run(self) -> None:
        await Reconciler("dns-resolved", self._update_link, self._log, interval=_POLL_S, retry=TIMING.dns_retry).run()

    async def _update_link(self) -> None:
        if (resolved := identify_resolved()) is None or (server := self._names.address) is None:
            return
        wanted = resolved, socket.if_nametoindex(self._bridge), server
        if wanted != self._applied and _is_resolved_listening():
            await asyncio.to_thread(self._configure_link, *server)
            self._applied = wanted

    def _configure_link(self, host: str, port: int) -> None:
        host = "127.0.0.1" if host in ("0.0.0.0", "::") else host
        server = f"[{host}]:{port}" if ":" in host else f"{host}:{port}"
        # The server comes last: without the domain, it would get all queries and forward them back.
        for verb, value in (("domain", f"~{self._domain}"), ("default-route", "no"), ("dnssec", "no"),
                            ("dnsovertls", "no"), ("dns", server)):  # fmt: skip
            _run_resolvectl(verb, self._bridge, value)
        self._log.info("systemd-resolved sends queries for %s to %s", self._domain, server)


def _run_resolvectl(*arguments: str) -> None:
    command, failure = ("resolvectl", *arguments), "unable to configure systemd-resolved"
    # With this variable, the program would report its own exit as the router's.
    environment = {name: value for name, value in os.environ.items() if name != "NOTIFY_SOCKET"}
    with as_host_error(failure, subprocess.SubprocessError):
        result = subprocess.run(command, capture_output=True, env=environment, timeout=_TIMEOUT_S, check=False)
    if result.returncode:
        raise HostError(f"{failure}: {result.stderr.decode(errors='replace').strip()}")
