"""VXLAN devices in external mode, for the eBPF data path: each receives every VNI on one UDP port.

They are isolated ports of the bridge, like sleeve's, and outlive the router so that the kernel keeps forwarding. The
bridge floods only to the first one. Source: docs/protocol/vxlan.md, "Packet".
"""

import contextlib
import socket
from collections.abc import Callable

from fastdp import offload_filters
from fastdp.inherited import clear_underlay_links, stop_caching
from fastdp.offload_filters import detach_offload, has_offload
from fastdp.vxlan_devices import delete_device
from linux.bpf.syscall import BpfError
from linux.errors import HostError, as_host_error
from linux.netlink.links import list_bridge_ports, list_links
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.sysctl import disable_accept_ra, disable_ipv6
from weave_py.router.bridge import bypass
from weave_py.router.bridge.tap import make_port_flags

PREFIX = "vxlan-"
_ALIAS = "weave"


def ensure_vxlan(
    bridge: str, port: int, mtu: int, *, floods: bool, prepare: Callable[[int], None] | None = None
) -> int:
    """Create or correct the device of a UDP port: up, on the bridge, with this MTU. Return its index.

    A foreign device with this name, such as one in a 2.8 router's datapath, is replaced, because two devices cannot
    share a UDP port. `prepare` is called with the index before a new device can receive. Raises HostError.
    """
    name = f"{PREFIX}{port}"
    with as_host_error(f"unable to create {name}"), Rtnetlink() as host:
        master, device = host.get_link(bridge), host.get_link(name)
        if master is None:
            raise HostError(f"bridge {bridge} does not exist")
        if device is not None and not is_on_bridge(device, master.index):
            host.delete_link(device.index)
            device = None
        if device is None:
            host.add_vxlan(name, mtu, port)
        index = socket.if_nametoindex(name)
        host.set_alias(index, _ALIAS)
        if prepare is not None:
            prepare(index)
        _configure_port(host, index, name, master.index, mtu, floods)
        return index


def rejoin_bridge(bridge: str, name: str, mtu: int, *, floods: bool) -> None:
    """Add an existing device to the bridge again. Raises HostError."""
    with as_host_error(f"unable to add {name} to {bridge}"), Rtnetlink() as host:
        master, device = host.get_link(bridge), host.get_link(name)
        if master is None or device is None:
            raise HostError(f"{name} or {bridge} is gone")
        _configure_port(host, device.index, name, master.index, mtu, floods)


def _configure_port(host: Rtnetlink, index: int, name: str, master: int, mtu: int, floods: bool) -> None:
    disable_ipv6(name)
    disable_accept_ra(name)
    host.set_mtu(index, mtu)
    host.set_master(index, master)
    host.set_port_flags(index, **make_port_flags(flood_unknown=floods, floods=floods))
    host.set_up(index)


def is_external_vxlan(link: Link) -> bool:
    """Return whether a link is such a device. The name alone proves nothing: others name a device after its VNI."""
    return link.external_port is not None and link.name == f"{PREFIX}{link.external_port}"


def is_on_bridge(link: Link, bridge_index: int | None) -> bool:
    """Return whether a link is such a device and a port of this bridge."""
    return is_external_vxlan(link) and link.master is not None and link.master == bridge_index


def is_ours(link: Link, bridge_index: int | None) -> bool:
    """Return whether a router created this device. It has our alias, or is a port of our bridge."""
    return is_on_bridge(link, bridge_index) or (is_external_vxlan(link) and link.alias == _ALIAS)


def remove_vxlan(port: int) -> None:
    """Free a UDP port by deleting its device, whoever created it. Raises HostError."""
    delete_device(f"{PREFIX}{port}")


def remove_vxlans(bridge: str) -> list[str]:
    """Delete all such devices of a bridge and the underlay's program; return their names.

    The kernel then forwards nothing between hosts. Containers that bypassed the bridge use it again. Raises HostError.
    """
    with as_host_error(f"unable to remove VXLAN devices of {bridge}"), Rtnetlink() as host:
        devices = [port for port in list_bridge_ports(bridge) if is_external_vxlan(port)]
        # The flow cache needs a device to update conntrack and to drop its copies, so it ends first.
        for device in devices:
            with contextlib.suppress(BpfError):
                stop_caching(device.index)
        programs = remove_underlay_programs(bridge)
        bypass.remove_programs(bridge)
        for device in devices:
            host.delete_link(device.index)
        return [*(device.name for device in devices), *programs]


def remove_underlay_programs(bridge: str) -> list[str]:
    """Remove the program for direct routing and VXLAN encapsulation from all interfaces but a bridge and its ports.

    A tc filter is found by its name, which needs no right to use eBPF. Its qdisc stays while the bridge exists, since
    deleting one drops the interface's packets for a moment. Returns a phrase for each interface. Raises HostError.
    """
    with as_host_error("unable to remove the BPF program for direct routing"):
        links = list_links()
        master = next((link.index for link in links if link.name == bridge), -1)
        underlays = [link for link in links if master not in (link.index, link.master) and has_offload(link.index)]
        for link in underlays:
            # The programs on containers' ports would otherwise use the links until their entries expire, which is all
            # that a router without the right to use eBPF can rely on.
            with contextlib.suppress(BpfError):
                clear_underlay_links(link.index)
            if master == -1:
                detach_offload(link.index)
            else:
                offload_filters.remove_programs(link.index)
        return [f"the BPF program on {link.name}" for link in underlays]
