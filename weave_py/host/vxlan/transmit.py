"""Transmit devices: VXLAN devices by which the kernel's data path sends to one next hop each.

Such a device is on no bridge. A BPF program gives it frames, which it sends to one host's UDP port with one network
identifier. A VXLAN device also listens, here on a port of its own; the caller attaches a program that drops everything
that arrives, and only then sets the device up. Its alias holds its parameters. It stays when the router ends.
Source: docs/protocol/vxlan.md, "VNI".
"""

import socket
from collections.abc import Sequence
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.links import links
from weave_py.host.bridge.device import error_text
from weave_py.host.vxlan import plain as plain_vxlan

# Weave Net's own reset removes devices with this prefix, too.
PREFIX = "vethwe-w"
_LABEL = "weave"


class Found(NamedTuple):
    """An existing device: the number in its name, its index, its UDP port, the parameters in its alias.

    A device without parameters is incomplete.
    """

    number: int
    index: int  # type: ignore[assignment]  # a tuple's method, unused
    listens: int
    label: str


class Aim(NamedTuple):
    """Where a device sends: our address, the remote host and UDP port, the network identifier."""

    local: str
    remote: str
    port: int
    vni: int


def devices() -> Sequence[Found]:
    """All existing devices. Raises HostError."""
    try:
        return [
            _found(int(number), link.index, link.alias)
            for link in links()
            if (link.kind, link.name[: len(PREFIX)]) == (plain_vxlan.KIND, PREFIX)
            and (number := link.name.removeprefix(PREFIX)).isdecimal()
        ]
    except OSError as error:
        raise HostError(f"unable to list transmit devices: {error_text(error)}") from error


def _found(number: int, index: int, alias: str) -> Found:
    mark, _, rest = alias.partition(" ")
    port, _, label = rest.partition(" ")
    whole = mark == _LABEL and port.isdecimal()
    return Found(number, index, int(port) if whole else 0, label if whole else "")


def make(number: int, label: str, aim: Aim, listens: int, mtu: int) -> int:
    """Create a device, down, replacing one with this number. Returns its index. Raises HostError."""
    # The VNI for reception is unused but must be unique on a port.
    ends = plain_vxlan.Ends(aim.local, listens, number + 1, aim.remote, aim.port, aim.vni)
    return plain_vxlan.make(f"{PREFIX}{number}", f"{_LABEL} {listens} {label}", ends, mtu, up=False)


def free_port() -> int:
    """A free UDP port. Raises HostError."""
    try:
        with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sock:
            sock.bind(("", 0))
            return int(sock.getsockname()[1])
    except OSError as error:
        raise HostError(f"no free UDP port: {error.strerror}") from error


def remove(number: int) -> None:
    """Remove a device if it exists. Raises HostError."""
    plain_vxlan.remove(f"{PREFIX}{number}")


def remove_all() -> list[str]:
    """Remove all devices; returns their names. Raises HostError."""
    found = devices()
    for device in found:
        remove(device.number)
    return [f"{PREFIX}{device.number}" for device in found]
