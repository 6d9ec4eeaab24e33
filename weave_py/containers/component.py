"""Reconciles address leases and DNS records with the containers on this host's bridge, at the start and periodically.

A DNS record never outlives its address. Whatever ends a lease, IPAM commits that. The commit deletes the address's
stored records, and `IpamComponent.remove_names` withdraws them from the mesh before the address can get a new holder.
The scan of containers removes records earlier than that, and also those of addresses without a lease.

An address is in use as long as the bridge or a container has it, or a port of Docker or CNI names it: a runtime may
take minutes to move the interface into its container. One that is in use without a lease, such as keepalived's, is
*adopted*. Nobody will release that lease, so it ends when the container no longer has the address, unless a DNS
record names it: a floating address comes back, and nobody would register its name again. Until its next host has
claimed it, `bound_addresses` keeps it from being allocated. What another program adds to the bridge is leased
anonymously, so that it does not become the host's own address, which the router would restore after it has moved.

A lease of CNI ends by DEL, which podman never sends after a reboot. So it also ends once the port that ADD made is
gone. On Kubernetes it does not: the kubelet always sends DEL, and until then the cluster lists the pod's address.
"""

import asyncio
import contextlib
import functools
import logging
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence, Set
from ipaddress import IPv6Address, ip_address, ip_interface
from typing import TYPE_CHECKING, NamedTuple

from linux.errors import HostError
from weave_py.bridge.ports import discovery
from weave_py.bridge.ports.discovery import EXPOSED, AttachedContainer, list_identifiers, list_undiscovered_ports
from weave_py.bridge.ports.docker_port import DockerPort
from weave_py.bridge.ports.pod_port import FIRST_INTERFACE, PodPort, derive_weave_net_port_name
from weave_py.containers.name_owners import NameOwners
from weave_py.containers.problems import ADDRESSES_UNSTORED
from weave_py.containers.stale_state import (
    RUNTIME_ID,
    Record,
    find_stale_leases,
    find_stale_names,
    find_transfers,
    list_lease_mismatches,
)
from weave_py.ipam.inet6 import extract_ipv4, ring_cidrs
from weave_py.ipam.interfaces import Address, Cidr, IpamError, JournalError, Lease
from weave_py.ipam.ranges import Subnet
from weave_py.runtime.component import Component, Tasks
from weave_py.runtime.errors import StartError
from weave_py.runtime.problems import Problem
from weave_py.runtime.reconciler import Reconciler
from weave_py.runtime.timing import TIMING
from weave_py.store.store import Store, StoreError

if TYPE_CHECKING:
    from dns.service import NameService
    from weave_py.addresses.component import IpamComponent
    from weave_py.ipam.service import Ipam

_Leases = Sequence[tuple[str, Address]]
_Claim = tuple[str, Cidr, bool]
# A container can give itself any number of addresses, and each claim may split a range of the ring.
_MAX_ADOPTED_PER_INTERFACE = 16
# A claim that the owner of the address has refused is repeated after this many scans.
_CLAIM_RETRY_SCANS = 6
# The number of scans in a row that must miss the port of a CNI lease, which leaves time for DEL.
_CNI_RELEASE_SCANS = 4
# A node skips up to this many scans in a row. It needs some, since not every address has a binding.
_MAX_SKIPPED_SCANS = 11
_LINK_LOCAL_PREFIX = b"\xfe\x80"


class _Comparison(NamedTuple):
    """What a start finds on the bridge, and the corrections of the stored state that follow from it."""

    attached: list[AttachedContainer]
    holders: list[AttachedContainer]
    transfers: dict[Address, str]
    stale_leases: _Leases
    stale_records: list[Record]
    is_complete: bool


