"""Reads the ports, processes and namespaces to which the records of endpoints refer. All methods block.

A port's addresses are read by the ID of its peer's namespace (rtnetlink(7), IFA_TARGET_NETNSID), which needs neither a
process nor a mount. Processes are searched only for a port without a record, for an unattached container, and after a
container's process has ended.
"""

import contextlib
import errno
from collections.abc import Collection, Iterable, Mapping, Sequence, Set
from ipaddress import ip_interface
from types import MappingProxyType
from typing import NamedTuple

from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.rtnetlink.address import RT_SCOPE_LINK
from weave_py.router.bridge.ports import identity
from weave_py.router.bridge.ports.discovery import is_container_port
from weave_py.router.bridge.ports.docker_port import parse_docker_alias
from weave_py.router.bridge.ports.identity import Identity
from weave_py.router.bridge.ports.pod_port import parse_pod_alias
from weave_py.router.containers.reconcile import Port
from weave_py.shared.ipam.inet6 import extract_ipv4, ring_cidrs
from weave_py.shared.ipam.interfaces import Cidr
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.store.endpoint import FLOATING_PORT, HOST_PORT, Endpoint, Kind

# What the kernel reports as the nsid of a namespace that it is destroying.
_DYING_NSID = 0xFFFFFFFF


class UnknownPort(NamedTuple):
    """A port without a record."""

    link: Link
    interface: str
    cidrs: tuple[str, ...]
    identity: Identity | None = None  # None if its alias suffices, or if its namespace is not visible


class Reading(NamedTuple):
    """The fields of an `Observation`, the bridge's addresses if they were read, and the ports without a record."""

    ports: dict[int, Port | None]
    ended: Set[str] = frozenset()
    bridge: Sequence[str] | None = None
    unknown: Sequence[UnknownPort] = ()
    restarted: Mapping[str, str] = MappingProxyType({})


