"""Reconciles address leases and DNS records with the containers on this host's bridge, at the start and periodically.

A DNS record never outlives its address. Whatever ends a lease, IPAM commits that. The commit deletes the address's
stored records, and `IpamComponent.remove_names` withdraws them from the mesh before the address can get a new holder.
The scan of containers removes records earlier than that, and also those of addresses without a lease.

An address that a container has at the start without a lease, such as one of keepalived, is *adopted*. Nobody will
release that lease, so it ends when the container no longer has the address.
"""

import asyncio
import functools
import logging
from collections.abc import Iterable, Mapping, Sequence
from ipaddress import IPv6Address, ip_address, ip_interface
from typing import TYPE_CHECKING

from linux.errors import HostError
from weave_py.daemon.component import Component
from weave_py.daemon.components.ipam import IpamComponent
from weave_py.daemon.components.stale_state import Record, find_stale_leases, find_stale_names
from weave_py.daemon.errors import StartError
from weave_py.daemon.takeover import list_lease_mismatches
from weave_py.daemon.timing import TIMING
from weave_py.daemon.waiting import repeat
from weave_py.host.containers import discovery
from weave_py.host.containers.discovery import EXPOSED, AttachedContainer, list_identifiers, list_undiscovered_ports
from weave_py.ipam.inet6 import extract_ipv4, ring_cidrs
from weave_py.ipam.interfaces import Address, Cidr, IpamError, JournalError
from weave_py.ipam.service import Ipam
from weave_py.store.store import Store, StoreError

if TYPE_CHECKING:
    from dns.service import NameService

_Leases = Sequence[tuple[str, Address]]


