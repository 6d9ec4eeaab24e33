"""The exports of all clusters, and which of them count. Sans-IO.

Theory of operation. Each gateway replicates its table (`mesh.gossip.replication`), and publishes it first when it is
complete. Unlike other replicated state, a copy outlives its origin's incarnation: the next one's table replaces it in
one step, so a failover changes nothing. For the other clusters:

    member whose table is known        its exports and endpoints count
    member whose table is not known    the exports that our ServiceImports store count, and their slices stay
    member, unreachable for 9 s        its exports count, so addresses stay; its endpoints do not
    the same, but it has a route       its endpoints count where no others replace them
    no member                          nothing counts, except in our first 9 s, as for a table that is not known

Gateways send their pods' own addresses, and the receiver translates them. An endpoint therefore always lies in its
cluster's alias. Source: docs/protocol/exports.md.
"""

import logging
from collections import Counter
from collections.abc import Callable, Iterable, Mapping
from functools import lru_cache, partial
from ipaddress import IPv4Address, IPv6Address, ip_address

from mesh.base.names import PeerName, format_peer_name
from mesh.base.timers import Scheduler, Timer
from mesh.gossip.replication import Update
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.member import Member, MemberView
from weave_py.kubernetes.clusters.services.model import (
    FAMILIES,
    Changes,
    Export,
    ExportedService,
    ServiceEndpoint,
    ServiceKey,
    Slice,
    Source,
)
from weave_py.kubernetes.clusters.services.table import ExportTable
from weave_py.kubernetes.clusters.state import Exports

# An unreachable cluster keeps its endpoints for longer than a failover of its gateway takes. With the 4 s in which
# a silent link is noticed, this leaves 2 s of the promised 15 s for the writes. A new gateway waits as long for the
# clusters that its predecessor knew.
_WITHDRAW_AFTER_S = 9.0


class Catalog:
    """The exported Services of all clusters, as the channel's `ReplicaStore`.

    `on_change` gets the Services whose sources changed, or None if any may have.
    """

    def __init__(
        self,
        ourself: PeerName,
        own_table: ExportTable,
        scheduler: Scheduler,
        on_change: Callable[[Iterable[ServiceKey] | None], None],
        log: logging.Logger,
    ) -> None:
        self.local_name = ""
        self.is_starting = True
        self._ourself = ourself
        self._scheduler = scheduler
        self._on_change = on_change
        self._log = log
        self._members: dict[PeerName, Member] = {}
        self._tables = {ourself: own_table}
        # The origins whose table is of their current incarnation, and the ones among them whose table was too large.
        self._current = {ourself}
        self._oversized: set[PeerName] = set()
        self._undelivered: frozenset[PeerName] = frozenset()
        self._deadlines: dict[PeerName, Timer] = {}
        self._withdrawn: set[PeerName] = set()
        scheduler.call_later(_WITHDRAW_AFTER_S, self._finish_start)

    def list_keys(self) -> list[ServiceKey]:
        return [key for table in self._tables.values() for key in table.services]

    def count_exports(self) -> dict[str, Exports]:
        """The counts of each member whose table is known, without withdrawn endpoints."""
        names = {peer: member.name for peer, member in self._members.items()} | {self._ourself: self.local_name}
        return {
            names[peer]: Exports(len(table.services), 0 if peer in self._withdrawn else table.endpoints)
            for peer, table in self._tables.items()
            if names.get(peer)
        }

    def list_sources(self, key: ServiceKey, own: ExportedService | None, stored: Mapping[str, Export]) -> list[Source]:
        """The clusters that export a Service. `stored` are the exports in its ServiceImport."""
        sources, reserve = [], set()
        if own is not None and self.local_name:
            slices = {name: _translate_slice(part, None, own.export.spec.headless) for name, part in own.slices.items()}
            sources.append(Source(self.local_name, own.export, slices, is_local=True))
        for peer, member in self._members.items():
            table, is_withdrawn = self._tables.get(peer), peer in self._withdrawn
            if table is None and member.name in stored:
                sources.append(Source(member.name, stored[member.name], {} if is_withdrawn else None))
            elif table is not None and (service := table.services.get(key)):
                # Probes also fail if only the probed pods are cut off, while the other pods have traffic.
                is_lost = is_withdrawn and not (peer in self._undelivered and peer in self._current)
                slices = {} if is_lost else _translate_service(service, member.aliases)
                sources.append(Source(member.name, service.export, slices))
                if is_withdrawn and not service.export.spec.headless:
                    reserve.add(member.name)
        if reserve:
            served = {port for one in sources if one.cluster not in reserve for port in _list_served_ports(one)}
            sources = [_omit_ports(one, served) if one.cluster in reserve else one for one in sources]
        if self.is_starting:
            known = {self.local_name, *(member.name for member in self._members.values())}
            sources += [Source(cluster, export, None) for cluster, export in stored.items() if cluster not in known]
        return sources

    # --- members ---

    def set_members(self, view: MemberView) -> None:
        before, withdrawn = self._summarise_members(), set(self._withdrawn)
        self.local_name = view.local.name if view.local else ""
        self._members, self._undelivered = {member.gateway: member for member in view.others}, view.undelivered
        self._review_members()
        if self._summarise_members() != before:
            self._on_change(None)
        elif self._withdrawn != withdrawn:
            # Endpoints in reserve were in use already, unless another cluster exports their Service.
            self._on_change([key for key, exporters in Counter(self.list_keys()).items() if exporters > 1])

    def _summarise_members(self) -> object:
        members = {peer: (member.name, member.aliases) for peer, member in self._members.items()}
        return self.local_name, members, self._withdrawn - (self._undelivered & self._current)

    def _review_members(self) -> None:
        """Start and cancel the deadlines of unreachable members, and forget departed ones."""
        unreachable = {peer for peer, member in self._members.items() if not member.is_reachable} | self._undelivered
        for peer in self._deadlines.keys() - unreachable:
            self._deadlines.pop(peer).cancel()
        for peer in unreachable - self._deadlines.keys():
            self._deadlines[peer] = self._scheduler.call_later(_WITHDRAW_AFTER_S, partial(self._withdraw, peer))
        # The retained table of a cluster that returns may be hours old, so its endpoints wait for the current one.
        self._withdrawn &= unreachable | (self._members.keys() - self._current)
        for peer in self._tables.keys() - self._current - self._members.keys():
            del self._tables[peer]

    def _withdraw(self, peer: PeerName) -> None:
        self._log.warning("Cluster %s is unreachable: its endpoints are withdrawn", self._members[peer].name)
        self._withdrawn.add(peer)
        self._on_change(None)

    def _finish_start(self) -> None:
        self.is_starting = False
        self._on_change(None)

    # --- replication ---

    def apply(self, update: Update[Changes]) -> None:
        origin = update.version.origin
        if not update.base:
            self._tables[origin] = ExportTable()
            self._current.add(origin)
            self._oversized.discard(origin)
            self._review_members()
        if origin in self._oversized:
            return
        table = self._tables[origin]
        for key, change in update.content.items():
            table.apply_change(key, change)
        if table.is_too_large:
            self._log.error("The exports of gateway %s exceed the limit, and are ignored", format_peer_name(origin))
            self._tables[origin] = ExportTable()
            self._oversized.add(origin)
        self._on_change(update.content if update.base and not table.is_too_large else None)

    def full_state(self, origin: PeerName) -> Changes | None:
        return None if origin in self._oversized else self._tables[origin].list_as_changes()

    def empty_update(self) -> Changes:
        return {}

    def drop(self, origin: PeerName) -> None:
        self._current.discard(origin)
        self._oversized.discard(origin)
        self._review_members()
        if origin in self._withdrawn & self._undelivered:
            self._on_change(None)


