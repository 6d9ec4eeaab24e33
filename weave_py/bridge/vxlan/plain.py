"""Creates point-to-point VXLAN devices, which send everything to one VTEP with one VNI, for `per_peer`.

They do not learn addresses, and their alias holds their parameters.
"""

import errno
import socket
from ipaddress import ip_address
from typing import NamedTuple

from linux.errors import as_host_error
from linux.netlink.rtnetlink import Rtnetlink
from linux.sysctl import disable_accept_ra, disable_ipv6

KIND = "vxlan"


class TunnelEndpoints(NamedTuple):
    """The address, UDP port and VNI with which a device receives, and those to which it sends."""

    local: str
    local_port: int
    local_vni: int
    remote: str
    remote_port: int
    remote_vni: int


def create_device(name: str, alias: str, tunnel: TunnelEndpoints, mtu: int) -> int:
    """Create a device on no bridge, replacing one with this name; return its index. Raises HostError."""
    with as_host_error(f"unable to create {name}"), Rtnetlink() as host:
        if previous := host.get_link(name):
            host.delete_link(previous.index)
        host.add_vxlan(name, mtu, tunnel.local_port, tunnel.local_vni, ip_address(tunnel.local))
        index = socket.if_nametoindex(name)
        disable_ipv6(name)
        disable_accept_ra(name)
        host.add_default_vtep(index, ip_address(tunnel.remote), tunnel.remote_port, tunnel.remote_vni)
        host.set_mtu(index, mtu)
        host.set_alias(index, alias)
        host.set_up(index)
        return index


def repair_device(index: int, remote: str, port: int, vni: int, mtu: int) -> list[str]:
    """Restore a device's MTU and the VTEP to which it sends, and describe each fault. Raises HostError.

    Heartbeats leave through a UDP socket, so they reveal neither fault.
    """
    faults = []
    with as_host_error(f"unable to repair the VXLAN device for {remote}"), Rtnetlink() as host:
        if (device := host.get_link_by_index(index)) is None:
            return []
        try:
            if host.add_default_vtep(index, ip_address(remote), port, vni):
                faults.append(f"{device.name} had no default FDB entry")
            if device.mtu != mtu:
                host.set_mtu(index, mtu)
                faults.append(f"{device.name} had MTU {device.mtu}")
        except OSError as error:
            # The data path replaces a device that has just been deleted.
            if error.errno != errno.ENODEV:
                raise
    return faults


def delete_device(name: str) -> None:
    """Delete a device, if it exists. Raises HostError."""
    with as_host_error(f"unable to remove {name}"), Rtnetlink() as host:
        if device := host.get_link(name):
            host.delete_link(device.index)
