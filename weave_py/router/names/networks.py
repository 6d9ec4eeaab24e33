"""Finds the mesh networks of the local container that sent a DNS query, by any of its addresses.

A Docker container sends queries from its address on Docker's bridge, which the next container gets moments after it
ends. So every change of this host's interfaces invalidates the last scan, and a query whose response depends on the
client waits for the next one. Scans run only on demand, in a thread.
"""

import asyncio
import contextlib
import logging
import math
from collections import Counter
from collections.abc import Callable

from dns.reachability import UNKNOWN_SCOPE, Scope, make_scope
from linux.netlink.peer_addresses import list_peer_addresses
from linux.netlink.rtnetlink.events import parse_link_event
from linux.netlink.session import Notification
from weave_py.router.bridge.host_model import HostModel
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING

_DNS_SCOPE_REFRESH_S = 5.0  # the host is not notified when an address changes inside a container
# Past this limit a query is answered from the previous scan.
_MAX_WAITING_QUERIES = 1000
# For this long after an interface has come up, a client may be a new container, which the previous scan misjudges.
_ARRIVAL_S = 5.0
# At other times a query waits only this long, since a scan waits for as long as the kernel removes ports.
_SHORT_WAIT_S = 0.15


def scan_scopes(bridge: str) -> dict[bytes, Scope]:
    """Return the scope of each container on the bridge, by each of its packed addresses. Raises OSError."""
    scopes: dict[bytes, Scope] = {}
    holders: Counter[bytes] = Counter()
    for addresses in list_peer_addresses(bridge):
        scope = make_scope(address.cidr.network for address in addresses if address.on_bridge)
        own = {address.cidr.packed: scope for address in addresses}
        scopes |= own
        holders.update(own.keys())
    # An address that two containers have identifies neither.
    return {address: scope for address, scope in scopes.items() if holders[address] == 1}


def _has_come_up(event: Notification) -> bool:
    link = parse_link_event(event)
    return link is not None and link.toggled and link.up


class ContainerNetworks:
    """The networks of the containers on one bridge (`dns.interfaces.ClientNetworks`). It works while `run` does."""

    def __init__(self, bridge: str, host: HostModel, log: logging.Logger) -> None:
        self._host = host
        self._bridge = bridge
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._scopes: dict[bytes, Scope] = {}
        # Whether the last scan is complete and up to date, and whether an interface changed since it began.
        self._current = self._changed = False
        self._refresh_at = 0.0
        self._arrived_at = -math.inf
        self._scans = Reconciler("dns-scopes", self._scan_containers, log, retry=TIMING.dns_retry)
        self._observation = contextlib.ExitStack()
        self._waiting: dict[Callable[[Scope], None], tuple[bytes, asyncio.TimerHandle]] = {}

    def get_scope(self, client: bytes) -> Scope | None:
        if not self._current:
            return None
        if self._loop.time() >= self._refresh_at:
            self._scans.wake()
        return self._scopes.get(client, UNKNOWN_SCOPE)

    def request_scope(self, client: bytes, done: Callable[[Scope], None]) -> None:
        if len(self._waiting) >= _MAX_WAITING_QUERIES:
            done(self._scopes.get(client, UNKNOWN_SCOPE))
            return
        self._waiting[done] = client, self._loop.call_later(_SHORT_WAIT_S, self._end_short_wait, done)
        self._scans.wake()

    def _end_short_wait(self, done: Callable[[Scope], None]) -> None:
        if self._loop.time() - self._arrived_at < _ARRIVAL_S:
            timer = self._loop.call_later(TIMING.dns_scope_timeout - _SHORT_WAIT_S, self._release_query, done)
            self._waiting[done] = self._waiting[done][0], timer
        else:
            self._release_query(done)

    def _record_arrival(self, events: list[Notification]) -> None:
        self._arrived_at = self._loop.time()

    def _release_query(self, done: Callable[[Scope], None]) -> None:
        if done in self._waiting:
            client, timer = self._waiting.pop(done)
            timer.cancel()
            done(self._scopes.get(client, UNKNOWN_SCOPE))

    async def run(self) -> None:
        """Scan whenever a query needs it, until cancelled."""
        try:
            with self._host.observe(self._record_arrival, _has_come_up):
                await self._scans.run()
        finally:
            self._invalidate_scan()

    async def _scan_containers(self) -> None:
        # A query that arrives during the scan may come from a container that the scan missed.
        waiting, began = list(self._waiting), self._loop.time()
        if not (waiting or (self._current and began >= self._refresh_at)):
            return
        if not self._current:
            self._changed = False
            self._observation.enter_context(self._host.observe(lambda events: self._invalidate_scan(), prompt=True))
        try:
            self._scopes = await asyncio.to_thread(scan_scopes, self._bridge)
        except OSError as error:
            self._scopes = {}
            self._log.warning("unable to read containers' networks, so responses have all addresses: %s", error)
        self._current = not self._changed
        self._refresh_at = self._loop.time() + _DNS_SCOPE_REFRESH_S
        for done in list(self._waiting) if self._current else waiting:
            self._release_query(done)
        # Rate limit: a container that keeps toggling its link gets at most a third of a CPU.
        await asyncio.sleep(2 * (self._loop.time() - began))

    def _invalidate_scan(self) -> None:
        """Mark the scan as outdated. The first notification is enough, so further ones are not observed."""
        self._observation.close()
        self._changed, self._current = True, False
