"""A libnetwork endpoint in the kernel: a veth pair, of which one end is a port of the bridge. All calls block.

The engine moves the other end into the container's sandbox (its network namespace), renames it and sets its address.
Afterwards this module applies the settings that all containers of the mesh have.

When a container exits, the engine moves the interface back to the host and asks the plugin to delete the pair. If no
router is running then, the pair is abandoned, with both ends on the host. So is the pair of a container that is still
starting, however slowly, and only the engine can distinguish them.
"""

import contextlib
import errno
import os
import time
from collections.abc import Collection, Iterable, Iterator
from functools import partial
from ipaddress import IPv4Interface, IPv4Network, IPv6Address, ip_interface

from fastdp.anti_spoofing import attach_filter
from fastdp.offload_filters import needs_clsact, prepare_port
from linux import netns
from linux.errors import HostError, as_host_error
from linux.netlink.rtnetlink import Link, Route, Rtnetlink
from linux.netlink.traffic_control import TrafficControl
from linux.sysctl import disable_accept_ra
from weave_py.hosts.docker.timing import TIMING
from weave_py.router.bridge.expose import list_bridge_addresses
from weave_py.router.bridge.ports import multicast_filter as multicast
from weave_py.router.bridge.ports.discovery import list_containers
from weave_py.router.bridge.ports.docker_port import DockerPort, derive_guest_name, derive_port_name, parse_docker_alias
from weave_py.router.bridge.ports.gratuitous_arp import announce_addresses
from weave_py.router.bridge.ports.owners import Owner, classify_port
from weave_py.shared.ipam.inet6 import extract_ipv4

# Weave Net before 1.9 used fewer digits of the endpoint's identifier.
_LEGACY_ID_DIGITS = 5
_MULTICAST_ROUTE = Route(IPv4Network(multicast.MULTICAST_RANGE))