class LocalContainers(Component):
    """The containers on `bridge`. `ipam` and `dns` are None if they are switched off. `is_node` means Kubernetes.

    `is_own_address` tells the host's addresses on the bridge from those of other programs, once `host_restored` is set.
    `list_bound` returns the packed addresses of this host's bindings.
    """

    name = "containers"

    def __init__(
        self,
        bridge: str,
        proc: str,
        store: Store,
        ipam: "IpamComponent | None",
        dns: "NameService | None",
        log: logging.Logger,
        *,
        is_node: bool = False,
        is_own_address: Callable[[Address], bool] = lambda address: False,
        host_restored: asyncio.Event | None = None,
        list_bound: Callable[[], Iterable[bytes]] = tuple,
    ) -> None:
        self._list_bound = list_bound
        self._skippable_scans = 0
        self._host_restored = host_restored
        self._is_own_address = is_own_address
        self._is_node = is_node
        self._bridge = bridge
        self._proc = proc
        self._store = store
        self._ipam = ipam
        self._dns = dns
        self._log = log
        self._unstored = Problem(ADDRESSES_UNSTORED, log, "adopted", threshold=3)
        self._names = None if dns is None else NameOwners(dns, proc, store)
        # On a node, the pods at the last scan. Only DEL ends their leases.
        self._pods: set[str] = set()
        # The holders of adopted addresses, here and in the store, and those addresses that the last scan missed.
        self._adopted: dict[str, str] = {}
        self._stored_adopted: dict[str, str] = {}
        self._unused: set[str] = set()
        # The leases that this start has moved, each with its previous and its current holder.
        self._transfers: list[tuple[Address, str | None, str]] = []
        # For each address that is in use without a lease, the number of scans that have found it so.
        self._unleased: dict[Address, int] = {}
        # For each CNI lease that has had a port, the number of scans that have missed it since; and the stored holders.
        self._cni_misses: dict[str, int] = {}
        self._stored_cni: set[str] = set()
        self._cni_writer = Reconciler("cni-holders", self._store_cni_holders, log)

    async def load(self) -> None:
        """Load records and leases, and correct them before any peer or client sees them."""
        try:
            # Records come first, since IPAM's first commit may remove some.
            if self._dns is not None:
                await self._dns.start(None)
            if self._ipam is not None:
                await self._ipam.restore_ring()
                self._ipam.service.find_yielding_holder = self._find_yielding_holder
                self._stored_adopted = self._store.adopted_addresses()
                self._adopted = dict(self._stored_adopted)
                self._stored_cni = self._store.cni_holders()
                self._cni_misses = dict.fromkeys(self._stored_cni, 0)
            if self._ipam is not None or self._dns is not None:
                # Components load concurrently, and an earlier scan would not claim the host's addresses for it.
                if self._host_restored is not None:
                    await self._host_restored.wait()
                await self._adopt_containers()
        except (JournalError, IpamError, StoreError) as error:
            raise StartError(str(error)) from error

    async def run(self) -> None:
        await asyncio.sleep(TIMING.startup_deferral)
        await Reconciler(self.name, self._scan_if_needed, self._log, interval=TIMING.container_scan).run()

    def list_tasks(self) -> Tasks:
        return {self.name: self.run, "cni-holders": self._cni_writer.run}

    async def stop(self) -> None:
        await self._store_cni_holders()
        if self._names is not None and self._names.has_new_owners:
            try:
                attached = await asyncio.to_thread(discovery.scan_bridge, self._bridge, self._proc)
                await self._names.store_new_owners(attached)
            except (HostError, OSError) as error:
                self._log.warning("%s; the next start removes the new names of unattached containers", error)

    def watch_cni_port(self, ident: str) -> None:
        """Record that a lease has got its port, which may be gone before the next scan."""
        if not self._is_node:
            self._cni_misses[ident] = 0
            self._cni_writer.wake()

    async def _adopt_containers(self) -> None:
        ipam, dns = self._ipam, self._dns
        owned = {} if ipam is None else dict(ipam.service.owned())
        try:
            found = await asyncio.to_thread(self._compare_state, owned, [] if dns is None else dns.own_names())
        except HostError as error:
            self._log.error("%s; the addresses of containers on this host are not claimed", error)
            return
        for ident, address in found.stale_leases:
            self._log.warning("%s no longer holds %s: the stored state is older than the bridge", ident, address)
        if ipam is not None:
            self._transfers = [(ip, ipam.service.find_holder(ip), ident) for ip, ident in found.transfers.items()]
            self._transfer_leases(ipam.service, _index_addresses((one.ident, one.cidrs) for one in found.attached))
            self._claim_addresses(ipam.service, found.holders, found.stale_leases)
            # These records must not wait for a commit, which fails on a full disk.
            ipam.remove_names(address for _, address in found.stale_leases)
        if dns is not None:
            for hostname, container, text in found.stale_records:
                dns.delete(hostname=hostname, container=container, address=text)
        if self._names is not None:
            await self._names.remove_ended_owners(_format_attached(found.attached), is_complete=found.is_complete)

    def _compare_state(self, owned: Mapping[str, Lease], records: Sequence[Record]) -> _Comparison:
        """Compare the stored leases and records with the bridge. Blocks. Raises HostError, StoreError."""
        attached = discovery.scan_bridge(self._bridge, self._proc)
        renamed = {} if self._names is None else self._names.restore_owners(attached)
        # Most starts find no mismatch and need not read every process.
        namespaces = functools.cache(lambda: list_identifiers(self._proc))

        def list_current(path: str) -> set[str]:
            return namespaces().get(path, set())

        def list_with_previous(path: str) -> set[str]:
            return list_current(path) | {ident for ident in renamed if renamed[ident] == path}

        universe = None if self._ipam is None else self._ipam.service.universe
        holders = [] if universe is None else self._find_holders(attached, owned, universe)
        # A deleted name keeps no lease, since the next namespace of that name would get it too.
        stale = [] if universe is None else find_stale_leases(owned, holders, universe, list_current)
        transfers, displaced = find_transfers({ip for _, ip in stale}, records, attached, list_with_previous)
        return _Comparison(
            attached,
            holders,
            transfers,
            stale_leases=[(ident, ip) for ident, ip in stale if ip not in transfers],
            stale_records=displaced + find_stale_names(records, owned, attached, list_with_previous),
            is_complete=bool(records) and not list_undiscovered_ports(self._bridge, attached),
        )

    def _transfer_leases(self, ipam: "Ipam", in_use: Mapping[str, list[Address]]) -> None:
        """Each scan repeats this, since a commit that fails on a full disk undoes it."""
        self._transfers = [(ip, old, new) for ip, old, new in self._transfers if ip in in_use.get(new, ())]
        for address, previous, ident in self._transfers:
            if ipam.find_holder(address) == previous:
                ipam.transfer_lease(address, ident)
                self._adopted[str(address)] = ident

    def _find_holders(
        self, attached: Sequence[AttachedContainer], owned: Mapping[str, Lease], universe: Subnet
    ) -> list[AttachedContainer]:
        """Return the containers with the addresses that they must hold, and note which are pods. Blocks."""
        endpoints = discovery.list_endpoints()
        pods = _index_pod_cidrs(endpoints) if self._is_node else {}
        sandboxes = _index_weave_net_sandboxes(attached, owned) if self._is_node else {}
        self._pods = {*pods, *sandboxes.values()}
        holders = []
        for found in attached:
            # Only the lease tells what Weave Net's ADD gave a pod. Its port has no anti-spoofing filter, so the
            # addresses that it has added are in use too.
            lease = owned.get(sandboxes.get(found.port, ""))
            cidrs = found.cidrs if lease is None else (*map(str, lease.cidrs), *found.cidrs)
            holders.append(found._replace(cidrs=pods.get(found.ident, cidrs)))
        return holders + _list_pods_of_other_bridges(endpoints, attached, universe)

    def _ends_with_container(self, ident: str) -> bool:
        return ident != EXPOSED and ident not in self._pods

    def _claim_addresses(self, ipam: "Ipam", attached: Sequence[AttachedContainer], stale: _Leases) -> None:
        """Claim the addresses that containers already have, whatever is stored."""
        if self._store.imported is not None:
            for line in list_lease_mismatches(self._store.owned(), attached):
                self._log.warning("Taken over: %s", line)
        # Earlier releases, when they restarted, made these leases end with their containers.
        for ident in self._pods:
            ipam.keep_until_deleted(ident)
        claims = [
            (holder, cidr, self._ends_with_container(container.ident))
            for container in attached
            for cidr in map(Cidr.parse, ring_cidrs(container.cidrs, ipam.universe))
            if (holder := self._choose_holder(container.ident, cidr.addr)) == container.ident
            or ipam.universe.contains(cidr.addr)
        ]
        if claims:
            self._log.info("Claiming %d addresses that are in use on this host", len(claims))
        allocated = {cidr.addr for _, cidr, _ in claims}.difference(ipam.list_presumed())
        if any(map(ipam.universe.contains, allocated)):
            ipam.expect_peers()
        self._submit_claims(ipam, claims, stale)

    def _claim_unleased(self, ipam: "Ipam", in_use: Iterable[tuple[str, Sequence[str]]], leased: Set[Address]) -> None:
        """Claim the addresses of our range that interfaces have without a lease.

        `leased` is from before the scan, so that an address that was released during the scan is not claimed again.
        """
        leased, owned = leased | _list_leased(ipam), ipam.owned()
        unleased: dict[Address, _Claim] = {}
        for ident, texts in in_use if ipam.ready else ():
            for cidr in map(Cidr.parse, ring_cidrs(texts, ipam.universe)[:_MAX_ADOPTED_PER_INTERFACE]):
                if ipam.universe.contains(cidr.addr) and cidr.addr not in leased:
                    holder = self._choose_holder(ident, cidr.addr)
                    unleased.setdefault(
                        cidr.addr, (holder, cidr, self._ends_with_container(ident) and ident not in owned)
                    )
        self._unleased = {address: self._unleased.get(address, -1) + 1 for address in unleased}
        claims = [
            (ident, cidr, is_container)
            for ident, cidr, is_container in unleased.values()
            if self._unleased[cidr.addr] % _CLAIM_RETRY_SCANS == 0 and not ipam.is_claimed(ident, cidr.addr)
        ]
        for ident, cidr, _ in claims:
            self._log.info("Claiming %s: %s has it without a lease", cidr, self._name_holder(ident, str(cidr.addr)))
        if claims:
            self._submit_claims(ipam, claims, ())

    def _choose_holder(self, ident: str, address: Address) -> str:
        """Another program's address on the bridge is its own holder."""
        return str(address) if ident == EXPOSED and not self._is_own_address(address) else ident

    def _find_yielding_holder(self, ident: str, address: Address) -> str | None:
        """Let `weave expose` take over an address that another program has added to the bridge."""
        return str(address) if ident == EXPOSED and str(address) in self._adopted.values() else None

    def _name_holder(self, ident: str, address: str) -> str:
        return f"bridge {self._bridge}" if ident == address else ident

    def _submit_claims(self, ipam: "Ipam", claims: Sequence[_Claim], stale: _Leases) -> None:
        leased = _list_leased(ipam) - {address for _, address in stale}
        self._adopted |= {str(cidr.addr): ident for ident, cidr, _ in claims if cidr.addr not in leased}
        self._store_adopted()
        ipam.claim_addresses_in_use(claims, stale)

    def _release_unused(self, ipam: "Ipam", live: Mapping[str, list[Address]]) -> None:
        """End the adopted leases whose containers run, but were without the address in two scans in a row."""
        in_use, missed_before = _format_addresses(live), self._unused
        if self._dns is not None and self._adopted:
            records = ((ident, (text,)) for _, ident, text in self._dns.own_names())
            in_use |= _format_addresses(_index_addresses(records))
        self._adopted = {
            text: ident for text, ident in self._adopted.items() if ipam.is_claimed(ident, ip_address(text))
        }
        self._unused = {text for text, ident in self._adopted.items() if ident in live or ident == text} - in_use
        for text in self._unused & missed_before:
            self._log.info("Releasing %s: %s no longer has it", text, self._name_holder(self._adopted[text], text))
            ipam.withdraw_claim(self._adopted[text], ip_address(text))
        self._store_adopted()

    def _release_ended_pods(self, ipam: "Ipam", present: Set[str], missing: Collection[str]) -> None:
        """End the CNI leases whose port is gone. `present` are the holders with a port, `missing` those not found."""
        owned = ipam.owned()
        self._cni_misses = {
            ident: self._cni_misses[ident] + 1 if ident not in present and ident in missing else 0
            for ident in (present | self._cni_misses.keys()) & owned.keys()
        }
        for ident, misses in self._cni_misses.items():
            if misses >= _CNI_RELEASE_SCANS:
                self._log.info("Releasing the addresses of %s: its interface is gone, and no CNI DEL came", ident)
                ipam.container_destroyed(ident)
        self._cni_writer.wake()

    async def _store_cni_holders(self) -> None:
        if (holders := set(self._cni_misses)) != self._stored_cni:
            # On a full disk the next scan tries again, and a lease that is not stored here only stays longer.
            with contextlib.suppress(StoreError):
                await asyncio.to_thread(self._store.set_cni_holders, holders)
                self._stored_cni = holders

    def _store_adopted(self) -> None:
        """Store the adopted addresses, which the next start could not tell from others. Each scan tries again."""
        with self._unstored.catch_errors(StoreError):
            if self._adopted != self._stored_adopted:
                self._store.set_adopted_addresses(self._adopted)
                self._stored_adopted = dict(self._adopted)

    async def _scan_if_needed(self) -> None:
        if self._skippable_scans and self._has_only_bound_pods():
            self._skippable_scans -= 1
        else:
            self._skippable_scans = 0
            await self._scan_containers()

    def _has_only_bound_pods(self) -> bool:
        """Whether the bindings, which follow notifications, show that a scan would correct nothing."""
        if self._ipam is None or (self._dns is not None and self._dns.watched):
            return False
        ipam = self._ipam.service
        # An IPv6 address ends with the ring's address from which it is derived.
        bound = {address[-4:] for address in self._list_bound() if not address.startswith(_LINK_LOCAL_PREFIX)}
        has_containers = any(lease.is_container for lease in ipam.owned().values())
        return not has_containers and bound == {address.packed for address in _list_leased(ipam)}

    async def _scan_containers(self) -> None:
        """Free the addresses and remove the records of containers that are gone, and adapt ports to nested bridges."""
        if self._names is not None:
            self._names.begin_scan()
        ipam = None if self._ipam is None else self._ipam.service
        leased = set() if ipam is None else _list_leased(ipam)
        endpoints = [] if ipam is None else await asyncio.to_thread(discovery.list_endpoints)
        if ipam is not None:
            # A pod that has just been added may get its DEL during the scan. Nothing would end a second lease.
            leased |= _list_leased(ipam)
        attached, is_complete = await asyncio.to_thread(self._scan_ports)
        if ipam is not None:
            self._reconcile_leases(ipam, attached, endpoints, leased, is_complete=is_complete)
        if is_complete and self._names is not None:
            in_use = _format_attached(attached)
            if ipam is None:
                self._names.remove_previous_names(attached, in_use)
            await self._names.apply_scan(attached, in_use, _list_active_holders(ipam, in_use) if ipam else set())

    def _scan_ports(self) -> tuple[list[AttachedContainer], bool]:
        """Return the containers on the bridge, and whether they are all. Blocks."""
        attached = discovery.scan_bridge(self._bridge, self._proc)
        discovery.disable_hairpin(attached)
        # A port whose namespace is not visible may belong to any container, so none counts as gone.
        return attached, not list_undiscovered_ports(self._bridge, attached)

    def _reconcile_leases(
        self,
        ipam: "Ipam",
        attached: Sequence[AttachedContainer],
        endpoints: Sequence[DockerPort | PodPort],
        leased: Set[Address],
        *,
        is_complete: bool,
    ) -> None:
        holders = [*attached, *_list_pods_of_other_bridges(endpoints, attached, ipam.universe)]
        interfaces = [(container.ident, self._list_used_cidrs(container)) for container in holders]
        interfaces += [(port.ident, (port.cidr,)) for port in endpoints if isinstance(port, DockerPort) and port.cidr]
        pods = _index_pod_cidrs(endpoints) if self._is_node else {}
        self._pods = set(pods)
        in_use = _index_addresses([*interfaces, *pods.items()])
        self._transfer_leases(ipam, in_use)
        self._claim_unleased(ipam, [(ident, pods.get(ident, cidrs)) for ident, cidrs in interfaces], leased)
        if not is_complete:
            ipam.confirm_holders(in_use)
            return
        missing = ipam.reconcile(in_use)
        self._release_unused(ipam, in_use)
        if not self._is_node:
            self._release_ended_pods(ipam, {port.ident for port in endpoints if isinstance(port, PodPort)}, missing)
        elif not (missing or self._unleased or self._unused) and in_use.keys() <= {EXPOSED, *pods}:
            self._skippable_scans = _MAX_SKIPPED_SCANS

    def _list_used_cidrs(self, container: AttachedContainer) -> tuple[str, ...]:
        """The host's IPv6 addresses keep no lease: the router derived them, perhaps from an address that has left."""
        if container.ident != EXPOSED:
            return container.cidrs + container.bridge_cidrs
        addresses = map(ip_interface, container.cidrs)
        return tuple(str(cidr) for cidr in addresses if cidr.version == 4 or not self._is_own_address(cidr.ip))


