"""Finds the bridges through which peers reach this host. The mesh's ports are closed to all other bridges.

The firewall rules close the ports to every interface of kind `bridge`, so a new bridge of a container runtime is closed
from its first packet on. This module only finds the exceptions, so it fails closed: if it is late, a peer has to wait.
A container cannot make its bridge an exception, since every condition needs CAP_NET_ADMIN in the host's namespace.
"""

import re
from collections import defaultdict
from collections.abc import Collection, Iterable, Sequence
from enum import StrEnum
from ipaddress import ip_address, ip_interface
from typing import NamedTuple

from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.netlink.rtnetlink.events import parse_link_event
from linux.netlink.session import Notification
from weave_py.router.bridge.uplinks import UNASSIGNED_ADDRESSES, find_interface

_CONTAINER_KINDS = ("veth", "netkit")
_TAP_KIND, _DUMMY_KIND = "tun", "dummy"
# If this host is itself a container, its uplink is a veth, to which runtimes give such a name.
_UPLINK_NAME = re.compile(r"(eth|host)\d+")
# The names that Docker, podman and CNI plugins give their bridges. A TAP port does not open these.
_RUNTIME_NAME = re.compile(r"docker(\d+|_gwbridge)|br-[0-9a-f]{12}|(cni-)?podman\d+|cni\d+")


class OpenReason(StrEnum):
    """Why the mesh's ports are open to a bridge."""

    DECLARED = "--peer-bridges"
    LISTEN_ADDRESS = "--host"
    UPLINK = "uplink"
    DEFAULT_ROUTE = "default route"
    VIRTUAL_MACHINE = "virtual machine"


class OpenBridge(NamedTuple):
    """A bridge to which the mesh's ports are open."""

    name: str
    reason: OpenReason
    has_containers: bool = False  # containers are attached to it as well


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
        default_routes = {find_interface(host, address) for address in UNASSIGNED_ADDRESSES.values()}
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
        routes = ((find_interface(host, ip_address(peer)), peer) for peer in (sorted(peers) if closed else ()))
        return UnderlayBridges(
            tuple(open_bridges), tuple(BridgedPeer(closed[index], peer) for index, peer in routes if index in closed)
        )


def may_change_uplinks(event: Notification) -> bool:
    """Whether a port of a bridge has changed, other than those that come and go with containers and peers."""
    link = parse_link_event(event)
    return link is not None and link.from_bridge and not link.name.startswith(("veth", "vxlan-"))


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