class LocalContainers(Component):
    """The containers on `bridge`. `ipam` and `dns` are None if they are switched off."""

    name = "containers"

    def __init__(
        self,
        bridge: str,
        proc: str,
        store: Store,
        ipam: IpamComponent | None,
        dns: "NameService | None",
        log: logging.Logger,
    ) -> None:
        self._bridge = bridge
        self._proc = proc
        self._store = store
        self._ipam = ipam
        self._dns = dns
        self._log = log
        # The containers on the bridge at the last scan, and other containers whose records must end with them.
        self._attached: set[str] = set()
        self._watched: set[str] = set()
        # The holders of adopted addresses, here and in the store, and those addresses that the last scan missed.
        self._adopted: dict[str, str] = {}
        self._stored_adopted: dict[str, str] = {}
        self._unused: set[str] = set()

    async def load(self) -> None:
        """Load records and leases, and correct them before any peer or client sees them."""
        try:
            # Records come first, since IPAM's first commit may remove some.
            if self._dns is not None:
                await self._dns.start(None)
            if self._ipam is not None:
                await self._ipam.restore_ring()
                self._stored_adopted = self._store.adopted_addresses()
                self._adopted = dict(self._stored_adopted)
            if self._ipam is not None or self._dns is not None:
                await self._adopt_containers()
        except (JournalError, IpamError, StoreError) as error:
            raise StartError(str(error)) from error

    async def run(self) -> None:
        await asyncio.sleep(TIMING.startup_deferral)
        await repeat(self._scan_containers, lambda: TIMING.container_scan, self._log)

    async def _adopt_containers(self) -> None:
        ipam, dns = self._ipam, self._dns
        owned = {} if ipam is None else dict(ipam.service.owned())
        records = [] if dns is None else dns.own_names()
        # Most starts find no mismatch and need not read every process.
        namespaces = functools.cache(lambda: list_identifiers(self._proc))

        def identifiers_at(path: str) -> set[str]:
            return namespaces().get(path, set())

        def compare() -> tuple[list[AttachedContainer], bool, _Leases, list[Record]]:
            attached = discovery.scan_bridge(self._bridge, self._proc)
            leases = [] if ipam is None else find_stale_leases(owned, attached, ipam.service.universe, identifiers_at)
            complete = bool(records) and not list_undiscovered_ports(self._bridge, attached)
            return attached, complete, leases, find_stale_names(records, owned, attached, identifiers_at)

        try:
            attached, complete, stale_leases, stale_records = await asyncio.to_thread(compare)
        except HostError as error:
            self._log.error("%s; the addresses of containers on this host are not claimed", error)
            return
        self._attached = {container.ident for container in attached} - {EXPOSED}
        for ident, address in stale_leases:
            self._log.warning("%s no longer holds %s: the stored state is older than the bridge", ident, address)
        if ipam is not None:
            self._claim_addresses(ipam.service, attached, stale_leases)
            # These records must not wait for a commit, which fails on a full disk.
            ipam.remove_names(address for _, address in stale_leases)
        if dns is not None:
            for hostname, container, text in stale_records:
                dns.delete(hostname=hostname, container=container, address=text)
            if complete:
                dns.reconcile(self._attached, _format_addresses(_index_addresses(attached)))

    def _claim_addresses(self, ipam: Ipam, attached: Sequence[AttachedContainer], stale: _Leases) -> None:
        """Claim the addresses that containers already have, whatever is stored."""
        if self._store.imported is not None:
            for line in list_lease_mismatches(self._store.owned(), attached):
                self._log.warning("Taken over: %s", line)
        claims = [
            (container.ident, Cidr.parse(text), container.ident != EXPOSED)
            for container in attached
            for text in ring_cidrs(container.cidrs, ipam.universe)
        ]
        if claims:
            self._log.info("Claiming %d addresses that are in use on this host", len(claims))
        leased = {cidr.addr for lease in ipam.owned().values() for cidr in lease.cidrs}
        leased -= {address for _, address in stale}
        self._adopted |= {
            str(cidr.addr): ident for ident, cidr, is_container in claims if is_container and cidr.addr not in leased
        }
        self._store_adopted()
        ipam.claim_addresses_in_use(claims, stale)

    def _release_unused(self, ipam: Ipam, live: Mapping[str, list[Address]]) -> None:
        """End the adopted leases whose containers run, but were without the address in two scans in a row."""
        in_use, missed_before = _format_addresses(live), self._unused
        self._adopted = {
            text: ident for text, ident in self._adopted.items() if ipam.is_claimed(ident, ip_address(text))
        }
        self._unused = {text for text, ident in self._adopted.items() if ident in live and text not in in_use}
        for text in self._unused & missed_before:
            self._log.info("Releasing %s: %s no longer has it", text, self._adopted[text])
            ipam.withdraw_claim(self._adopted[text], ip_address(text))
        self._store_adopted()

    def _store_adopted(self) -> None:
        """Store the adopted addresses, which the next start could not tell from others. Each scan tries again."""
        if self._adopted != self._stored_adopted:
            try:
                self._store.set_adopted_addresses(self._adopted)
                self._stored_adopted = dict(self._adopted)
            except StoreError as error:
                self._log.error("%s; the adopted addresses are not stored, trying again", error)

    async def _scan_containers(self) -> None:
        """Free the addresses and remove the records of containers that are gone, and adapt ports to nested bridges."""
        dns = self._dns
        if dns is not None:
            self._watched |= dns.watched
            dns.watched.clear()
        attached = await asyncio.to_thread(discovery.scan_bridge, self._bridge, self._proc)
        await asyncio.to_thread(discovery.disable_hairpin, attached)
        live = _index_addresses(attached)
        # A port whose namespace is not visible may belong to any container, so none counts as gone.
        if await asyncio.to_thread(list_undiscovered_ports, self._bridge, attached):
            if self._ipam is not None:
                self._ipam.service.confirm_holders(live)
            return
        if self._ipam is not None:
            self._ipam.service.reconcile(live)
            self._release_unused(self._ipam.service, live)
        containers = live.keys() - {EXPOSED}
        if dns is not None:
            gone = (self._attached - containers) | await self._find_ended(dns, live)
            # A container that registered a name during this scan may be newer than the scan.
            for ident in gone - dns.watched:
                dns.container_died(ident)
            dns.reconcile(containers, _format_addresses(live))
        self._attached = containers

    async def _find_ended(self, dns: "NameService", live: Mapping[str, list[Address]]) -> set[str]:
        """Return the watched containers that no longer exist. One that is not on the bridge may still run."""
        self._watched -= live.keys()
        if self._watched:
            self._watched &= {container for _, container, _ in dns.own_names()}
        if not self._watched:
            return set()
        existing = set().union(*(await asyncio.to_thread(list_identifiers, self._proc)).values())
        # A holder whose address is in use exists, even under an identifier that no scan returns.
        in_use, owned = _format_addresses(live), {} if self._ipam is None else self._ipam.service.owned()
        existing.update(ident for ident, lease in owned.items() if any(str(c.addr) in in_use for c in lease.cidrs))
        return self._watched - existing


def _index_addresses(attached: Iterable[AttachedContainer]) -> dict[str, list[Address]]:
    live: dict[str, list[Address]] = {}
    for container in attached:
        addresses = [ip_interface(text).ip for text in container.cidrs]
        # A container may hold an address of the ring through its IPv6 address alone.
        addresses += [extract_ipv4(address) for address in addresses if isinstance(address, IPv6Address)]
        live.setdefault(container.ident, []).extend(addresses)
    return live


def _format_addresses(live: Mapping[str, list[Address]]) -> set[str]:
    return {str(address) for addresses in live.values() for address in addresses}
