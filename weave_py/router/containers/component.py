"""Runs the table of endpoints: restores it at the start, reconciles all of it periodically, and stores it."""

import asyncio
import logging
from collections.abc import Awaitable, Callable, Iterable
from typing import TYPE_CHECKING

from weave_py.router.bridge.ports.identity import read_own_cookie
from weave_py.router.bridge.ports.owners import HolderKind, classify_holder
from weave_py.router.containers.holders import Holders
from weave_py.router.containers.importing import PortImport
from weave_py.router.containers.reconcile import RELEASE_DELAY_S, Observation, Occasion, drop_released
from weave_py.router.containers.records import Changes
from weave_py.router.containers.routes import EndpointRoutes
from weave_py.router.containers.stale_state import list_lease_mismatches
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.http.messages import HttpRoutes
from weave_py.shared.ipam.interfaces import EXPOSED, Address, IpamError, JournalError
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.errors import StartError
from weave_py.shared.runtime.reconciler import Reconciler
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.endpoint import FLOATING_PORT, HOST_PORT, Endpoint, Kind
from weave_py.shared.store.store import Store, StoreError

if TYPE_CHECKING:
    from weave_py.shared.ipam.service import Ipam

# A node skips up to this many periodic runs in a row. It needs some, since not every address has a binding.
_MAX_SKIPPED_RUNS = 11
_LINK_LOCAL_PREFIX = b"\xfe\x80"


