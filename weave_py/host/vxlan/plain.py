"""Creates VXLAN devices that send everything to one host with one VNI: shared by `peer_vxlan` and `transmit`.

They learn no addresses. Their alias holds their parameters.
"""

import socket
from collections.abc import Callable
from ipaddress import ip_address
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.iproute import IPRoute
from linux.netlink.links import by_name
from linux.netlink.rtnetlink import Rtnetlink
from linux.sysctl import refuse_advertisements, silence
from weave_py.host.bridge.device import error_text

KIND = "vxlan"


class Ends(NamedTuple):
    """Local address, UDP port and VNI, and those of the remote host."""

    local: str
    listens: int
    takes: int
    remote: str
    port: int
    vni: int


def make(name: str, alias: str, ends: Ends, mtu: int, *, up: bool) -> int:
    """Create a device with this MTU (octets), on no bridge, replacing one with this name. Returns its index.

    Raises HostError.
    """
    try:
        with Rtnetlink() as host:
            former = host.link(name)
            if former is not None:
                host.delete_link(former.index)
            host.add_vxlan(name, mtu, ends.listens, ends.takes, ip_address(ends.local))
            index = socket.if_nametoindex(name)
            silence(name)
            refuse_advertisements(name)
            host.add_destination(index, ip_address(ends.remote), ends.port, ends.vni)
            host.set_mtu(index, mtu)
            host.set_alias(index, alias)
            if up:
                host.set_up(index)
            return index
    except OSError as error:
        raise HostError(f"unable to make {name}: {error_text(error)}") from error


def remove(name: str) -> None:
    """Remove a device if it exists. Raises HostError."""
    try:
        with Rtnetlink() as host:
            device = host.link(name)
            if device is not None:
                host.delete_link(device.index)
    except OSError as error:
        raise HostError(f"unable to remove {name}: {error_text(error)}") from error


def change(name: str, act: Callable[[IPRoute, int], object]) -> None:
    """Change a device if it exists. Raises HostError."""
    try:
        with IPRoute() as ip:
            device = by_name(name)
            if device is not None:
                act(ip, device.index)
    except OSError as error:
        raise HostError(f"unable to change {name}: {error_text(error)}") from error
