"""Makes the MTU of containers follow that of the bridge, and reads the underlay's MTU.

A bridge silently drops frames that are too long for a port. A container that keeps the MTU of a previous router would
lose the large packets that it sends, or those that it is sent. A container gets its MTU in
`weave_py/router/bridge/ports/attach.py`, by default that of the bridge, which
`weave_py/router/links/datapaths/setup.py` sets.
"""

import contextlib
import socket
from collections.abc import Iterable
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from linux import netns
from linux.errors import HostError
from linux.netlink.links import interface_name, list_bridge_ports, read_mtu
from linux.netlink.rtnetlink import Rtnetlink
from mesh.fwmark import get_mark
from weave_py.router.bridge.ports.discovery import list_containers

# An interface with this MTU is the loopback, so the address is one of this host's.
_LOOPBACK_MTU = 65536


class UnderlayLink(NamedTuple):
    """An interface that leads to peers: its MTU, and whether they are reached over IPv6."""

    mtu: int
    v6: bool


def update_container_mtus(bridge: str, mtu: int, previous_mtu: int | None, proc: str = "/proc") -> list[str]:
    """Give the bridge's MTU to the containers that have a larger one, or its previous one; return their identifiers.

    Any other MTU was chosen for the container, and stays.
    """

    def is_outdated(current: int) -> bool:
        return current > mtu or current == previous_mtu != mtu

    def update_interface(interface: str) -> bool:
        with Rtnetlink() as guest:
            link = guest.get_link(interface)
            if link is None or not is_outdated(link.mtu):
                return False
            guest.set_mtu(link.index, mtu)
            return True

    changed = []
    ports = [port for port in list_bridge_ports(bridge) if port.peer_nsid is not None and is_outdated(port.mtu)]
    for container in list_containers(bridge, proc) if ports else ():
        # The container may exit meanwhile.
        with contextlib.suppress(HostError, OSError):
            if netns.run_in_namespace(container.namespace, partial(update_interface, container.interface)):
                changed.append(container.ident)
    with Rtnetlink() as host:
        for port in ports:
            with contextlib.suppress(OSError):
                host.set_mtu(port.index, mtu)
    return changed


def find_peer_underlays(peers: Iterable[str]) -> list[UnderlayLink]:
    """Return the interfaces that lead to the peers given by address. The kernel answers this without a lock."""
    with Rtnetlink() as host:
        found = [
            _read_underlay(host.find_output_interface(address, mark=get_mark()), address.version == 6)
            for address in map(_parse_address, peers)
            if address is not None
        ]
    return [underlay for underlay in found if underlay is not None]


def find_underlays(peers: Iterable[str] = ()) -> list[UnderlayLink]:
    """Return the interfaces that lead to the peers given by address; without any, that of the default route."""
    if to_peers := find_peer_underlays(peers):
        return to_peers
    with Rtnetlink() as host:
        for family in (socket.AF_INET, socket.AF_INET6):
            for route in host.list_routes(family):
                if route.route.destination.prefixlen == 0 and (
                    underlay := _read_underlay(route.index, family == socket.AF_INET6)
                ):
                    return [underlay]
    return []


def list_addressed_interfaces() -> list[UnderlayLink]:
    """Return the interfaces with global addresses, except bridges, which mostly serve containers."""
    with Rtnetlink() as host:
        links = [
            (host.get_link_by_index(index), address.version == 6) for index, address in host.list_global_addresses()
        ]
    usable = [(link, v6) for link, v6 in links if link and link.up and link.kind != "bridge"]
    return [UnderlayLink(link.mtu, v6) for link, v6 in usable if link.mtu < _LOOPBACK_MTU]


def _read_underlay(index: int | None, v6: bool) -> UnderlayLink | None:
    mtu = None if index is None else read_mtu(interface_name(index))
    return None if mtu is None or mtu >= _LOOPBACK_MTU else UnderlayLink(mtu, v6)


def _parse_address(peer: str) -> IPv4Address | IPv6Address | None:
    """Parse `host` or `host:port`; return None for a name, because the router's start does not wait for DNS."""
    for text in (peer, peer.rpartition(":")[0]):
        with contextlib.suppress(ValueError):
            return ip_address(text.strip("[]"))
    return None
