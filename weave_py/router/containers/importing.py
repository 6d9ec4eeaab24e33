"""Gives a record to each port that has none. This is the only place that guesses, and it does so once for each port.

Such a port was made by Docker's plugin, by another program, by Weave Net, or while no router ran; or the
state file is lost or old. Its holder is the first of these that exists: the pod in its alias, the sandbox in
Weave Net's name for it, an identifier of its namespace that holds one of its addresses or has names, and the current
identifier of its namespace.
"""

import logging
from ipaddress import ip_address

from weave_py.router.bridge.ports.discovery import INODE_PREFIX, AttachedContainer
from weave_py.router.bridge.ports.docker_port import parse_docker_alias
from weave_py.router.bridge.ports.identity import Identity, parse_inode
from weave_py.router.bridge.ports.owners import (
    EXPOSED,
    HolderKind,
    Owner,
    classify_holder,
    classify_port,
    is_container_id,
)
from weave_py.router.bridge.ports.pod_port import FIRST_INTERFACE, derive_weave_net_port_name, parse_pod_alias
from weave_py.router.containers.host_reader import Reading, UnknownPort
from weave_py.router.containers.reconcile import Port, RemoveNames
from weave_py.router.containers.records import Changes
from weave_py.router.containers.stale_state import find_stale_leases, find_stale_names
from weave_py.router.containers.table import EndpointTable
from weave_py.shared.ipam.inet6 import extract_ipv4
from weave_py.shared.ipam.interfaces import Address
from weave_py.shared.store.endpoint import ATTACHED_KINDS, ENDED, NO_PORT, Endpoint, Kind

_KINDS = {Owner.ATTACH: Kind.ATTACH, Owner.DOCKER: Kind.DOCKER}