def _list_active_holders(ipam: "Ipam", in_use: Set[str]) -> set[str]:
    return {ident for ident, lease in ipam.owned().items() if any(str(cidr.addr) in in_use for cidr in lease.cidrs)}


def _list_leased(ipam: "Ipam") -> set[Address]:
    return {cidr.addr for lease in ipam.owned().values() for cidr in lease.cidrs}


def _index_pod_cidrs(endpoints: Iterable[DockerPort | PodPort]) -> dict[str, tuple[str, ...]]:
    """Return what ADD gave each pod. On a node, a pod must not gain or lose a lease by changing its interface."""
    return {port.ident: (port.cidr,) for port in endpoints if isinstance(port, PodPort)}


def _index_weave_net_sandboxes(attached: Sequence[AttachedContainer], owned: Mapping[str, Lease]) -> dict[str, str]:
    """Return the sandbox ID for each port that Weave Net's ADD made.

    A scan finds that ID only if the pod's processes are visible, and the lease may be lost, so both are consulted.
    """
    idents = filter(RUNTIME_ID.fullmatch, (*owned, *(found.ident for found in attached)))
    by_port = {derive_weave_net_port_name(ident): ident for ident in idents}
    return {
        found.port: ident
        for found in attached
        if (ident := by_port.get(found.port))
        and (found.interface == FIRST_INTERFACE or (ident in owned and not owned[ident].is_container))
    }


