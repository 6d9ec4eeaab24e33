"""Creates, inspects and removes a pod's veth pair. The functions block, so the service calls them in threads.

The alias of the bridge port names the pod (see `parse_pod_alias`), so the port can be found even
when the pod's network namespace is gone. Ports that Weave Net created have no alias, and are found by their names.
"""

import contextlib
from collections.abc import Iterator, Sequence
from dataclasses import dataclass

from linux import netns, sysctl
from linux.errors import HostError, describe_error
from linux.netlink.iproute import limit_rate
from linux.netlink.links import get_link, get_link_by_index, get_nsid, link_exists, list_bridge_ports
from linux.netlink.rtnetlink import Address, Link, Route, Rtnetlink
from weave_py.router.bridge.ports.attach import Attachment, attach, check_mtu, detach, list_port_names
from weave_py.router.bridge.ports.pod_port import FIRST_INTERFACE, PodPort, derive_weave_net_port_name, parse_pod_alias
from weave_py.router.cni.errors import INVALID_CONFIGURATION, INVALID_VARIABLE, TRY_AGAIN_LATER, CniError
from weave_py.router.cni.options import BandwidthLimit
from weave_py.router.cni.result import ResultInterface

_PORT_PREFIX = "vethwepl"
# This is far above the metrics in common use. The interface's index is added, since IPv6 balances over equal metrics.
_BACKUP_METRIC = 1 << 20


@dataclass(frozen=True, slots=True)
class VethSettings:
    """The settings of a new veth pair."""

    bridge: str
    mtu: int | None  # in bytes, or None for the bridge's MTU
    hairpin: bool
    mac: str = ""
    # The bridge is the router's. On any other, the port's ingress qdisc is left to chained plugins.
    on_own_bridge: bool = False
    exclusive: bool = False  # an interface that exists with another container ID, address or namespace is refused


def check_namespace(netns_fd: int) -> None:
    """Check that a descriptor is a container's network namespace. This does not block. Raises CniError."""
    try:
        with netns.open_namespace(netns_fd):
            return
    except HostError as error:
        text = str(error)
        if isinstance(error, netns.HostNamespaceError):
            text = "can not specify host network namespace as network namespace to which container should be added"
        raise CniError(f"{text} (CNI_NETNS)", INVALID_VARIABLE) from error


def check_bridge(bridge: str, mtu: int | None) -> None:
    """Check that a configured bridge exists and accepts the MTU. Raises CniError."""
    link = get_link(bridge)
    if link is None:
        raise CniError(f'Failed to get netdev for "{bridge}" bridge: Link not found', INVALID_CONFIGURATION)
    try:
        check_mtu(link, mtu)
    except HostError as error:
        raise CniError(str(error), INVALID_CONFIGURATION) from error


def attach_pod(
    netns_fd: int,
    sandbox: str,
    port: PodPort,
    settings: VethSettings,
    addresses: Sequence[Address],
    routes: Sequence[Route],
) -> tuple[tuple[ResultInterface, ...], Attachment]:
    """Attach the pod. Returns bridge, port and pod interface, and the details of the pair. Raises CniError."""
    try:
        attachment = attach(
            netns_fd,
            addresses,
            bridge=settings.bridge,
            interface=port.interface,
            multicast_route=False,
            mtu=settings.mtu,
            hairpin=settings.hairpin,
            identity=port.container,
            alias=port.alias(),
            routes=routes,
            mac=settings.mac,
            filter_at_port=settings.on_own_bridge,
            exclusive=settings.exclusive,
        )
        # A bridge without a fixed MAC address may have adopted the new port's address.
        master = get_link(settings.bridge)
    except (HostError, OSError) as error:
        if not link_exists(settings.bridge):
            raise CniError(f"bridge {settings.bridge} is missing at the moment", TRY_AGAIN_LATER) from error
        raise CniError(str(error)) from error
    if master is None:
        raise CniError(f"bridge {settings.bridge} was removed while a pod was being attached", TRY_AGAIN_LATER)
    interfaces = (
        ResultInterface(master.name, master.mac, master.mtu),
        ResultInterface(attachment.host_interface, attachment.host_mac, attachment.mtu),
        ResultInterface(attachment.interface, attachment.mac, attachment.mtu, sandbox),
    )
    return interfaces, attachment


def add_backup_routes(netns_fd: int, interface: str, routes: Sequence[Route]) -> None:
    """Add the default routes that another network's have prevented, to take over when it leaves. Raises CniError."""

    def add_routes() -> None:
        with Rtnetlink() as netlink:
            if link := netlink.get_link(interface):
                routed = {route.destination for route in netlink.list_interface_routes(link.index)}
                for route in routes:
                    if not route.destination.prefixlen and route.destination not in routed:
                        netlink.add_route(link.index, route._replace(priority=_BACKUP_METRIC + link.index))

    try:
        netns.run_in_namespace(netns_fd, add_routes)
    except (HostError, OSError) as error:
        raise CniError(f"unable to add a default route on {interface}: {error}") from error