class KernelEndpoints:
    """The endpoints on one bridge. `proc` is the host's procfs."""

    def __init__(self, bridge: str, proc: str = "/proc") -> None:
        self._bridge = bridge
        self._proc = proc
        # The monotonic time at which this process created each port.
        self._created_at: dict[str, float] = {}

    def create(
        self, network: str, endpoint: str, cidr: str, mac: str, hairpin: bool = True, mtu: int = 0, ipv6: str = ""
    ) -> str:
        """Create the pair, replacing any that an aborted start left behind. Raises HostError.

        Returns the MAC address of the container's interface, to which `mtu` applies if it is lower than the bridge's.
        """
        port, guest = derive_port_name(endpoint), derive_guest_name(endpoint)
        self._created_at[port] = time.monotonic()
        with as_host_error(f"unable to create {port}"), Rtnetlink() as host, TrafficControl() as filters:
            bridge = self._find_bridge(host)
            if _is_name_taken(host, endpoint):
                raise HostError(f"interface {port} belongs to another container: start this container again")
            _delete_link(host, port)
            _delete_link(host, guest)
            host.add_veth(port, bridge.mtu, guest, mac=mac)
            port_link, guest_link = host.get_link(port), host.get_link(guest)
            if port_link is None or guest_link is None:
                raise HostError(f"{port} was removed while it was being configured")
            if needs_clsact(filters, bridge.index):
                prepare_port(filters, port_link.index)
            try:
                if 0 < mtu < bridge.mtu:
                    host.set_mtu(guest_link.index, mtu)
                host.set_alias(port_link.index, DockerPort(network, endpoint, cidr).alias())
                _attach_source_filter(port_link, guest_link, filter(None, (cidr, ipv6)))
                host.set_master(port_link.index, bridge.index)
                host.set_port_flags(port_link.index, hairpin=hairpin)
                host.set_up(port_link.index)
            except OSError:
                _delete_link(host, port)
                raise
            return guest_link.mac

    def delete(self, endpoint: str) -> None:
        """Remove the pair. Raises HostError."""
        self._created_at.pop(derive_port_name(endpoint), None)
        with as_host_error(f"unable to remove {derive_port_name(endpoint)}"), Rtnetlink() as host:
            if not _is_name_taken(host, endpoint):
                _delete_link(host, derive_port_name(endpoint))
            _delete_link(host, derive_port_name(endpoint[:_LEGACY_ID_DIGITS]))

    def find_port(self, address: str, *, search_all: bool = False) -> str | None:
        """Find the port that has an address, according to its alias or to its peer interface, or else the bridge.

        A previous router's pair that is in no container is removed instead, since the engine asks for its address.
        `search_all` also finds an address that a container has added to an endpoint, such as a floating one.
        """
        with Rtnetlink() as host:
            for link in host.list_links():
                port = parse_docker_alias(link.alias)
                is_holder = port is not None and port.address == address
                if is_holder and (link.name in self._created_at or not self._remove_if_abandoned(host, link)):
                    return link.name
        # Usually only ports without an alias are searched, because the search time grows with the host's processes.
        found = list_containers(self._bridge, self._proc, lambda link: search_all or not parse_docker_alias(link.alias))
        for container in found:
            if any(_to_ring_address(cidr) == address for cidr in (*container.cidrs, *container.bridge_cidrs)):
                return container.port
        return self._bridge if any(str(cidr.ip) == address for cidr in list_bridge_addresses(self._bridge)) else None

    def find_detached(self) -> dict[str, DockerPort | None]:
        """Find the ports on the bridge whose peer is not in a container, each with its endpoint if it names one."""
        with Rtnetlink() as host:
            bridge = self._find_bridge(host)
            ports = (link for link in host.list_links() if link.master == bridge.index and _is_detached(link))
            return {link.name: parse_docker_alias(link.alias) for link in ports}

    def remove_abandoned(self, ports: Collection[str]) -> list[str]:
        """Remove ports that the engine does not know, unless they are new or in a container. Returns their names."""
        with Rtnetlink() as host:
            return [link.name for link in map(host.get_link, ports) if link and self._remove_if_abandoned(host, link)]

    def _remove_if_abandoned(self, host: Rtnetlink, port: Link) -> bool:
        created = self._created_at.get(port.name)
        if not _is_detached(port) or (created is not None and time.monotonic() < created + TIMING.abandon_after):
            return False
        self._created_at.pop(port.name, None)
        _delete_link(host, port.name)
        return True

    def bridge_mtu(self) -> int:
        """Read the bridge's MTU in bytes. Raises HostError."""
        with Rtnetlink() as host:
            return self._find_bridge(host).mtu

    def _find_bridge(self, host: Rtnetlink) -> Link:
        bridge = host.get_link(self._bridge)
        if bridge is None:
            raise HostError(f"bridge {self._bridge} does not exist: is the router running?")
        return bridge

    def has_multicast_route(self, sandbox: str) -> bool:
        """Whether the sandbox has the multicast route; False if the engine has not created it yet."""

        def find_route() -> bool:
            with Rtnetlink() as netlink:
                return any(route.route.destination == _MULTICAST_ROUTE.destination for route in netlink.list_routes())

        if not os.path.exists(sandbox):
            return False
        try:
            with netns.open_namespace(sandbox) as container:
                return netns.run_in_namespace(container.descriptor, find_route)
        except HostError:
            return False

    def list_siblings(self, endpoint: str) -> list[DockerPort]:
        """List the other endpoints in the sandbox of an endpoint. Raises OSError."""
        with Rtnetlink() as host:
            own = host.get_link(derive_port_name(endpoint))
            if own is None or own.peer_nsid is None:
                return []
            links = [link for link in host.list_links() if link.peer_nsid == own.peer_nsid and link.index != own.index]
        return [port for link in links if (port := parse_docker_alias(link.alias))]

    def add_multicast_route(self, endpoint: str) -> None:
        """Route multicast through an endpoint once earlier routes are gone. Raises HostError and OSError."""

        def add_route(interface: str) -> None:
            with Rtnetlink() as netlink:
                if link := netlink.get_link(interface):
                    netlink.add_route(link.index, _MULTICAST_ROUTE, append=True)

        for found in list_containers(self._bridge, self._proc, lambda link: link.name == derive_port_name(endpoint)):
            netns.run_in_namespace(found.namespace, partial(add_route, found.interface))

    def configure_sandbox(self, endpoint: str, sandbox: str) -> bool:
        """Tune ARP, limit multicast to the container's subnet, and send a gratuitous ARP. Raises HostError.

        Returns False until the engine has moved the interface and set its address; the caller then retries.
        """
        with Rtnetlink() as host:
            port = host.get_link(derive_port_name(endpoint))
        if port is None:
            return True
        # The engine names the container's namespace before it creates it.
        if port.peer_nsid is None or not os.path.exists(sandbox):
            return False
        with self._open_sandbox(port, sandbox) as container:
            return netns.run_in_namespace(
                container.descriptor, lambda: _configure_interface(port, derive_guest_name(endpoint))
            )

    @contextlib.contextmanager
    def _open_sandbox(self, port: Link, sandbox: str) -> Iterator[netns.OpenNamespace]:
        """Open the namespace to which a port leads. Raises HostError.

        `sandbox` is an empty file unless the engine's mounts propagate to the router's mount namespace.
        """
        with contextlib.ExitStack() as stack:
            try:
                namespace = stack.enter_context(netns.open_namespace(sandbox))
            except HostError:
                found = list_containers(self._bridge, self._proc, lambda link: link.index == port.index)
                if not found:
                    raise
                namespace = stack.enter_context(netns.open_namespace(found[0].namespace))
            yield namespace