def _list_pods_of_other_bridges(
    endpoints: Iterable[DockerPort | PodPort], attached: Iterable[AttachedContainer], universe: Subnet
) -> list[AttachedContainer]:
    """Return the pods that have an address of our range on a bridge which their CNI configuration has named."""
    known = {container.ident for container in attached}
    return [
        AttachedContainer(port.ident, "", "", None, port.interface, "", (port.cidr,), has_pod_alias=True)
        for port in endpoints
        if isinstance(port, PodPort) and port.ident not in known and universe.contains(ip_interface(port.cidr).ip)
    ]


def _index_addresses(interfaces: Iterable[tuple[str, Sequence[str]]]) -> dict[str, list[Address]]:
    live: dict[str, list[Address]] = {}
    for ident, cidrs in interfaces:
        addresses = [ip_interface(text).ip for text in cidrs]
        # A container may hold an address of the ring through its IPv6 address alone.
        addresses += [extract_ipv4(address) for address in addresses if isinstance(address, IPv6Address)]
        live.setdefault(ident, []).extend(addresses)
    return live


def _format_addresses(live: Mapping[str, list[Address]]) -> set[str]:
    return {str(address) for addresses in live.values() for address in addresses}


def _format_attached(attached: Iterable[AttachedContainer]) -> set[str]:
    return _format_addresses(_index_addresses((found.ident, found.cidrs) for found in attached))