class HostReader:
    """Reads one bridge. `universe` is None without IPAM. On a node, a pod counts with the address that ADD gave it."""

    def __init__(self, bridge: str, proc: str, universe: Subnet | None, *, is_node: bool = False) -> None:
        self.proc = proc
        self.is_node = is_node
        self._bridge = bridge
        self._universe = universe

    def read_records(self, records: Collection[Endpoint]) -> Reading:
        """Read only what these records refer to. After an error, all their ports count as unreadable."""
        indexes = {record.port for record in records if record.port > 0}
        try:
            with Rtnetlink() as host:
                ports, _ = self._read_ports(host, filter(None, map(host.get_link_by_index, indexes)))
                needs_bridge = any(record.port in (HOST_PORT, FLOATING_PORT) for record in records)
                bridge = host.get_link(self._bridge) if needs_bridge else None
                return self._add_ended(Reading(ports, bridge=_list_cidrs(host, bridge) if bridge else None), records)
        except OSError:
            return Reading(dict.fromkeys(indexes))

    def read_all(self, records: Collection[Endpoint], *, at_start: bool) -> Reading:
        """Read all ports, and identify those without a record. Raises OSError."""
        known = {record.port for record in records if record.kind is not Kind.API}
        with Rtnetlink() as host:
            links = host.list_links()
            bridge = next((link for link in links if link.name == self._bridge), None)
            selected = (link for link in links if link.index in known or self._is_port(link, bridge))
            ports, details = self._read_ports(host, selected)
            on_bridge = _list_cidrs(host, bridge) if bridge else None
        unknown = self._identify([port for port in details if port.link.index not in known], at_start)
        return self._add_ended(Reading(ports, bridge=on_bridge, unknown=unknown), records)

    def delete_port(self, index: int) -> None:
        """Delete a veth pair, if it still exists. Raises OSError."""
        try:
            with Rtnetlink() as host:
                host.delete_link(index)
        except OSError as error:
            if error.errno != errno.ENODEV:
                raise

    def build_port(self, cidrs: Sequence[str]) -> Port:
        """Describe a port with these addresses. It may use an address of the ring through its IPv6 address alone."""
        ring = [] if self._universe is None else ring_cidrs(cidrs, self._universe)
        addresses = [ip_interface(cidr).ip for cidr in cidrs]
        return Port(tuple(map(Cidr.parse, ring)), frozenset((*addresses, *map(extract_ipv4, addresses))))

    def _is_port(self, link: Link, bridge: Link | None) -> bool:
        is_on_bridge = bridge is not None and link.master == bridge.index
        if link.peer is not None and link.peer_nsid is not None and is_on_bridge:
            return True
        if (link.master is None and is_container_port(link)) or parse_docker_alias(link.alias):
            return True
        # A CNI configuration may name another bridge.
        pod = parse_pod_alias(link.alias)
        return pod is not None and self._universe is not None and self._universe.contains(ip_interface(pod.cidr).ip)

    def _read_ports(self, host: Rtnetlink, links: Iterable[Link]) -> tuple[dict[int, Port | None], list[UnknownPort]]:
        ports: dict[int, Port | None] = {}
        details = []
        for link in links:
            if link.peer_nsid != _DYING_NSID:
                ports[link.index] = None
                with contextlib.suppress(OSError):
                    details.append(found := self._read_port(host, link))
                    ports[link.index] = self.build_port(found.cidrs)
        return ports, details

    def _read_port(self, host: Rtnetlink, port: Link) -> UnknownPort:
        """Read a port's addresses. Its alias counts, since a runtime may take minutes to configure the interface."""
        pod = parse_pod_alias(port.alias)
        cidrs = [named.cidr] if (named := pod or parse_docker_alias(port.alias)) and named.cidr else []
        if (pod and self.is_node) or port.peer is None or port.peer_nsid is None:
            return UnknownPort(port, "", tuple(cidrs))
        if (peer := host.get_link_in_namespace(port.peer, port.peer_nsid)) is None:
            raise OSError(errno.ENODEV, "the interface has moved")
        cidrs += _list_cidrs(host, peer, port.peer_nsid)
        master = None if peer.master is None else host.get_link_in_namespace(peer.master, port.peer_nsid)
        if master is not None and master.kind in ("bridge", "openvswitch"):
            cidrs += _list_cidrs(host, master, port.peer_nsid)
            # In hairpin mode its floods would return, and its bridge would learn their senders on the wrong port.
            # Pods keep that mode, because they need it for Services.
            if pod is None and port.master is not None:
                host.set_port_flags(port.index, hairpin=False)
        return UnknownPort(port, peer.name, tuple(dict.fromkeys(cidrs)))

    def _identify(self, ports: Sequence[UnknownPort], at_start: bool) -> list[UnknownPort]:
        """Add the identities. A port that Docker's plugin has made since the start is known by its address."""
        nsids = {
            link.index: link.peer_nsid
            for link in (port.link for port in ports)
            if link.peer_nsid is not None and not parse_pod_alias(link.alias)
            if at_start or not parse_docker_alias(link.alias)
        }
        found = identity.search_by_nsid(set(nsids.values()), self.proc)
        return [port._replace(identity=found.get(nsids.get(port.link.index, -1))) for port in ports]

    def _add_ended(self, reading: Reading, records: Collection[Endpoint]) -> Reading:
        """Add the processes and namespaces that have ended, and the containers that run again at the same place."""
        running = [record for record in records if record.is_running]
        ended = {one.process for one in running if one.process and identity.has_ended(one.process, self.proc)}
        cookies = {one.namespace for one in running if one.kind is Kind.UNATTACHED and not one.process} - {""}
        restarted = {}
        for record in running:
            keeps_port = record.port in reading.ports and record.kind is not Kind.WEAVE_CIDR
            if record.process in ended and (keeps_port or record.kind is Kind.UNATTACHED):
                found = identity.search_by_identifier(record.holder, self.proc)
                if found.process and (found.cookie == record.namespace or not keeps_port):
                    restarted[record.process] = found.process
        return reading._replace(ended=ended | identity.search_ended_namespaces(cookies, self.proc), restarted=restarted)


def _list_cidrs(host: Rtnetlink, link: Link, nsid: int | None = None) -> list[str]:
    return [str(entry.cidr) for entry in host.dump_addresses(link.index, nsid) if entry.scope != RT_SCOPE_LINK]
