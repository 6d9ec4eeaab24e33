"""Lowers the MTU of containers that were attached with a larger one, and reads the underlay's MTU.

A bridge silently drops frames that are too long for a port. A container that keeps the MTU of an earlier run would hang
as soon as it sends long packets. A container gets its MTU in `weave_py/host/containers/attach.py`, by default that of
the bridge, which `weave_py/daemon/datapaths/setup.py` sets.
"""

import contextlib
import socket
from collections.abc import Iterable
from functools import partial
from ipaddress import IPv4Address, IPv6Address, ip_address
from typing import NamedTuple

from linux import netns
from linux.errors import HostError
from linux.netlink.links import ports
from linux.netlink.rtnetlink import Rtnetlink
from weave_py.host.containers.discovery import containers

# An interface with this MTU is the loopback: the address is one of this host's.
_LOOPBACK_MTU = 65536


class Underlay(NamedTuple):
    """An interface that leads to peers: its MTU in bytes, and whether they are reached by IPv6."""

    mtu: int
    v6: bool


def fit_containers(bridge: str, mtu: int, proc: str = "/proc") -> list[str]:
    """Lower the MTU (octets) of all containers on the bridge that have a larger one; returns their names."""
    changed = []
    large = [port for port in ports(bridge) if port.peer_namespace is not None and port.mtu > mtu]
    for container in containers(bridge, proc) if large else ():
        # The container may end meanwhile.
        with contextlib.suppress(HostError, OSError):
            if netns.inside(container.namespace, partial(_lower, container.interface, mtu)):
                changed.append(container.ident)
    with Rtnetlink() as host:
        for port in large:
            with contextlib.suppress(OSError):
                host.set_mtu(port.index, mtu)
    return changed


def _lower(interface: str, mtu: int) -> bool:
    """In the container: lower the interface's MTU."""
    with Rtnetlink() as there:
        link = there.link(interface)
        if link is None or link.mtu <= mtu:
            return False
        there.set_mtu(link.index, mtu)
        return True


def find_underlays(peers: Iterable[str] = ()) -> list[Underlay]:
    """The interfaces that lead to the peers given by address; if there are none, that of the default route, if any."""
    with Rtnetlink() as host:
        addresses = [address for address in map(_parse_address, peers) if address is not None]
        to_peers = [_read_underlay(host, host.interface_to(address), address.version == 6) for address in addresses]
        if any(to_peers):
            return [underlay for underlay in to_peers if underlay is not None]
        for family in (socket.AF_INET, socket.AF_INET6):
            for route in host.routes(family):
                if route.way.destination.prefixlen == 0 and (
                    underlay := _read_underlay(host, route.index, family == socket.AF_INET6)
                ):
                    return [underlay]
    return []


def _read_underlay(host: Rtnetlink, index: int | None, v6: bool) -> Underlay | None:
    link = None if index is None else host.link_at(index)
    return None if link is None or link.mtu >= _LOOPBACK_MTU else Underlay(link.mtu, v6)


def _parse_address(peer: str) -> IPv4Address | IPv6Address | None:
    """The address in `host` or `host:port`; None for a name, since the router's start does not wait for DNS."""
    for text in (peer, peer.rpartition(":")[0]):
        with contextlib.suppress(ValueError):
            return ip_address(text.strip("[]"))
    return None
