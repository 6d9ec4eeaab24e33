"""Creates, inspects and removes a pod's interface. The functions block; the service calls them in threads.

The alias of the bridge's port names the pod (`weave_py.host.containers.pod_port`), so the pod's port is found even when
its namespace cannot be entered any more. Ports made by Weave Net are found by their names.
"""

import contextlib
from collections.abc import Sequence
from dataclasses import dataclass

from linux import netns
from linux.errors import HostError, describe_error
from linux.netlink.iproute import limit_rate
from linux.netlink.links import by_index, by_name, exists, namespace_number, ports
from linux.netlink.rtnetlink import Address, Link, Route, Rtnetlink
from weave_py.cni.errors import INVALID_CONFIGURATION, INVALID_VARIABLE, TRY_AGAIN_LATER, CniError
from weave_py.cni.options import Limit
from weave_py.cni.result import Interface
from weave_py.host.containers.attach import attach, check_mtu, detach
from weave_py.host.containers.pod_port import FIRST_INTERFACE, PodPort, pod_port

_OLD_PORT_PREFIX = "vethwepl"
_OLD_ID_DIGITS = 7


@dataclass(frozen=True, slots=True)
class Place:
    """Parameters of an interface: the bridge, the MTU (octets; None for the bridge's), hairpin mode, a MAC address."""

    bridge: str
    mtu: int | None
    hairpin: bool
    mac: str = ""


def check_place(descriptor: int, bridge: str, mtu: int | None) -> None:
    """Check the conditions for an interface before anything is changed. Raises CniError."""
    try:
        with netns.opened(descriptor), Rtnetlink() as host:
            link = host.link(bridge)
    except HostError as error:
        text = str(error)
        if "own network namespace" in text:
            text = "can not specify host network namespace as network namespace to which container should be added"
        raise CniError(f"{text} (CNI_NETNS)", INVALID_VARIABLE) from error
    if link is None:
        raise CniError(f'Failed to get netdev for "{bridge}" bridge: Link not found', INVALID_CONFIGURATION)
    try:
        check_mtu(link, mtu)
    except HostError as error:
        raise CniError(str(error), INVALID_CONFIGURATION) from error


def connect(
    descriptor: int, sandbox: str, port: PodPort, place: Place, addresses: Sequence[Address], routes: Sequence[Route]
) -> tuple[tuple[Interface, ...], bool]:
    """Make bridge, port and the pod's interface, which works on return. Returns whether it is new. Raises CniError."""
    try:
        made = attach(
            descriptor,
            addresses,
            bridge=place.bridge,
            interface=port.interface,
            multicast_route=False,
            mtu=place.mtu,
            hairpin=place.hairpin,
            identity=port.container,
            alias=port.alias(),
            routes=routes,
            mac=place.mac,
        )
        with Rtnetlink() as host:
            master, link = host.link(place.bridge), host.link(made.host_interface)
    except (HostError, OSError) as error:
        raise CniError(str(error)) from error
    if master is None or link is None:
        raise CniError(f"{made.host_interface} was removed meanwhile", TRY_AGAIN_LATER)
    interfaces = (
        Interface(master.name, master.mac, master.mtu),
        Interface(link.name, link.mac, link.mtu),
        Interface(made.interface, made.mac, made.mtu, sandbox),
    )
    return interfaces, made.created


def limit_bandwidth(descriptor: int, port: str, interface: str, ingress: Limit | None, egress: Limit | None) -> None:
    """Limit the traffic to a pod at its port, and the traffic from it at its own interface. Raises CniError."""
    try:
        if ingress is not None:
            limit_rate(port, *ingress)
        if egress is not None:
            netns.inside(descriptor, lambda: limit_rate(interface, *egress))
    except (HostError, OSError) as error:
        raise CniError(f"unable to limit the bandwidth: {error}; the kernel needs the module sch_tbf") from error


def disconnect(descriptor: int | None, bridge: str, container: str, interface: str) -> tuple[list[str], list[str]]:
    """Remove a pod's interface, found by its namespace and by its port.

    Returns its addresses `ip/prefix`, and warnings.

    Missing parts are no error.
    """
    had: list[str] = []
    notes: list[str] = []
    if descriptor is not None:
        try:
            if not netns.inside(descriptor, lambda: exists(interface)):
                notes.append(f'error removing interface "{interface}": Link not found')
            had += detach(descriptor, interface=interface)
        except HostError as error:
            notes.append(f'error removing interface "{interface}": {error}')
    for port in find_ports(bridge, container, interface):
        with contextlib.suppress(OSError), Rtnetlink() as host:
            host.delete_link(port.index)
    return had, notes


def find_ports(bridge: str, container: str, interface: str) -> list[Link]:
    """The ports of a pod's interface."""
    found = []
    for port in ports(bridge):
        who = pod_port(port.alias)
        if who is not None:
            mine = (who.container, who.interface) == (container, interface)
        else:
            mine = interface == FIRST_INTERFACE and port.name == old_port(container)
        if mine:
            found.append(port)
    return found


def old_port(container: str) -> str:
    """Weave Net's name for the port of a container."""
    return _OLD_PORT_PREFIX + container[:_OLD_ID_DIGITS]


def pods(bridge: str) -> list[tuple[Link, PodPort | None]]:
    """All ports of containers, with the pod named in their alias."""
    return [(port, pod_port(port.alias)) for port in ports(bridge) if port.name.startswith(_OLD_PORT_PREFIX)]


@dataclass(frozen=True, slots=True)
class Found:
    """The state of a pod's interface."""

    mac: str
    addresses: tuple[str, ...]
    routes: frozenset[Route]
    on_bridge: bool
    up: bool


def inspect(descriptor: int, bridge: str, interface: str) -> Found | None:
    """The state of an interface; None if it does not exist. Raises CniError."""

    def look() -> tuple[Link, list[str], set[Route], bool] | None:
        with Rtnetlink() as there:
            link = there.link(interface)
            if link is None:
                return None
            up = there.is_operational(link.index)
            return link, there.addresses(link.index), there.list_interface_routes(link.index), up

    try:
        found = netns.inside(descriptor, look)
        if found is None:
            return None
        link, cidrs, routes, up = found
        here, master = namespace_number(descriptor), by_name(bridge)
        port = None if link.peer is None else by_index(link.peer)
    except HostError as error:
        raise CniError(str(error)) from error
    except OSError as error:
        raise CniError(describe_error(error)) from error
    plugged = (
        port is not None
        and master is not None
        and (port.peer, port.peer_namespace, port.master) == (link.index, here, master.index)
    )
    return Found(link.mac, tuple(cidrs), frozenset(routes), plugged, up)