class PortImport:
    """The import of the unknown ports of one reading."""

    def __init__(self, table: EndpointTable, reading: Reading, changes: Changes) -> None:
        self._records = table.records
        self._leases = table.leases
        self._is_node = table.host.is_node
        self._reading = reading
        self._changes = changes
        # The host and the imported containers, and the identifiers of each by the name of its port.
        self.found = [AttachedContainer(EXPOSED, "", "", None, "", "", tuple(reading.bridge or ()))]
        self._identifiers: dict[str, set[str]] = {}

    def import_ports(self) -> None:
        if not self._reading.unknown:
            return
        pending = frozenset().union(*(record.pending for record in self._records))
        sandboxes = {derive_weave_net_port_name(one): one for one in self._leases.owned() if is_container_id(one)}
        # A namespace that is known by its cookie keeps its holder, even if another one has that name now.
        for port in sorted(self._reading.unknown, key=lambda port: not self._list_previous_holders(port.identity)):
            is_known = any(record.kind is not Kind.API for record in self._records.at_port(port.link.index))
            if not is_known and pending.isdisjoint(self._list_addresses(port.link.index)):
                self._import_port(port, sandboxes.get(port.link.name, ""))

    def _import_port(self, port: UnknownPort, sandbox: str) -> None:
        link, pod = port.link, parse_pod_alias(port.link.alias)
        if pod is not None:
            kind, holders = Kind.CNI, [pod.ident]
        elif sandbox := self._confirm_sandbox(port, sandbox):
            kind, holders = Kind.CNI, [sandbox]
        else:
            kind = _KINDS.get(classify_port(link.name, port.interface), Kind.FOREIGN)
            holders = self._choose_holders(port, kind)
        if any(self._changes.affect(one) or any(r.requests for r in self._records.of_holder(one)) for one in holders):
            return
        for holder in holders:
            self._bind_port(port, kind, holder)
        # Only the lease records what Weave Net's ADD gave a pod, which may have changed its interface since.
        lease = self._leases.owned().get(sandbox) if self._is_node else None
        cidrs = (*map(str, lease.cidrs if lease else ()), *port.cidrs)
        container = AttachedContainer(holders[0], link.name, link.name, None, port.interface, "", cidrs)
        self.found.append(container._replace(has_pod_alias=pod is not None))
        self._identifiers[link.name] = set(holders)

    def _confirm_sandbox(self, port: UnknownPort, leased: str) -> str:
        """Return the ID of the pod for which Weave Net's ADD has made a port; empty if it is another port."""
        sandbox = leased or (port.identity.holder if port.identity else "")
        if not is_container_id(sandbox) or derive_weave_net_port_name(sandbox) != port.link.name:
            return ""
        lasts_until_del = bool(leased) and not self._leases.owned()[leased].is_container
        return sandbox if port.interface == FIRST_INTERFACE or lasts_until_del else ""

    def _choose_holders(self, port: UnknownPort, kind: Kind) -> list[str]:
        """Return the identifiers under which a port's container has leases or names, or else one for it."""
        identity, docker = port.identity, parse_docker_alias(port.link.alias)
        leased = {
            holder: classify_holder(holder, ip)
            for ip in sorted(self._list_addresses(port.link.index), key=int)
            if (holder := self._leases.find_holder(ip))
        }
        holders = [holder for holder in leased if kind is Kind.DOCKER and leased[holder] is HolderKind.ENDPOINT]
        holders = [holder for holder in holders if not self._list_attached(holder)]
        if identity is None:
            # Nothing contradicts the lease of a container that has no other port.
            ending = (
                one for one in leased if leased[one] is HolderKind.CONTAINER and self._leases.owned()[one].is_container
            )
            holders += (holder for holder in ending if not self._list_attached(holder))
            return holders[:1] or [docker.ident if docker else f"port:{port.link.index}"]
        candidates = dict.fromkeys(
            (*self._list_previous_holders(identity), identity.holder, *sorted(identity.identifiers))
        )
        free = [holder for holder in candidates if not self._is_taken(holder, identity)]
        holders += (holder for holder in free if holder in leased)
        holders += (holder for holder in free if holder not in leased and self._leases.list_names(holder))
        return holders or [
            identity.holder if identity.holder in free else f"{INODE_PREFIX}{parse_inode(identity.cookie)}"
        ]

    def _list_previous_holders(self, identity: Identity | None) -> list[str]:
        records = self._records.in_namespace(identity.cookie) if identity else []
        return [record.holder for record in records if record.kind in (Kind.ATTACH, Kind.FOREIGN, Kind.UNATTACHED)]

    def _is_taken(self, holder: str, identity: Identity) -> bool:
        """Whether another running namespace has a holder. Several may share a runtime's ID."""
        others = (record for record in self._list_attached(holder) if record.namespace not in ("", identity.cookie))
        return bool(identity.cookie) and not is_container_id(holder) and any(others)

    def _list_attached(self, holder: str) -> list[Endpoint]:
        return [one for one in self._records.of_holder(holder) if one.is_running and one.port in self._reading.ports]

    def _list_addresses(self, index: int) -> frozenset[Address]:
        return (self._reading.ports.get(index) or Port()).addresses

    def _bind_port(self, port: UnknownPort, kind: Kind, holder: str) -> None:
        """Create the record, or continue one of this holder whose port is gone."""
        identity, addresses = port.identity or Identity(holder), self._list_addresses(port.link.index)
        records = self._records.of_holder(holder)
        kinds = (Kind.CNI,) if kind is Kind.CNI else (*ATTACHED_KINDS, Kind.FOREIGN, Kind.DOCKER, Kind.UNATTACHED)
        previous = next((one for one in records if one.kind in kinds and one.port not in self._reading.ports), None)
        if previous is not None and not self._keeps_names(previous, identity, addresses):
            is_last = not any(one.is_running and one.id != previous.id for one in self._records.of_container(holder))
            self._leases.apply(RemoveNames(previous.container, None if is_last else previous.addresses - addresses))
        pod = parse_pod_alias(port.link.alias)
        record = (previous or self._records.draft(kind, holder))._replace(
            kind=kind,
            port=port.link.index,
            namespace=identity.cookie,
            process=identity.process if holder == identity.holder else "",
            network=pod.network if pod else None,
        )
        granted, lease = self._leases.list_leased(holder), self._leases.owned().get(holder)
        if lease is not None and lease.is_container:
            # Weave Net's pod may have removed its address.
            granted = granted if kind is Kind.CNI and pod is None else granted & addresses
        elif kind is not Kind.CNI:
            # This lease lasts until a client deletes it.
            granted = frozenset()
        elsewhere = (one.addresses for one in self._list_attached(holder))
        self._records.grant(record, granted.difference(record.adopted, *elsewhere))

    def _keeps_names(self, previous: Endpoint, identity: Identity, addresses: frozenset[Address]) -> bool:
        """Whether the names of a record whose port is gone are valid for a new port with its holder."""
        # Weave Net, or a client of the API, may have registered the new container's names.
        if any(ip_address(text) in addresses for _, text in self._leases.list_names(previous.container)):
            return True
        if previous.namespace and identity.cookie and previous.namespace != identity.cookie:
            return False
        return previous.port in (NO_PORT, ENDED) or not previous.addresses.isdisjoint(addresses)

    # --- at the start, the ports override the stored state ---

    def end_stale_state(self, log: logging.Logger) -> None:
        """End the leases and names that the imported ports contradict. `reconcile` then moves or frees the leases."""
        ipam, dns, owned = self._leases.ipam, self._leases.dns, self._leases.owned()
        stale = (
            [] if ipam is None else find_stale_leases(owned, self.found, ipam.universe, self._identifiers.__getitem__)
        )
        stale = [(holder, ip) for holder, ip in stale if not self._is_confirmed(holder, ip)]
        for holder, ip in stale:
            log.warning("%s no longer holds %s: the stored state is older than the bridge", holder, ip)
            record, addresses = self._records.draft(Kind.FOREIGN, holder)._replace(port=ENDED), frozenset([ip])
            self._records.grant(record, addresses)
            self._records.put(record._replace(granted=addresses, releasing=addresses))
        if dns is None:
            return
        names, moved = dns.own_names(), {ip for _, ip in stale}
        running = {
            ident for one in self._records if one.port in self._reading.ports for ident in (one.container, one.holder)
        }
        ended = find_stale_names(names, owned, self.found, self._identifiers.__getitem__)
        ended += (name for name in names if moved and extract_ipv4(ip_address(name[2])) in moved)
        for hostname, container, address in ended:
            if container not in running and not container.startswith("weave:"):
                dns.delete(hostname=hostname, container=container, address=address)

    def _is_confirmed(self, holder: str, address: Address) -> bool:
        """Whether a port of the holder has an address, or may have it."""
        ports = (self._reading.ports[record.port] for record in self._list_attached(holder))
        return any(port is None or address in port.addresses for port in ports)
