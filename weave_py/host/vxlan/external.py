"""VXLAN devices of the fast data path: each takes all network identifiers of one UDP port.

They are isolated ports of the bridge, like sleeve's, and stay when the router ends, so that the kernel goes on
forwarding. The bridge floods only to the first one. Source: docs/protocol/vxlan.md, "Packet".
"""

import socket

from linux.errors import HostError
from linux.netlink.rtnetlink import Link, Rtnetlink
from linux.sysctl import refuse_advertisements, silence
from weave_py.host.bridge import bypass
from weave_py.host.bridge.device import error_text
from weave_py.host.bridge.tap import port_flags
from weave_py.host.vxlan import transmit

PREFIX = "vxlan-"
KIND = "vxlan"


def ensure_vxlan(bridge: str, port: int, mtu: int, *, floods: bool) -> int:
    """Create or correct the device of a UDP port: up, on the bridge, with this MTU. Returns its index.

    Raises HostError.

    A foreign device with this name, such as one of a 2.8 router's datapath, is replaced, since two cannot share a port.
    """
    name = f"{PREFIX}{port}"
    try:
        with Rtnetlink() as host:
            master, device = host.link(bridge), host.link(name)
            if master is None:
                raise HostError(f"bridge {bridge} does not exist")
            if device is not None and not (device.kind == KIND and device.master == master.index):
                host.delete_link(device.index)
                device = None
            if device is None:
                host.add_vxlan(name, mtu, port)
            index = socket.if_nametoindex(name)
            _join(host, index, name, master.index, mtu, floods)
            return index
    except OSError as error:
        raise HostError(f"unable to make {name}: {error_text(error)}") from error


def join(bridge: str, name: str, mtu: int, *, floods: bool) -> None:
    """Add an existing device to the bridge again. Raises HostError."""
    try:
        with Rtnetlink() as host:
            master, device = host.link(bridge), host.link(name)
            if master is None or device is None:
                raise HostError(f"{name} or {bridge} is gone")
            _join(host, device.index, name, master.index, mtu, floods)
    except OSError as error:
        raise HostError(f"unable to put {name} on {bridge}: {error_text(error)}") from error


def _join(host: Rtnetlink, index: int, name: str, master: int, mtu: int, floods: bool) -> None:
    silence(name)
    refuse_advertisements(name)
    host.set_mtu(index, mtu)
    host.set_master(index, master)
    host.set_port(index, **port_flags(unknown=floods, floods=floods))
    host.set_up(index)


def is_device(link: Link) -> bool:
    """Whether a link has the kind and name of such a device."""
    return link.kind == KIND and link.name.removeprefix(PREFIX).isdecimal()


def is_ours(link: Link, bridge_index: int | None) -> bool:
    """Whether a link is such a device, on this bridge."""
    return is_device(link) and link.master is not None and link.master == bridge_index


def remove_vxlan(port: int) -> None:
    """Remove a UDP port's device, whoever made it, which frees the port. Raises HostError."""
    try:
        with Rtnetlink() as host:
            device = host.link(f"{PREFIX}{port}")
            if device is not None:
                host.delete_link(device.index)
    except OSError as error:
        raise HostError(f"unable to remove {PREFIX}{port}: {error_text(error)}") from error


def remove_vxlans(bridge: str) -> list[str]:
    """Remove all such devices of a bridge and all transmit devices; returns their names. Raises HostError.

    The kernel then forwards nothing. Containers that bypassed the bridge use it again.
    """
    try:
        bypass.remove_programs(bridge)
        with Rtnetlink() as host:
            master = host.link(bridge)
            found = [link for link in host.links() if master is not None and is_ours(link, master.index)]
            for link in found:
                host.delete_link(link.index)
        return [*(link.name for link in found), *transmit.remove_all()]
    except OSError as error:
        raise HostError(f"unable to remove VXLAN devices of {bridge}: {error_text(error)}") from error