def _attach_source_filter(port: Link, guest: Link, cidrs: Iterable[str]) -> None:
    """Attach the anti-spoofing filter.

    The engine does not report a container's capabilities; see `weave_py.router.containers.container_filters`.
    """
    mac, addresses = bytes.fromhex(guest.mac.replace(":", "")), [ip_interface(cidr).ip for cidr in cidrs]
    # That module tries again, and reports a kernel that refuses the program.
    with contextlib.suppress(OSError), contextlib.closing(attach_filter(port.index, mac, addresses)) as port_filter:
        port_filter.set_allocated(addresses)


def _to_ring_address(cidr: str) -> str:
    """Return the ring's address for a CIDR. A container may hold it through its IPv6 address alone."""
    address = ip_interface(cidr).ip
    return str(extract_ipv4(address) if isinstance(address, IPv6Address) else address)


def _is_detached(link: Link) -> bool:
    return link.kind == "veth" and classify_port(link.name) is Owner.DOCKER and link.peer_nsid is None


def _is_name_taken(host: Rtnetlink, endpoint: str) -> bool:
    """Return whether another endpoint has the name of this one's port, which holds only 36 bits of the ID."""
    link = host.get_link(derive_port_name(endpoint))
    owner = None if link is None else parse_docker_alias(link.alias)
    return owner is not None and owner.endpoint != endpoint


def _delete_link(host: Rtnetlink, name: str) -> None:
    link = host.get_link(name)
    if link is None:
        return
    try:
        host.delete_link(link.index)
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise


def _configure_interface(port: Link, initial_name: str) -> bool:
    """In the sandbox: configure the interface, once the engine has renamed it, addressed it and set it up."""
    with Rtnetlink() as netlink:
        link = None if port.peer is None else netlink.get_link_by_index(port.peer)
        if link is None:
            return True
        cidrs = netlink.list_addresses(link.index)
        if not cidrs or link.name == initial_name or not link.up:
            return False
        netlink.tune_neighbours(link.index)
        disable_accept_ra(link.name)
        multicast.apply_filter(link.name, cidrs)
        announce_addresses(link.name, link.mac, [IPv4Interface(cidr) for cidr in cidrs if ":" not in cidr])
        return True
