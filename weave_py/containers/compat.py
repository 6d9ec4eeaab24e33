"""Converts between the records of endpoints and the lists of 0.3.0, the last release that needs them.

A start reads the lists and deletes them, and a clean stop writes them, so that a rollback finds everything. After a
crash it finds none, as after an upgrade from 0.2.0: all leases and the names of attached containers survive that too.
"""

from collections.abc import Iterable
from ipaddress import ip_address
from typing import TYPE_CHECKING

from weave_py.bridge.ports.identity import read_process
from weave_py.bridge.ports.owners import PORT_PREFIX, is_container_id
from weave_py.containers.host_reader import UnknownPort
from weave_py.containers.table import EndpointTable
from weave_py.store.compat import ContainerLists
from weave_py.store.endpoint import ENDED, FLOATING_PORT, NO_PORT, Endpoint, Kind, Served

if TYPE_CHECKING:
    from weave_py.ipam.service import Ipam


def import_containers(table: EndpointTable, lists: ContainerLists) -> None:
    """Create the records that only the lists have. They count as ended, unless the import finds their ports."""
    records, proc = table.records, table.host.proc
    for holder, cookie in lists.unattached.items():
        if cookie and not any(one.namespace == cookie for one in records.of_holder(holder, Kind.UNATTACHED)):
            records.put(records.draft(Kind.UNATTACHED, holder)._replace(namespace=cookie))
    for holder, cookie in lists.cookies.items():
        known = records.of_holder(holder)
        if not any(record.namespace == cookie for record in known):
            # 0.3.0 has given this identifier to another namespace, so the ports of these records are imported anew.
            for record in known:
                records.remove(record)
            records.put(records.draft(Kind.ATTACH, holder)._replace(port=ENDED, namespace=cookie))
    latest, exceptions = lists.cni_networks
    for holder, lease in table.leases.owned().items():
        is_pod = table.host.is_node and not lease.is_container and is_container_id(holder.partition("@")[0])
        network = exceptions.get(holder, latest)
        if (holder in lists.cni_holders or (is_pod and network is not None)) and not records.of_holder(
            holder, Kind.CNI
        ):
            record = records.draft(Kind.CNI, holder)._replace(port=ENDED, network=network)
            # A marked lease may include the addresses of `weave attach`. It gets a record like any container's.
            records.grant(record, frozenset() if lease.is_container else table.leases.list_leased(holder))
    for holder in {*lists.served, *lists.hostnames}:
        record = next(iter(records.of_holder(holder, Kind.ENGINE)), None) or records.draft(Kind.ENGINE, holder)
        served, names = lists.served.get(holder), lists.hostnames.get(holder, ())
        if served is not None and served != record.served:
            record = record._replace(port=NO_PORT, process=_read_process(served, proc))
        elif not (record.served or record.runtime_names):
            # Only the engine knows whether it runs. Until then, its ports decide about its names.
            record = record._replace(port=ENDED, absent_since=table.clock())
        records.put(record._replace(served=served, runtime_names=names))


def complete_ports(table: EndpointTable, lists: ContainerLists, imported: Iterable[UnknownPort]) -> None:
    """After the import of ports, mark the adopted addresses and the interfaces of WEAVE_CIDR."""
    records = table.records
    for text, holder in lists.adopted.items():
        address = frozenset([ip_address(text)])
        # 0.2.0 may have given it to another holder since the list was written.
        if not table.leases.holds(holder, *address):
            continue
        attached = records.at_port(FLOATING_PORT) if holder == text else records.of_holder(holder)
        attached = [one for one in attached if one.is_running and one.has_port and one.get_holder(*address) == holder]
        if record := next((one for one in attached if address <= one.addresses), attached[0] if attached else None):
            records.grant(record, address)
            records.put(record._replace(granted=record.granted - address, adopted=record.adopted | address))
    by_port = {f"{PORT_PREFIX}{served.pid}": served for served in lists.served.values()}
    for port in imported:
        served = by_port.get(port.link.name)
        wanted = table.host.build_port(served.cidrs if served else ()).addresses
        if served and wanted & table.host.build_port(port.cidrs).addresses:
            for record in records.at_port(port.link.index):
                if record.kind is Kind.ATTACH:
                    records.put(record._replace(kind=Kind.WEAVE_CIDR, process=_read_process(served, table.host.proc)))


def unmark_pods(table: EndpointTable, ipam: "Ipam") -> None:
    """Make the leases of pods last until DEL. A restart of 0.2.0, the last release that needs this, has marked them."""
    for holder in list(ipam.owned()) if table.host.is_node else ():
        if {record.kind for record in table.records.of_holder(holder) if record.is_running} == {Kind.CNI}:
            ipam.keep_until_deleted(holder)


def export_lists(records: Iterable[Endpoint]) -> ContainerLists:
    """Return the lists that 0.3.0 would have stored."""
    records = list(records)
    pods = [record for record in records if record.kind is Kind.CNI]
    located = [record for record in records if record.is_running and record.namespace]
    return ContainerLists(
        adopted={str(ip): record.get_holder(ip) for record in records for ip in record.adopted},
        cni_holders=sorted({record.holder for record in pods}),
        cni_networks=(None, {record.holder: record.network for record in pods}),
        cookies={
            one.holder: one.namespace
            for one in located
            if one.kind is not Kind.DOCKER and not is_container_id(one.holder)
        },
        unattached={one.holder: one.namespace for one in located if one.kind is Kind.UNATTACHED},
        served={record.holder: record.served for record in records if record.served},
        hostnames={record.holder: record.runtime_names for record in records if record.runtime_names},
    )


def _read_process(served: Served, proc: str) -> str:
    """Return the process of a container. If it has ended, the result is one that never existed."""
    return read_process(served.pid, proc) or f"{served.pid} 0"