def _list_served_ports(source: Source) -> set[tuple[str, str, int]]:
    """The family, protocol and number of each port of the Service for which this cluster has an endpoint."""
    return {
        (part.family, port.protocol, port.number)
        for part in (source.slices or {}).values()
        for port in source.export.spec.ports
        if part.endpoints and any(target.name == port.name for target in part.ports)
    }


def _omit_ports(source: Source, served: set[tuple[str, str, int]]) -> Source:
    slices, ports = {}, source.export.spec.ports
    for identifier, part in (source.slices or {}).items():
        names = {port.name for port in ports if (part.family, port.protocol, port.number) not in served}
        if targets := tuple(target for target in part.ports if target.name in names):
            slices[identifier] = part._replace(ports=targets)
    return source._replace(slices=slices)


def _translate_service(service: ExportedService, aliases: Iterable[Network]) -> dict[str, Slice]:
    by_family = {FAMILIES[alias.version]: alias for alias in aliases}
    return {
        name: _translate_slice(part, by_family[part.family], service.export.spec.headless)
        for name, part in service.slices.items()
        if part.family in by_family
    }


# The cache spares translating a Service's other slices when one of them changes.
@lru_cache(maxsize=512)
def _translate_slice(part: Slice, alias: Network | None, headless: bool) -> Slice:
    """Move the addresses into an alias. Endpoints of a headless Service get a hostname that all clusters share."""
    if alias is None and not headless:
        return part
    endpoints = []
    for address, hostname, node in part.endpoints:
        translated = address if alias is None else str(_translate_address(ip_address(address), alias))
        endpoints.append(ServiceEndpoint(translated, hostname or (derive_hostname(address) if headless else ""), node))
    return part._replace(endpoints=tuple(endpoints))


def _translate_address(address: IPv4Address | IPv6Address, alias: Network) -> IPv4Address | IPv6Address:
    return alias.network_address + (int(address) & int(alias.hostmask))


def derive_hostname(address: str) -> str:
    """The address with hyphens, as CoreDNS names an endpoint without a hostname, made a valid DNS label."""
    label = address.lower().replace(".", "-").replace(":", "-")
    return "0" * label.startswith("-") + label + "0" * label.endswith("-")
