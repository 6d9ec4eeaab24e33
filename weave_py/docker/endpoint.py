"""A Docker endpoint in the kernel: a pair of interfaces, one a port of the bridge, the other for the container.

The engine moves the container's interface into the container, renames it and sets its address. Afterwards this module
applies the settings that all containers of the mesh have. The calls block.

When a container ends, the engine moves the interface back to the host, and then has the plugin delete the pair. If no
router runs at that time, the pair is abandoned: both of its ends are on the host, and it was not created just now.
"""

import errno
import os
import time
from collections.abc import Collection
from ipaddress import IPv4Interface, IPv4Network

from linux import netns
from linux.errors import HostError
from linux.netlink.rtnetlink import Link, Route, Rtnetlink
from linux.sysctl import refuse_advertisements
from weave_py.host.containers import multicast_filter as multicast
from weave_py.host.containers.discovery import containers
from weave_py.host.containers.docker_port import DockerPort, docker_port, guest_name, port_name
from weave_py.host.containers.gratuitous_arp import announce

# Weave Net before 1.9 used fewer digits of the endpoint's identifier.
_OLD_DIGITS = 5
# The longest time from the creation of a pair until the engine moves one end into the container.
_MOVE_LIMIT_S = 120.0
_MULTICAST_ROUTE = Route(IPv4Network(multicast.GROUPS))


