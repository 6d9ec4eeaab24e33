"""Finds the mesh networks of the local container that sent a DNS query, by any of its addresses.

A Docker container sends queries from its address on Docker's bridge, which the next container gets moments after it
ends. So every change of this host's interfaces invalidates the last scan, and a query whose response depends on the
client waits for the next one. Scans run only on demand, in a thread.
"""

import asyncio
import logging
from collections import Counter
from collections.abc import Callable
from functools import partial

from dns.reachability import UNKNOWN_SCOPE, Scope, make_scope
from linux.netlink.peer_addresses import list_peer_addresses
from linux.netlink.rtnetlink.events import watch_interfaces
from linux.netlink.session import Session
from weave_py.runtime.timing import TIMING
from weave_py.runtime.waiting import watch_readable

_DNS_SCOPE_REFRESH_S = 5.0  # the host is not notified when an address changes inside a container
# Past this limit a query is answered from the previous scan.
_MAX_WAITING_QUERIES = 1000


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


class ContainerNetworks:
    """`dns.interfaces.ClientNetworks` for the containers on one bridge. It works while `run` does."""

    def __init__(self, bridge: str, log: logging.Logger) -> None:
        self._bridge = bridge
        self._log = log
        self._loop = asyncio.get_running_loop()
        self._scopes: dict[bytes, Scope] = {}
        # Whether the last scan is complete and up to date, and whether an interface changed since it began.
        self._current = self._changed = False
        self._refresh_at = 0.0
        self._scan_due = asyncio.Event()
        self._waiting: dict[Callable[[Scope], None], tuple[bytes, asyncio.TimerHandle]] = {}

    def get_scope(self, client: bytes) -> Scope | None:
        if not self._current:
            return None
        if self._loop.time() >= self._refresh_at:
            self._scan_due.set()
        return self._scopes.get(client, UNKNOWN_SCOPE)

    def request_scope(self, client: bytes, done: Callable[[Scope], None]) -> None:
        if len(self._waiting) >= _MAX_WAITING_QUERIES:
            done(self._scopes.get(client, UNKNOWN_SCOPE))
            return
        self._waiting[done] = client, self._loop.call_later(TIMING.dns_scope_timeout, self._release_query, done)
        self._scan_due.set()

    def _release_query(self, done: Callable[[Scope], None]) -> None:
        if done in self._waiting:
            client, timer = self._waiting.pop(done)
            timer.cancel()
            done(self._scopes.get(client, UNKNOWN_SCOPE))

    async def run(self) -> None:
        """Scan whenever a query needs it, until cancelled."""
        while True:
            await self._scan_due.wait()
            with (
                watch_interfaces() as changes,
                watch_readable(changes.fileno(), partial(self._invalidate_scan, changes)),
            ):
                try:
                    await self._scan_until_change()
                finally:
                    self._current = False

    async def _scan_until_change(self) -> None:
        self._changed = False
        while not self._changed:
            # A query that arrives during the scan may come from a container that the scan missed.
            waiting, began = list(self._waiting), self._loop.time()
            try:
                self._scopes = await asyncio.to_thread(scan_scopes, self._bridge)
            except OSError as error:
                self._scopes = {}
                self._log.warning("unable to read containers' networks, so responses have all addresses: %s", error)
            self._current = not self._changed
            self._refresh_at = self._loop.time() + _DNS_SCOPE_REFRESH_S
            self._scan_due.clear()
            for done in list(self._waiting) if self._current else waiting:
                self._release_query(done)
            # Rate limit: a container that keeps toggling its link gets at most a third of a CPU.
            await asyncio.sleep(2 * (self._loop.time() - began))
            if not self._waiting:
                await self._scan_due.wait()
        self._scan_due.set()

    def _invalidate_scan(self, changes: Session) -> None:
        """The first notification is enough, so further ones are not read."""
        self._loop.remove_reader(changes.fileno())
        self._changed, self._current = True, False
