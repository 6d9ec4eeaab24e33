"""VXLAN devices for one peer each: the fast data path of a kernel that accepts no BPF program.

A device receives one network identifier, that of frames from the peer to us, and sends to one host with another one. On
the bridge it is an isolated port, behind which the bridge learns addresses. Its alias holds its parameters. It stays
when the router ends, so that the kernel goes on forwarding. Source: docs/protocol/vxlan.md, "VNI".
"""

from collections.abc import Mapping
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.iproute import IPRoute
from linux.netlink.links import by_name, links
from linux.netlink.rtnetlink import Link
from weave_py.host.bridge.device import error_text
from weave_py.host.bridge.tap import TAP_NAME
from weave_py.host.vxlan import plain as plain_vxlan

PREFIX = "vxlan-p"
_LABEL = "weave "


class Found(NamedTuple):
    """An existing device: its index, the parameters in its alias, whether it is on the bridge."""

    index: int  # type: ignore[assignment]  # a tuple's method, unused
    label: str
    joined: bool


def is_ours(link: Link) -> bool:
    """Whether a link is such a device."""
    return link.kind == plain_vxlan.KIND and link.name.startswith(PREFIX) and link.alias.startswith(_LABEL)


def devices(bridge: str) -> Mapping[str, Found]:
    """All existing devices by name. Raises HostError."""
    try:
        master = by_name(bridge)
        return {
            link.name: Found(
                link.index, link.alias.removeprefix(_LABEL), master is not None and link.master == master.index
            )
            for link in links()
            if is_ours(link)
        }
    except OSError as error:
        raise HostError(f"unable to list VXLAN devices: {error_text(error)}") from error


def make(name: str, label: str, ends: tuple[str, str], port: int, vnis: tuple[int, int], mtu: int) -> int:
    """Create a device, up, on no bridge; returns its index. Raises HostError.

    `ends`: our address and the peer's; `vnis`: the identifiers of received and of sent frames.
    """
    local, remote = ends
    taken, sent = vnis
    whole = plain_vxlan.Ends(local, port, taken, remote, port, sent)
    return plain_vxlan.make(name, _LABEL + label, whole, mtu, up=True)


def join(bridge: str, name: str) -> None:
    """Add a device to the bridge, and forget the addresses learned behind sleeve's port. Raises HostError."""
    try:
        with IPRoute() as ip:
            master, device, sleeve = by_name(bridge), by_name(name), by_name(TAP_NAME)
            if master is None or device is None:
                raise HostError(f"{name} or {bridge} is gone")
            ip.link("set", index=device.index, master=master.index)
            ip.brport("set", index=device.index, isolated=1, mode=0, learning=1)
            if sleeve is not None:
                ip.brport("set", index=sleeve.index, flush=None)
    except OSError as error:
        raise HostError(f"unable to put {name} on {bridge}: {error_text(error)}") from error


def leave(name: str) -> None:
    """Remove a device from the bridge, with the addresses learned behind it. Raises HostError."""
    plain_vxlan.change(name, lambda ip, index: ip.link("set", index=index, master=0))


def remove_all(bridge: str) -> list[str]:
    """Remove all devices; returns their names. Raises HostError."""
    found = list(devices(bridge))
    for name in found:
        plain_vxlan.remove(name)
    return found