def limit_bandwidth(
    netns_fd: int, port: str, interface: str, ingress: BandwidthLimit | None, egress: BandwidthLimit | None
) -> None:
    """Shape the traffic to a pod at its port, and the traffic from it at its own interface. Raises CniError."""
    try:
        if ingress is not None:
            limit_rate(port, *ingress)
        if egress is not None:
            netns.run_in_namespace(netns_fd, lambda: limit_rate(interface, *egress))
    except (HostError, OSError) as error:
        raise CniError(f"unable to limit the bandwidth: {error}; the kernel needs the module sch_tbf") from error


def enable_forwarding(netns_fd: int) -> None:
    """Make a pod a router, which it cannot do itself unless it is privileged. Raises CniError."""

    def write_sysctls() -> None:
        sysctl.write_or_raise("ipv4/ip_forward", "1")
        sysctl.write("ipv6/conf/all/forwarding", "1")

    try:
        netns.run_in_namespace(netns_fd, write_sysctls)
    except (HostError, OSError) as error:
        raise CniError(f"unable to turn on IP forwarding in the pod: {error}") from error


def detach_pod(netns_fd: int | None, bridge: str, container: str, interface: str) -> tuple[list[str], list[str]]:
    """Remove a pod's interface, both through its namespace and through its port.

    Returns the addresses that it had, as `ip/prefix`, and a warning for each part that was missing.
    """
    addresses: list[str] = []
    warnings: list[str] = []
    # A runtime also sends DEL after an ADD that was refused because the interface exists.
    if netns_fd is not None and not _is_foreign_interface(netns_fd, container, interface):
        try:
            if not netns.run_in_namespace(netns_fd, lambda: link_exists(interface)):
                warnings.append(f'error removing interface "{interface}": Link not found')
            addresses += detach(netns_fd, interface=interface)
        except HostError as error:
            warnings.append(f'error removing interface "{interface}": {error}')
    for port in _find_ports(bridge, container, interface):
        with contextlib.suppress(OSError), Rtnetlink() as host:
            host.delete_link(port.index)
    return addresses, warnings


def _is_foreign_interface(netns_fd: int, container: str, interface: str) -> bool:
    """Whether the interface in this namespace was attached for another container ID."""
    try:
        link = netns.run_in_namespace(netns_fd, lambda: get_link(interface))
        port = None if link is None or link.peer is None else get_link_by_index(link.peer)
    except HostError, OSError:
        return False
    alias = None if port is None else parse_pod_alias(port.alias)
    return alias is not None and alias.container != container


def has_port(bridge: str, container: str, interface: str) -> bool:
    return any(_find_ports(bridge, container, interface))


def is_in_other_network(bridge: str, container: str, interface: str, network: str) -> bool:
    """Whether a container's interface was attached for a network with another name."""
    aliases = (parse_pod_alias(port.alias) for port in _find_ports(bridge, container, interface))
    return any(alias is not None and not alias.belongs_to(network) for alias in aliases)


def _find_ports(bridge: str, container: str, interface: str) -> Iterator[Link]:
    """Yield the ports of a container's interface. They are looked up by name, since a dump grows with the node."""
    with Rtnetlink() as host:
        names = dict.fromkeys((*list_port_names(container, interface), derive_weave_net_port_name(container)))
        master, ports = host.get_link(bridge), list(filter(None, map(host.get_link, names)))
    for port in ports:
        if port.master not in (None, master and master.index):
            continue
        if (alias := parse_pod_alias(port.alias)) is not None:
            if (alias.container, alias.interface) == (container, interface):
                yield port
        elif interface == FIRST_INTERFACE and port.name == derive_weave_net_port_name(container):
            yield port


def list_pod_ports(bridge: str) -> list[tuple[Link, PodPort | None]]:
    """List the ports of all containers, each with the pod that its alias names."""
    return [
        (port, parse_pod_alias(port.alias)) for port in list_bridge_ports(bridge) if port.name.startswith(_PORT_PREFIX)
    ]


@dataclass(frozen=True, slots=True)
class InterfaceState:
    mac: str
    addresses: tuple[str, ...]
    routes: frozenset[Route]
    on_bridge: bool
    up: bool


def inspect_interface(netns_fd: int, bridge: str, interface: str) -> InterfaceState | None:
    """Read the state of an interface; None if it does not exist. Raises CniError."""

    def read_interface() -> tuple[Link, list[str], set[Route], bool] | None:
        with Rtnetlink() as netlink:
            link = netlink.get_link(interface)
            if link is None:
                return None
            up = netlink.is_operational(link.index)
            return link, netlink.list_addresses(link.index), netlink.list_interface_routes(link.index), up

    try:
        state = netns.run_in_namespace(netns_fd, read_interface)
        if state is None:
            return None
        link, cidrs, routes, up = state
        netns_id, master = get_nsid(netns_fd), get_link(bridge)
        port = None if link.peer is None else get_link_by_index(link.peer)
    except HostError as error:
        raise CniError(str(error)) from error
    except OSError as error:
        raise CniError(describe_error(error)) from error
    on_bridge = (
        port is not None
        and master is not None
        and (port.peer, port.peer_nsid, port.master) == (link.index, netns_id, master.index)
    )
    return InterfaceState(link.mac, tuple(cidrs), frozenset(routes), on_bridge, up)
