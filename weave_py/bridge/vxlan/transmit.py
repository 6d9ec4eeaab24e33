"""Transmit devices: the VXLAN devices through which the eBPF data path sends, one for each next hop.

Such a device is on no bridge. An eBPF program redirects frames to it, and it sends them to one VTEP with one VNI.
Every VXLAN device also listens, here on a spare UDP port; so the caller attaches a program that drops all that arrives,
and only then sets the device up. Its alias holds its parameters. It outlives the router.
Source: docs/protocol/vxlan.md, "VNI".
"""

import socket
from collections.abc import Sequence
from typing import NamedTuple

from linux.errors import as_host_error
from linux.netlink.links import list_links
from linux.netlink.rtnetlink import Link
from weave_py.bridge.tunnels import TRANSMIT_PREFIX
from weave_py.bridge.vxlan import plain

# Weave Net's own reset also deletes the devices with this prefix.
PREFIX = TRANSMIT_PREFIX
_ALIAS_PREFIX = "weave"


class TransmitDevice(NamedTuple):
    """An existing device: the number in its name, its index, its local UDP port, and the parameters in its alias.

    A device without parameters is incomplete.
    """

    number: int
    index: int  # type: ignore[assignment]  # a tuple's method, unused
    local_port: int
    label: str


class TunnelTarget(NamedTuple):
    """The tunnel of a device: our address, the remote VTEP's address and UDP port, and the VNI."""

    local: str
    remote: str
    port: int
    vni: int


def list_devices() -> Sequence[TransmitDevice]:
    """Return all existing devices. Raises HostError."""
    with as_host_error("unable to list transmit devices"):
        return [
            _parse_device(int(number), link)
            for link in list_links()
            if link.kind == plain.KIND and link.name.startswith(PREFIX)
            if (number := link.name.removeprefix(PREFIX)).isdecimal()
        ]


def _parse_device(number: int, link: Link) -> TransmitDevice:
    prefix, _, rest = link.alias.partition(" ")
    port, _, label = rest.partition(" ")
    complete = prefix == _ALIAS_PREFIX and port.isdecimal()
    return TransmitDevice(number, link.index, int(port) if complete else 0, label if complete else "")


def create_device(number: int, label: str, target: TunnelTarget, local_port: int, mtu: int) -> int:
    """Create a device that is down, replacing one with this number; return its index. Raises HostError."""
    # The receiving VNI is unused, but must be unique on a UDP port.
    tunnel = plain.TunnelEndpoints(target.local, local_port, number + 1, target.remote, target.port, target.vni)
    return plain.create_device(f"{PREFIX}{number}", f"{_ALIAS_PREFIX} {local_port} {label}", tunnel, mtu, up=False)


def find_free_port() -> int:
    """Find a free UDP port. Raises HostError."""
    with as_host_error("no free UDP port"), socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
        sock.bind(("", 0))
        return int(sock.getsockname()[1])


def delete_device(number: int) -> None:
    """Delete a device, if it exists. Raises HostError."""
    plain.delete_device(f"{PREFIX}{number}")


def remove_all() -> list[str]:
    """Delete all devices, and return their names. Raises HostError."""
    names = [f"{PREFIX}{device.number}" for device in list_devices()]
    for name in names:
        plain.delete_device(name)
    return names
