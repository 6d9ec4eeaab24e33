"""Per-peer VXLAN devices, which form the fast data path on a kernel that does not accept our eBPF programs.

A device receives the peer's frames with one VNI, and sends to one VTEP with another VNI. It is an isolated
port of the bridge, on which the bridge learns addresses. Its alias holds its parameters. It outlives the router, so
that the kernel keeps forwarding. Source: docs/protocol/vxlan.md, "VNI".
"""

from collections.abc import Mapping
from typing import NamedTuple

from linux.errors import HostError, as_host_error
from linux.netlink.links import list_links
from linux.netlink.rtnetlink import Link, Rtnetlink
from weave_py.bridge.tap import TAP_NAME
from weave_py.bridge.vxlan import plain

PREFIX = "vxlan-p"
_ALIAS_PREFIX = "weave "


class PerPeerDevice(NamedTuple):
    """An existing device: its index, the parameters in its alias, and whether it is on the bridge."""

    index: int  # type: ignore[assignment]  # a tuple's method, unused
    label: str
    joined: bool


def is_per_peer_vxlan(link: Link) -> bool:
    return link.kind == plain.KIND and link.name.startswith(PREFIX) and link.alias.startswith(_ALIAS_PREFIX)


def list_devices(bridge: str) -> Mapping[str, PerPeerDevice]:
    """Return all existing devices by name. Raises HostError."""
    with as_host_error("unable to list VXLAN devices"):
        all_links = list_links()
    master = next((link.index for link in all_links if link.name == bridge), -1)
    return {
        link.name: PerPeerDevice(link.index, link.alias.removeprefix(_ALIAS_PREFIX), link.master == master)
        for link in filter(is_per_peer_vxlan, all_links)
    }


def create_device(name: str, label: str, ends: tuple[str, str], port: int, vnis: tuple[int, int], mtu: int) -> int:
    """Create a device that is up and on no bridge; return its index. Raises HostError.

    `ends` are our address and the peer's; `vnis` are the VNIs of received and of sent frames.
    """
    (local, remote), (local_vni, remote_vni) = ends, vnis
    tunnel = plain.TunnelEndpoints(local, port, local_vni, remote, port, remote_vni)
    return plain.create_device(name, _ALIAS_PREFIX + label, tunnel, mtu)


def join_bridge(bridge: str, name: str) -> None:
    """Add a device to the bridge, and flush the FDB entries of sleeve's port. Raises HostError."""
    with as_host_error(f"unable to add {name} to {bridge}"), Rtnetlink() as host:
        master, device, sleeve = host.get_link(bridge), host.get_link(name), host.get_link(TAP_NAME)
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


def remove_all(bridge: str) -> list[str]:
    """Delete all devices, and return their names. Raises HostError."""
    names = list(list_devices(bridge))
    for name in names:
        plain.delete_device(name)
    return names
