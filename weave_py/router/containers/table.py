"""The table of this host's endpoints, through which every party attaches containers and gives up their addresses.

An attach has three steps. `open_request` names the holder. IPAM then leases addresses, each of which enters the record
before the commit, so that both are stored together. `close_request` names the port.

An event changes a record, the container's ports are read, and `reconcile` decides what ends. It does not cover a new
container that takes an identifier (`holders`) or an address outside the range, or outdated state (`importing`).
Use the table on the event loop only.
"""

import asyncio
import logging
import math
import time
from collections.abc import Callable, Collection, Iterable, Sequence
from ipaddress import ip_interface

from weave_py.router.bridge.ports.identity import Identity, search_ended_namespaces
from weave_py.router.containers.effects import LeasesAndNames
from weave_py.router.containers.host_reader import HostReader, Reading
from weave_py.router.containers.problems import ADDRESSES_UNSTORED
from weave_py.router.containers.reconcile import (
    RELEASE_DELAY_S,
    DeletePort,
    Observation,
    Occasion,
    Port,
    drop_released,
    reconcile,
)
from weave_py.router.containers.records import Changes, Records
from weave_py.shared.ipam.interfaces import EXPOSED, Address
from weave_py.shared.runtime.problems import Problem
from weave_py.shared.runtime.timing import TIMING
from weave_py.shared.store.endpoint import (
    ATTACHED_KINDS,
    ENDED,
    FLOATING_PORT,
    HOST_PORT,
    NO_PORT,
    OTHER_DRIVERS,
    Endpoint,
    Kind,
)
from weave_py.shared.store.endpoint_rows import EndpointRows
from weave_py.shared.store.file import StoreError


