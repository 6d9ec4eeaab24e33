"""Makes the router systemd-resolved's server for the mesh's domain, and lets the host search for other hosts in it.

The settings belong to the bridge, and end with it. So they are repeated for a new bridge, and for a new process of
systemd-resolved. Besides the domain, systemd-resolved sends a link's server the reverse lookups for its subnets, and
queries for top-level domains. It therefore gets a socket of its own, from which nothing is forwarded back to it.
Source: resolvectl(1); systemd-resolved.service(8), "Protocols and routing".
"""

import asyncio
import contextlib
import logging
import socket
from collections.abc import Sequence

from dns.interfaces import HOSTS_LABEL
from dns.listener import Listener
from dns.service import NameService
from linux.errors import HostError, as_host_error
from weave_py.router.bridge.firewall.dns_port import SERVER_PORT
from weave_py.router.names.host_resolver import identify_resolved, is_resolved_listening, run_resolvectl
from weave_py.router.names.sockets import list_waiting_hosts
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING

# The port is privileged, so that no user can answer in place of a stopped router.
_ADDRESS = "127.0.0.1", SERVER_PORT
_SERVER = "{}:{}".format(*_ADDRESS)
_POLL_S = 2.0
# A systemd-resolved that hangs delays the router's start no longer than this.
_START_TIMEOUT_S = 3.0


class ResolvedLink:
    """Keeps the bridge's DNS settings in systemd-resolved."""

    def __init__(self, bridge: str, domain: str, names: NameService, log: logging.Logger) -> None:
        self._bridge, self._domain, self._names, self._log = bridge, domain, names, log
        self._listener: Listener | None = None
        self._applied: object = None

    async def start(self) -> None:
        """Configure a new bridge before the services start that wait for the router. `run` reports any failure."""
        # After a restart the settings are still there, and queries are waiting.
        if _ADDRESS[0] not in list_waiting_hosts(SERVER_PORT):
            with contextlib.suppress(HostError, OSError):
                await asyncio.wait_for(self._update_link(), _START_TIMEOUT_S)

    async def run(self) -> None:
        link = Reconciler("dns-resolved", self._update_link, self._log, interval=_POLL_S, retry=TIMING.dns_retry)
        self._names.on_zones_changed = link.wake
        try:
            await link.run()
        finally:
            if self._listener is not None:
                self._listener.close()
                self._listener = None

    async def _update_link(self) -> None:
        if (resolved := identify_resolved()) is None:
            return
        if self._listener is None:
            with as_host_error(f"unable to listen for systemd-resolved on {_SERVER}"):
                self._listener = await self._names.serve_resolver(_ADDRESS)
        wanted = resolved, socket.if_nametoindex(self._bridge), (domains := sorted(self._names.routed_domains))
        if wanted != self._applied and is_resolved_listening():
            await asyncio.to_thread(self._configure_link, domains)
            self._applied = wanted

    def _configure_link(self, routed: Sequence[str]) -> None:
        # The server comes last: without the domain, it would get all queries.
        for verb, *values in (
            ("domain", f"~{self._domain}", f"{HOSTS_LABEL}.{self._domain}", *(f"~{each}." for each in routed)),
            ("default-route", "no"),
            # LLMNR would send each short name to all members, and accept any container's answer.
            ("llmnr", "no"),
            ("dnssec", "no"),
            ("dnsovertls", "no"),
            ("dns", _SERVER),
        ):
            run_resolvectl(verb, self._bridge, *values)
        self._log.info("systemd-resolved sends queries for %s to %s", self._domain, _SERVER)