class KernelEndpoints:
    """Endpoints on one bridge (`weave_py.docker.interfaces.Endpoints`). `proc` is the directory with the host's
    processes.
    """

    def __init__(self, bridge: str, proc: str = "/proc") -> None:
        self._bridge = bridge
        self._proc = proc
        # When this process created each port.
        self._created: dict[str, float] = {}

    def create(self, network: str, endpoint: str, cidr: str, mac: str, hairpin: bool = True, mtu: int = 0) -> str:
        """Create the pair; first removes interfaces of an aborted start with the same name. Raises HostError.

        `mtu`: of the container's interface, if it is to be below the bridge's.
        """
        port, guest = port_name(endpoint), guest_name(endpoint)
        self._created[port] = time.monotonic()
        try:
            with Rtnetlink() as host:
                bridge = self._find_bridge(host)
                _remove(host, port)
                _remove(host, guest)
                host.add_veth(port, bridge.mtu, guest, mac=mac)
                made, other = host.link(port), host.link(guest)
                if made is None or other is None:
                    raise HostError(f"{port} was removed meanwhile")
                try:
                    if 0 < mtu < bridge.mtu:
                        host.set_mtu(other.index, mtu)
                    host.set_alias(made.index, DockerPort(network, endpoint, cidr).alias())
                    host.set_master(made.index, bridge.index)
                    host.set_hairpin(made.index, hairpin)
                    host.set_up(made.index)
                except OSError:
                    _remove(host, port)
                    raise
                return other.mac
        except OSError as error:
            raise HostError(f"unable to make {port}: {error.strerror}") from error

    def delete(self, endpoint: str) -> None:
        """Remove the pair. Raises HostError."""
        self._created.pop(port_name(endpoint), None)
        try:
            with Rtnetlink() as host:
                _remove(host, port_name(endpoint))
                _remove(host, f"vethwl{endpoint[:_OLD_DIGITS]}")
        except OSError as error:
            raise HostError(f"unable to remove {port_name(endpoint)}: {error.strerror}") from error

    def holder(self, address: str) -> str | None:
        """The port with an address, according to its alias or to the interface on its other side.

        An abandoned pair with the address is removed.
        """
        with Rtnetlink() as host:
            for link in host.links():
                port = docker_port(link.alias)
                if port is not None and port.address == address and not self._remove_if_abandoned(host, link):
                    return link.name
        # Look only into containers that no alias describes: the search takes longer with each process of the host.
        for container in containers(self._bridge, self._proc, lambda link: docker_port(link.alias) is None):
            if any(cidr.partition("/")[0] == address for cidr in container.cidrs):
                return container.port
        return None

    def find_detached(self) -> list[str]:
        """The ports on the bridge whose other end is in no container."""
        with Rtnetlink() as host:
            bridge = self._find_bridge(host)
            return [link.name for link in host.links() if link.master == bridge.index and _is_detached(link)]

    def remove_abandoned(self, ports: Collection[str]) -> list[str]:
        """Remove those of these ports that are abandoned; returns them."""
        with Rtnetlink() as host:
            return [link.name for link in map(host.link, ports) if link and self._remove_if_abandoned(host, link)]

    def _remove_if_abandoned(self, host: Rtnetlink, port: Link) -> bool:
        created = self._created.get(port.name)
        if not _is_detached(port) or (created is not None and time.monotonic() < created + _MOVE_LIMIT_S):
            return False
        self._created.pop(port.name, None)
        _remove(host, port.name)
        return True

    def bridge_mtu(self) -> int:
        """In bytes. Raises HostError."""
        with Rtnetlink() as host:
            return self._find_bridge(host).mtu

    def _find_bridge(self, host: Rtnetlink) -> Link:
        bridge = host.link(self._bridge)
        if bridge is None:
            raise HostError(f"bridge {self._bridge} does not exist: is the router running?")
        return bridge

    def has_multicast_route(self, sandbox: str) -> bool:
        """False if the engine has not created the namespace yet."""

        def find_route() -> bool:
            with Rtnetlink() as there:
                return any(route.way.destination == _MULTICAST_ROUTE.destination for route in there.routes())

        if not os.path.exists(sandbox):
            return False
        try:
            with netns.opened(sandbox) as container:
                return netns.inside(container.descriptor, find_route)
        except HostError:
            return False

    def add_multicast_route(self, endpoint: str, sandbox: str) -> None:
        """Raises HostError and OSError."""
        with Rtnetlink() as host:
            port = host.link(port_name(endpoint))
        if port is None or port.peer is None or port.peer_namespace is None:
            return
        index = port.peer

        def add_route() -> None:
            with Rtnetlink() as there:
                there.add_route(index, _MULTICAST_ROUTE)

        with netns.opened(sandbox) as container:
            netns.inside(container.descriptor, add_route)

    def settle(self, endpoint: str, sandbox: str) -> bool:
        """Configure quick ARP and multicast of the subnet only, then announce the address. Raises HostError.

        Returns False if the engine has not yet moved the interface and set its address: then call it again.
        """
        # The engine names the container's namespace before it creates it.
        if not os.path.exists(sandbox):
            return False
        with Rtnetlink() as host:
            port = host.link(port_name(endpoint))
        if port is None:
            return True
        if port.peer_namespace is None:
            return False
        with netns.opened(sandbox) as container:
            return netns.inside(container.descriptor, lambda: _finish(port, guest_name(endpoint)))


def _is_detached(link: Link) -> bool:
    return link.kind == "veth" and link.name.startswith(port_name("")) and link.peer_namespace is None


def _remove(host: Rtnetlink, name: str) -> None:
    link = host.link(name)
    if link is None:
        return
    try:
        host.delete_link(link.index)
    except OSError as error:
        if error.errno != errno.ENODEV:
            raise


def _finish(port: Link, former: str) -> bool:
    """In the container's namespace: configure the interface once the engine has named, addressed and set it up."""
    with Rtnetlink() as there:
        link = None if port.peer is None else there.link_at(port.peer)
        if link is None:
            return True
        cidrs = there.addresses(link.index)
        if not cidrs or link.name == former or not link.up:
            return False
        there.tune_neighbours(link.index)
        refuse_advertisements(link.name)
        multicast.limit(link.name, cidrs)
        announce(link.name, link.mac, [IPv4Interface(cidr) for cidr in cidrs if ":" not in cidr])
        return True