class EndpointTable:
    """The endpoints of one bridge.

    `is_own_address` returns whether an address on the bridge is ours or another program's. `list_restored` returns
    the addresses that the router keeps there, even if they are missing at the moment.
    """

    def __init__(
        self,
        rows: EndpointRows,
        leases: LeasesAndNames,
        host: HostReader,
        log: logging.Logger,
        *,
        is_own_address: Callable[[Address], bool] = lambda address: False,
        list_restored: Callable[[], Iterable[Address]] = tuple,
        clock: Callable[[], float] = time.monotonic,
    ) -> None:
        self.records = Records(rows.stage)
        self.leases = leases
        self.host = host
        self.clock = clock
        self._rows = rows
        self._log = log
        self._is_own_address = is_own_address
        self._list_restored = list_restored
        self._other_drivers = Port()
        self._unstored = Problem(ADDRESSES_UNSTORED, log, "containers'", threshold=3)
        if leases.ipam is not None:
            leases.ipam.on_granted = self.record_grant
            leases.ipam.on_stored = self._forget_released
            leases.ipam.find_yielding_holder = self._find_yielding_holder
            leases.ipam.find_expiry = self._find_expiry

    # --- attaching ---

    def open_request(
        self, kind: Kind, identity: Identity, *, network: str | None = None, timeout: float = math.inf
    ) -> int:
        """Begin an attach, and return the request's number. It ends by `close_request`, or after `timeout` seconds."""
        candidates = self.records.of_holder(identity.holder, *(ATTACHED_KINDS if kind in ATTACHED_KINDS else [kind]))
        current = (one for one in candidates if (one.has_port or one.requests) and one.port != FLOATING_PORT)
        if record := next((one for one in current if one.namespace in ("", identity.cookie) or kind is Kind.CNI), None):
            # `weave attach` may add an address to the interface of WEAVE_CIDR, which still ends with its container.
            record = record._replace(
                kind=kind if kind is Kind.WEAVE_CIDR else record.kind, process=identity.process or record.process
            )
        else:
            ended = next((one for one in candidates if not (one.has_port or one.requests)), None)
            record = (ended or self.records.draft(kind, identity.holder))._replace(
                kind=kind, process=identity.process, network=network
            )
        number = self.records.take_number()
        requests = {**record.requests, number: self.clock() + timeout}
        self.records.put(record._replace(namespace=identity.cookie, requests=requests))
        return number

    def close_request(self, holder: str, number: int, port: int = NO_PORT, *, network: str | None = None) -> None:
        """End an attach, which has succeeded if it has a port. If the request has expired, the port is imported."""
        record = next((one for one in self.records.of_holder(holder) if number in one.requests), None)
        if record is None:
            return
        previous = record.granted - record.pending
        requests = {key: deadline for key, deadline in record.requests.items() if key != number}
        record = record._replace(requests=requests, pending=record.pending if requests else frozenset())
        if port > 0 and record.kind is not Kind.BRIDGE:
            # From now on the names end with the port, which an import may have seen before it was complete.
            imported = [] if port == record.port else self.records.at_port(port)
            for other in (*imported, *self.records.of_holder(holder, Kind.UNATTACHED)):
                if not (other.addresses or other.requests):
                    self.records.remove(other)
            if previous and not record.has_port and record.kind in ATTACHED_KINDS:
                # The container has returned without these addresses, so their names must end.
                self.records.put(self.records.draft(record.kind, holder)._replace(port=ENDED, granted=previous))
                record = record.without(previous)
            record = record._replace(port=port, network=network, absent_since=None)
        self.records.put(record)

    def record_grant(self, holder: str, address: Address, is_container: bool) -> None:
        """Enter an address that IPAM has just leased or confirmed. `is_container` is the flag of that request."""
        records = self.records.of_holder(holder)
        # CNI and `weave attach` may share a holder, and only the latter sets the flag.
        requesters = ATTACHED_KINDS if is_container else (Kind.CNI, Kind.BRIDGE)
        request = next((one for one in records if one.requests and one.kind in requesters), None)
        owner = next((one for one in records if address in one.addresses and _keeps_addresses(one)), None)
        if request is not None:
            request = request._replace(pending=request.pending | {address})
            # A lease that a client has reserved under the container's identifier lasts until it is given up.
            ends_with_port = request.kind is Kind.CNI or (is_container and self.leases.owned()[holder].is_container)
            if ends_with_port and (owner is None or owner.id == request.id):
                self.records.grant(request, frozenset([address]))
            else:
                self.records.put(request)
        elif owner is None:
            self.record_container_lease(holder, renewed=[address])
        for record in self.records.of_holder(holder):
            # The holder has returned, so its delay begins anew.
            since = None if record.absent_since is None else self.clock()
            self.records.put(record._replace(absent_since=since, releasing=record.releasing - {address}))

    def record_container_lease(self, holder: str, renewed: Iterable[Address] = ()) -> None:
        """If a lease ends with its container, let a record of the API follow its addresses that have no record."""
        lease, records = self.leases.owned().get(holder), self.records.of_holder(holder)
        if lease is None or not lease.is_container or holder.startswith("weave:"):
            return
        if addresses := self.leases.list_leased(holder).difference(*(one.addresses for one in records)).union(renewed):
            record = next((one for one in records if one.kind is Kind.API), None)
            self.records.grant(record or self.records.draft(Kind.API, holder), addresses)

    def set_addresses_of_other_drivers(self, addresses: Iterable[Address]) -> None:
        """Take the mesh's addresses in networks of Docker's other drivers, which have no port on the bridge."""
        self._other_drivers = Port(addresses=frozenset(addresses))

    # --- detaching ---

    def mark_ended(self, holder: str, kind: Kind) -> None:
        """Record that a runtime has ended an endpoint, and cancel the requests for which its holder waits."""
        for record in self.records.of_holder(holder, kind):
            self.records.put(record._replace(port=ENDED))
        if self.leases.ipam is not None:
            self.leases.ipam.cancel_requests(holder)

    async def release(self, holder: str, addresses: Collection[Address] | None = None) -> None:
        """Give up addresses, by default a holder's own. Unused ones are durably free on return. Raises IpamError."""
        if self.leases.ipam is None:
            return
        remaining = self._list_unshared(holder) if addresses is None else frozenset(addresses)
        for record in self.records.of_holder(holder):
            if record.port != FLOATING_PORT:
                own = remaining if record.port == HOST_PORT else remaining & record.addresses
                self.records.put(record._replace(releasing=record.releasing | own))
                remaining -= own
        if remaining:
            self.records.put(self.records.draft(Kind.API, holder)._replace(releasing=remaining))
        await self.refresh(holder)
        await self.leases.ipam.await_commit()
        await self.refresh(holder)

    def _list_unshared(self, holder: str) -> frozenset[Address]:
        """Return a holder's addresses, except floating ones for which another container has a name.

        That container may have the address now, which only a periodic run sees. A pod has no floating address.
        """
        records = () if self.host.is_node else self.records.of_holder(holder)
        shared = {ip for one in records for ip in one.adopted if self.leases.list_containers_at(ip) - {one.container}}
        return self.leases.list_leased(holder) - shared

    async def detach_lingering(self, holder: str, *visible: str) -> None:
        """Delete a holder's ports whose namespaces only closing sockets keep alive. Raises OSError.

        If the router does not find the namespaces with the cookies `visible`, it lacks the host's mounts and refrains.
        """
        for record in self.records.of_holder(holder, *ATTACHED_KINDS):
            if record.has_port and record.namespace not in ("", *visible):
                ended = await asyncio.to_thread(search_ended_namespaces, (record.namespace, *visible), self.host.proc)
                if ended == {record.namespace} and await self._delete_port(record.port):
                    await self.refresh(holder)

    async def is_expiring(self, address: Address) -> bool:
        """Whether a leased address has lost its interface, and will be released for that reason."""
        holder = self.leases.find_holder(address)
        if holder is None or self.host.is_node:
            return False
        await self.refresh(holder)
        records = self.records.of_holder(holder)
        return any(address in one.addresses for one in records) and not any(one.has_port for one in records)

    async def _find_expiry(self, address: Address) -> float | None:
        """Return the seconds within which an expiring address is released; None for any other."""
        holder = self.leases.find_holder(address) or ""
        # A client of the API may not have created its container's port yet.
        had_port = any(one.has_port or one.port == ENDED for one in self.records.of_holder(holder))
        if not (had_port and await self.is_expiring(address)):
            return None
        records = self.records.of_holder(holder)
        if any(record.requests for record in records):
            return None
        # Only a periodic run ends a delay, and the next one begins a delay that has not begun.
        now, period = self.clock(), TIMING.container_scan
        began = max((now + period if one.absent_since is None else one.absent_since for one in records), default=now)
        return max(0.0, began + RELEASE_DELAY_S - now) + period

    def _forget_released(self, holders: Collection[str], released: Collection[Address]) -> None:
        self.records.note_releases(released)
        for holder in holders:
            for record in self.records.of_holder(holder):
                self.records.put(drop_released(record, self.leases))

    def _find_yielding_holder(self, ident: str, address: Address) -> str | None:
        """Return the holder that loses an address to a claim.

        `weave expose` takes over what another program has added to the bridge. Outside the range, where only the user
        chooses addresses, an ended container's address is available at once.
        """
        if ident == EXPOSED and any(address in record.adopted for record in self.records.at_port(FLOATING_PORT)):
            return str(address)
        ipam, holder = self.leases.ipam, self.leases.find_holder(address)
        if ipam is None or holder is None or holder == ident or ipam.universe.contains(address):
            return None
        records = self.records.of_holder(holder)
        ended = ((one.port == ENDED or one.absent_since is not None) and not one.requests for one in records)
        has_ended = bool(records) and all(ended)
        return holder if has_ended and ipam.owned()[holder].is_container else None

    # --- reconciling ---

    async def refresh(self, holder: str) -> None:
        """Read what one container's records refer to, and reconcile them."""
        while records := self.records.of_container(holder):
            reading = Reading({})
            with self.records.collect_changes() as changes:
                if any(record.has_port or record.is_running for record in records):
                    reading = await asyncio.to_thread(self.host.read_records, records)
            if not changes.affect(holder):
                seen = self.observe(reading, Occasion.EVENT, changes)
                if not await self.apply(self.records.of_container(holder), seen):
                    return

    def observe(self, reading: Reading, occasion: Occasion, changes: Changes) -> Observation:
        """Complete a reading with what only the event loop knows."""
        ports = reading.ports | self._split_bridge(reading.bridge, occasion)
        # The engine gives up an address before its list of endpoints is read again.
        ports[OTHER_DRIVERS] = Port() if occasion is Occasion.EVENT else self._other_drivers
        for index, port in ports.items() if changes.released else ():
            if port is not None:
                ports[index] = port._replace(cidrs=tuple(one for one in port.cidrs if one.addr not in changes.released))
        outdated = {record.id for container in changes.containers for record in self.records.of_container(container)}
        return Observation(occasion, ports, reading.ended, outdated, reading.restarted)

    async def apply(self, records: Sequence[Endpoint], seen: Observation) -> bool:
        """Reconcile these records, and carry out the actions. Returns whether a port was deleted."""
        remaining, actions = reconcile(records, self.leases, seen, self.clock(), is_node=self.host.is_node)
        by_id = {record.id: record for record in remaining}
        for record in records:
            if record.id in by_id:
                self.records.put(by_id[record.id])
            else:
                self.records.remove(record)
        for action in actions:
            if not isinstance(action, DeletePort):
                self.leases.apply(action)
        return any([await self._delete_port(action.port) for action in actions if isinstance(action, DeletePort)])

    async def commit(self) -> None:
        """Store the changed records now. After an error, which becomes a problem, the next commit includes them."""
        with self._unstored.catch_errors(StoreError):
            if self._rows.has_changes:
                await asyncio.to_thread(self._rows.commit)

    def _split_bridge(self, cidrs: Sequence[str] | None, occasion: Occasion) -> dict[int, Port | None]:
        """Divide the bridge's addresses. Another program's must not become the host's, which the router restores."""
        if cidrs is None:
            return {HOST_PORT: None, FLOATING_PORT: None}
        # The host's IPv6 addresses keep no lease: the router derived them, perhaps from an address that has left.
        kept = [cidr for cidr in cidrs if ":" not in cidr or not self._is_own_address(ip_interface(cidr).ip)]
        port = self.host.build_port(cidrs if occasion is Occasion.START else kept)
        own = tuple(cidr for cidr in port.cidrs if self._is_own_address(cidr.addr))
        addresses = port.addresses.union(self._list_restored() if occasion is Occasion.EVENT else ())
        return {
            HOST_PORT: Port(own, addresses),
            FLOATING_PORT: Port(tuple(one for one in port.cidrs if one not in own)),
        }

    async def _delete_port(self, index: int) -> bool:
        try:
            await asyncio.to_thread(self.host.delete_port, index)
        except OSError as error:
            self._log.warning("unable to detach a container that has ended: %s", error)
            return False
        return True


def _keeps_addresses(record: Endpoint) -> bool:
    """Whether a record keeps an address that its holder requests again. An ended one hands it to the new request."""
    return record.is_running or bool(record.requests) or record.kind is Kind.CNI
