"""Finds the bridges through which peers reach this host. The mesh's ports are closed to all other bridges.

The firewall rules close the ports to every interface of kind `bridge`, so a new bridge of a container runtime is closed
from its first packet on. This module only finds the exceptions, so it fails closed: if it is late, a peer has to wait.
A container cannot make its bridge an exception, since every condition needs CAP_NET_ADMIN in the host's namespace.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from ipaddress import IPv4Address, IPv6Address, ip_address, ip_interface
from typing import NamedTuple

from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.rtnetlink.events import parse_link_event
from linux.netlink.session import Notification
from mesh.fwmark import get_mark

_CONTAINER_KINDS = ("veth", "netkit")
_TAP_KIND, _DUMMY_KIND = "tun", "dummy"
# If this host is itself a container, its uplink is a veth, to which runtimes give such a name.
_UPLINK_NAME = re.compile(r"(eth|host)\d+")
# The names that Docker, podman and CNI plugins give their bridges. A TAP port does not open these.
_RUNTIME_NAME = re.compile(r"docker(\d+|_gwbridge)|br-[0-9a-f]{12}|(cni-)?podman\d+|cni\d+")
# Unassigned addresses, to which only a default route leads. Listing all routes would be slow on a BGP router.
_ANY_DESTINATIONS = (IPv4Address("192.88.99.1"), IPv6Address("2000::"))


class OpenReason(StrEnum):
    """Why the mesh's ports are open to a bridge."""

    DECLARED = "--peer-bridges"
    LISTEN_ADDRESS = "--host"
    UPLINK = "uplink"
    DEFAULT_ROUTE = "default route"
    VIRTUAL_MACHINE = "virtual machine"


class OpenBridge(NamedTuple):
    """A bridge to which the mesh's ports are open. `has_containers`: containers are attached to it as well."""

    name: str
    reason: OpenReason
    has_containers: bool = False


class BridgedPeer(NamedTuple):
    """A direct peer that is reached through a closed bridge. The mesh's ports are open to its address only."""

    bridge: str
    address: str


class UnderlayBridges(NamedTuple):
    """The exceptions from the rule that bridges cannot reach the mesh's ports."""

    bridges: tuple[OpenBridge, ...] = ()
    peers: tuple[BridgedPeer, ...] = ()


def find_underlay(
    overlay: str, declared: Sequence[str], listen_address: str, peers: Collection[str]
) -> UnderlayBridges:
    """Find the exceptions. Raises OSError.

    `overlay`: our own bridge, which is never one. `declared`: bridges that are open, even before they exist.
    `listen_address`: the only address on which the router listens, or empty. `peers`: the addresses of direct peers.
    """
    open_bridges = [OpenBridge(name, OpenReason.DECLARED) for name in declared]
    with Rtnetlink() as host:
        links = host.list_links()
        ports = defaultdict(list)
        for link in links:
            ports[link.master].append(link)
        default_routes = {_find_interface(host, address) for address in _ANY_DESTINATIONS}
        closed = {}
        for bridge in links:
            if bridge.kind != "bridge" or bridge.name == overlay or bridge.name in declared:
                continue
            reason = _classify_bridge(bridge, ports[bridge.index], bridge.index in default_routes)
            if listen_address and any(
                str(ip_interface(a).ip) == listen_address for a in host.list_addresses(bridge.index)
            ):
                reason = OpenReason.LISTEN_ADDRESS
            if reason is None:
                closed[bridge.index] = bridge.name
            else:
                open_bridges.append(OpenBridge(bridge.name, reason, any(map(_leads_to_container, ports[bridge.index]))))
        routes = ((_find_interface(host, ip_address(peer)), peer) for peer in (sorted(peers) if closed else ()))
        return UnderlayBridges(
            tuple(open_bridges), tuple(BridgedPeer(closed[index], peer) for index, peer in routes if index in closed)
        )


def may_change_uplinks(event: Notification) -> bool:
    """Whether a port of a bridge has changed, other than those that come and go with containers and peers."""
    link = parse_link_event(event)
    return link is not None and link.from_bridge and not link.name.startswith(("veth", "vxlan-"))


def find_default_interface(version: int) -> str:
    """Return the name of the interface of an IP version's default route; empty without one. Raises OSError."""
    with Rtnetlink() as host:
        index = _find_interface(host, next(address for address in _ANY_DESTINATIONS if address.version == version))
        link = host.get_link_by_index(index) if index else None
    return link.name if link else ""


def _classify_bridge(bridge: Link, ports: Iterable[Link], has_default_route: bool) -> OpenReason | None:
    kinds = {port.kind for port in ports if not _leads_to_container(port)}
    if kinds - {_TAP_KIND, _DUMMY_KIND}:
        return OpenReason.UPLINK
    if has_default_route:
        return OpenReason.DEFAULT_ROUTE
    if _TAP_KIND in kinds and not _RUNTIME_NAME.fullmatch(bridge.name):
        return OpenReason.VIRTUAL_MACHINE
    return None


def _leads_to_container(port: Link) -> bool:
    return port.kind in _CONTAINER_KINDS and not _UPLINK_NAME.fullmatch(port.name)


def _find_interface(host: Rtnetlink, address: IPv4Address | IPv6Address) -> int:
    """Return the index of the interface that leads to an address; 0 without a route, or if the kernel lacks IPv6."""
    try:
        return host.find_output_interface(address, mark=get_mark()) or 0
    except OSError:
        if address.version == 4:
            raise
        return 0