class LocalContainers(Component):
    """The containers on this host's bridge.

    `prepare` loads names and leases, and waits until the host's addresses are on the bridge. `list_bound` returns the
    packed addresses of this host's bindings.
    """

    name = "containers"

    def __init__(
        self,
        table: EndpointTable,
        store: Store,
        prepare: Callable[[], Awaitable[None]],
        log: logging.Logger,
        list_bound: Callable[[], Iterable[bytes]] = tuple,
    ) -> None:
        self._table = table
        self._records = table.records
        self._ipam, self._dns = table.leases.ipam, table.leases.dns
        self._store = store
        self._prepare = prepare
        self._log = log
        self._list_bound = list_bound
        self._holders = Holders(table)
        self._reconciler = Reconciler(self.name, self.reconcile_if_needed, log, interval=TIMING.container_scan)
        self._skippable_runs = 0
        self._is_loaded = False
        # The holders that the last run has not found, each with the time of the first such run.
        self._missing: dict[str, float] = {}
        if self._dns is not None:
            self._dns.prepare_owner, self._dns.store_owner = self._holders.prepare_name, table.commit

    def add_routes(self, routes: HttpRoutes) -> None:
        EndpointRoutes(self._table, self._holders).add_to(routes)

    async def run(self) -> None:
        await self._reconciler.run(at_once=False)

    async def stop(self) -> None:
        if self._is_loaded:
            await self._table.commit()

    # --- the start ---

    async def load(self) -> None:
        """Load records, leases and names, and correct them before any peer or client sees them."""
        try:
            await self._prepare()
            self._restore_records()
            await self._import_host()
        except (JournalError, IpamError, StoreError) as error:
            raise StartError(str(error)) from error
        except OSError as error:
            raise StartError(f"unable to read the containers on this host: {error}") from error
        self._is_loaded = True

    def _restore_records(self) -> None:
        records, leases = self._records, self._table.leases
        records.restore(self._store.endpoints.load(read_own_cookie()))
        for record in records:
            # Weave Net may have run meanwhile. If it has moved a lease, the port is imported anew.
            has_moved = any(leases.find_holder(ip) not in (None, record.holder) for ip in record.granted)
            if has_moved and record.port > 0:
                records.remove(record)
            else:
                records.put(drop_released(record, leases))
        for port in (HOST_PORT, FLOATING_PORT):
            stored = next((one for one in records.at_port(port) if one.kind is Kind.BRIDGE), None)
            record = stored or records.draft(Kind.BRIDGE, EXPOSED)._replace(port=port)
            # The lease of a presumed address must end when it leaves, or the host would choose it after a reboot.
            presumed = self._ipam.list_presumed() if self._ipam is not None and port == HOST_PORT else ()
            records.put(record._replace(adopted=record.adopted.union(presumed)))

    async def _import_host(self) -> None:
        table, changes = self._table, Changes(set(), set())
        reading = await asyncio.to_thread(table.host.read_all, list(self._records), at_start=True)
        ports = PortImport(table, reading, changes)
        ports.import_ports()
        ports.end_stale_state(self._log)
        seen = table.observe(reading, Occasion.START, changes)
        if self._ipam is not None:
            self._prepare_leases(self._ipam, seen)
            if self._store.imported is not None:
                known = (str(cidr) for port in reading.ports.values() if port for cidr in port.cidrs)
                users = [ports.found[0]._replace(ident="a container", cidrs=tuple(known)), *ports.found]
                for line in list_lease_mismatches(self._store.owned(), users):
                    self._log.warning("Taken over: %s", line)
        await table.apply(list(self._records), seen)
        if self._dns is not None and None not in reading.ports.values():
            running = {ident for one in self._records if one.is_running for ident in (one.container, one.holder)}
            # A virtual machine shows no address behind its port, and its names end with its lease.
            self._dns.reconcile(running, {*map(str, _list_used(seen)), *table.leases.list_lasting_addresses()})
        self._report_orphans(seen)

    def _prepare_leases(self, ipam: Ipam, seen: Observation) -> None:
        for holder in ipam.owned():
            self._table.record_container_lease(holder)
        in_use = {cidr.addr for port in seen.ports.values() if port for cidr in port.cidrs}
        if any(map(ipam.universe.contains, in_use.difference(ipam.list_presumed()))):
            ipam.expect_peers()

    # --- periodic runs ---

    async def reconcile_if_needed(self) -> None:
        if self._skippable_runs and self._has_only_bound_pods():
            self._skippable_runs -= 1
        else:
            self._skippable_runs = 0
            await self.reconcile_all()

    async def reconcile_all(self) -> None:
        """Read all ports, import the unknown ones, and reconcile all records. Raises OSError."""
        table = self._table
        with self._records.collect_changes() as changes:
            reading = await asyncio.to_thread(table.host.read_all, list(self._records), at_start=False)
        PortImport(table, reading, changes).import_ports()
        seen = table.observe(reading, Occasion.TIMER, changes)
        await table.apply(list(self._records), seen)
        self._report_orphans(seen)
        if table.host.is_node and not self._missing:
            self._skippable_runs = _MAX_SKIPPED_RUNS
        await table.commit()

    def _has_only_bound_pods(self) -> bool:
        """Whether the bindings, which follow notifications, show that a run would correct nothing."""
        if self._ipam is None or not all(map(_is_settled_on_node, self._records)):
            return False
        # An IPv6 address ends with the ring's address from which it is derived.
        bound = {address[-4:] for address in self._list_bound() if not address.startswith(_LINK_LOCAL_PREFIX)}
        return bound == {cidr.addr.packed for lease in self._ipam.owned().values() for cidr in lease.cidrs}

    def _report_orphans(self, seen: Observation) -> None:
        """Report the holders that are still missing when the addresses of an ended container would be released."""
        if self._ipam is None:
            return
        present, used = {one.holder for one in self._records if one.has_port or one.requests}, _list_used(seen)
        reserved = HolderKind.HOST, HolderKind.ANONYMOUS
        missing = {
            holder
            for holder, lease in self._ipam.owned().items()
            if holder not in present
            and not any(cidr.addr in used or classify_holder(holder, cidr.addr) in reserved for cidr in lease.cidrs)
        }
        now = self._table.clock()
        self._missing = {holder: self._missing.get(holder, now) for holder in missing}
        self._ipam.set_orphans(holder for holder in missing if now >= self._missing[holder] + RELEASE_DELAY_S)


def _is_settled_on_node(record: Endpoint) -> bool:
    return record.kind in (Kind.CNI, Kind.BRIDGE) and not (record.missing_since or record.claimed_at)


def _list_used(seen: Observation) -> set[Address]:
    return {address for port in seen.ports.values() if port for address in port.addresses}
