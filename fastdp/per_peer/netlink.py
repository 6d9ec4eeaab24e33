"""Creates and changes per-peer VXLAN devices in the kernel.

A device receives the peer's frames with one VNI, and sends to one VTEP with another VNI. It is an isolated port of the
bridge, on which the bridge learns addresses. Its alias holds its parameters. It outlives the router, so that the kernel
keeps forwarding. Source: docs/protocol/vxlan.md, "VNI".
"""

import errno
import socket
from collections.abc import Mapping
from ipaddress import ip_address
from typing import NamedTuple

from fastdp.vxlan_devices import PER_PEER_ALIAS_PREFIX, is_per_peer_vxlan
from linux.errors import HostError, as_host_error
from linux.netlink.links import list_links
from linux.netlink.rtnetlink import Rtnetlink
from linux.sysctl import disable_accept_ra, disable_ipv6


class PerPeerDevice(NamedTuple):
    """An existing device: its index, the parameters in its alias, and whether it is on the bridge."""

    index: int  # type: ignore[assignment]  # a tuple's method, unused
    label: str
    joined: bool


def list_devices(bridge: str) -> Mapping[str, PerPeerDevice]:
    """Return all existing devices by name. Raises HostError."""
    with as_host_error("unable to list VXLAN devices"):
        all_links = list_links()
    master = next((link.index for link in all_links if link.name == bridge), -1)
    return {
        link.name: PerPeerDevice(link.index, link.alias.removeprefix(PER_PEER_ALIAS_PREFIX), link.master == master)
        for link in filter(is_per_peer_vxlan, all_links)
    }


def create_device(name: str, label: str, ends: tuple[str, str], port: int, vnis: tuple[int, int], mtu: int) -> int:
    """Create or replace a device, up and on no bridge; return its index. Raises HostError.

    `ends` are our address and the peer's; `vnis` are the VNIs of received and of sent frames.
    """
    (local, remote), (local_vni, remote_vni) = ends, vnis
    with as_host_error(f"unable to create {name}"), Rtnetlink() as host:
        if previous := host.get_link(name):
            host.delete_link(previous.index)
        host.add_vxlan(name, mtu, port, local_vni, ip_address(local))
        index = socket.if_nametoindex(name)
        disable_ipv6(name)
        disable_accept_ra(name)
        host.add_default_vtep(index, ip_address(remote), port, remote_vni)
        host.set_mtu(index, mtu)
        host.set_alias(index, PER_PEER_ALIAS_PREFIX + label)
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


def join_bridge(bridge: str, name: str, tap: str) -> None:
    """Add a device to the bridge, and flush the FDB entries of sleeve's port `tap`. Raises HostError."""
    with as_host_error(f"unable to add {name} to {bridge}"), Rtnetlink() as host:
        master, device, sleeve = host.get_link(bridge), host.get_link(name), host.get_link(tap)
        if master is None or device is None:
            raise HostError(f"{name} or {bridge} is gone")
        host.set_master(device.index, master.index)
        host.set_port_flags(device.index, isolated=True, hairpin=False, learning=True)
        if sleeve is not None:
            host.flush_fdb(sleeve.index)


def leave_bridge(name: str) -> None:
    """Take a device off the bridge, if it exists; that also deletes its FDB entries. Raises HostError."""
    with as_host_error(f"unable to change {name}"), Rtnetlink() as host:
        if device := host.get_link(name):
            host.set_master(device.index, 0)
