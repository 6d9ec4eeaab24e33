"""Restores the bridge and its ports when other programs change them.

networkd and netplan remove devices and addresses that they do not know, and a mistyped `ip link` does the same.

Restored are the bridge with MAC, MTU and addresses; the ports of sleeve and of the kernel's data path, with their
flags, without which frames would loop; and containers' ports. A container's port on another bridge was moved there on
purpose and stays. Acts on the calling thread's namespace. Source: rtnetlink(7).
"""

import errno
from collections.abc import Iterable, Iterator, Mapping
from typing import NamedTuple

from linux.errors import HostError
from linux.netlink.addresses import Address
from linux.netlink.bridge_ports import PortHistory, read_port_flags
from linux.netlink.links import by_name, links
from linux.netlink.rtnetlink import Link, Rtnetlink, interface_lost
from weave_py.host.bridge import tap
from weave_py.host.bridge.device import JOINT, ensure_bridge, error_text
from weave_py.host.bridge.expose import add_address, on_bridge, on_bridge6
from weave_py.host.changes import notifications
from weave_py.host.containers.discovery import is_container_port
from weave_py.host.vxlan import external as vxlan
from weave_py.host.vxlan import per_peer as peer_vxlan


class Shape(NamedTuple):
    """How the bridge must be: its name, its MAC address as text, its MTU in octets.

    `floods`: the UDP port whose VXLAN device gets the bridge's floods; None if there is no such device.
    """

    bridge: str
    mac: str
    mtu: int
    floods: int | None = None


class BridgeGuard:
    """Restores one bridge. `check` blocks for milliseconds; call it from one thread at a time."""

    def __init__(self, shape: Shape) -> None:
        self._shape = shape
        self.history = PortHistory()

    @property
    def shape(self) -> Shape:
        return self._shape

    def check(self, addresses: Iterable[Address]) -> list[str]:
        """Restore what is wrong; returns a phrase for each repair. Raises HostError."""
        try:
            return list(self._check(addresses))
        except OSError as error:
            raise HostError(f"unable to put bridge {self._shape.bridge} right: {error_text(error)}") from error

    def _check(self, addresses: Iterable[Address]) -> Iterator[str]:
        shape = self._shape
        link = by_name(shape.bridge)
        if link is not None and link.kind != "bridge":
            raise HostError(f"bridge {shape.bridge} is gone and cannot be created: another interface has its name")
        wrong = _wrong(link, shape)
        if wrong:
            ensure_bridge(shape.bridge, shape.mac, shape.mtu)
            yield wrong
        yield from self._ports()
        there = (*on_bridge(shape.bridge), *on_bridge6(shape.bridge))
        for address in addresses:
            if address not in there:
                add_address(shape.bridge, address)
                yield f"address {address} was gone"

    def _ports(self) -> Iterator[str]:
        shape = self._shape
        found = {link.name: link for link in links()}
        bridge, flags = found.get(shape.bridge), read_port_flags()
        if bridge is None:
            raise HostError(f"bridge {shape.bridge} is gone")
        for link in found.values():
            if link.master not in (None, bridge.index):
                continue
            if fault := self._restore_port(link, bridge, flags.get(link.index, {})):
                yield f"{link.name} {fault}"

    def _restore_port(self, link: Link, bridge: Link, flags: Mapping[str, bool]) -> str:
        """Restore an interface if it is one of our ports. Returns its fault, or an empty text."""
        shape, name = self._shape, link.name
        fault = "was off the bridge" if link.master is None else "" if link.up else "was down"
        if link.index in self.history.unfinished and name != tap.TAP_NAME:
            return ""
        if name == tap.TAP_NAME and link.kind == "tun":
            unknown = shape.floods is None
            if fault := fault or _compare_port(link, shape.mtu, flags, tap.port_flags(unknown=unknown)):
                tap.join(shape.bridge, shape.mtu, unknown=unknown)
        elif shape.floods is not None and vxlan.is_device(link):
            floods = name == f"{vxlan.PREFIX}{shape.floods}"
            if fault := fault or _compare_port(link, shape.mtu, flags, tap.port_flags(unknown=floods, floods=floods)):
                vxlan.join(shape.bridge, name, shape.mtu, floods=floods)
        elif is_container_port(link):
            if fault and not _plug(link, bridge, hairpin=link.index not in self.history.without_hairpin):
                return ""
        elif name.startswith(JOINT[0]) and link.kind == "veth":
            # With hairpin mode the other bridge would get its own floods back.
            if fault and not _plug(link, bridge, hairpin=False):
                return ""
        elif peer_vxlan.is_ours(link) and link.master is not None:
            # Only `DirectDevices` knows which of these belong on the bridge.
            if fault := fault or _compare_port(link, link.mtu, flags, tap.port_flags()):
                with Rtnetlink() as host:
                    host.set_port(link.index, **tap.port_flags())
                    host.set_up(link.index)
        else:
            return ""
        return fault


def _compare_port(link: Link, mtu: int, flags: Mapping[str, bool], wanted: Mapping[str, bool]) -> str:
    """How a port differs from this MTU and the wanted flags; empty if it does not."""
    wrong = [f"{name} {'off' if on else 'on'}" for name, on in wanted.items() if flags.get(name, on) != on]
    if link.mtu != mtu:
        wrong.append(f"MTU {link.mtu}")
    return f"had {', '.join(wrong)}" if wrong else ""


def _wrong(link: Link | None, shape: Shape) -> str:
    """The faults of the bridge itself; empty if there are none."""
    if link is None:
        return "the bridge was gone"
    if not link.up:
        return "the bridge was down"
    if link.mtu != shape.mtu:
        return f"its MTU was {link.mtu}"
    return f"its MAC was {link.mac}" if link.mac != shape.mac else ""


def _plug(port: Link, bridge: Link, *, hairpin: bool) -> bool:
    """Put a container's port on the bridge and set it up. Returns False if the container has ended meanwhile."""
    try:
        with Rtnetlink() as host:
            if port.master is None:
                host.set_master(port.index, bridge.index)
                # The bridge would otherwise take the MTU of its smallest port.
                host.set_mtu(bridge.index, bridge.mtu)
                host.set_hairpin(port.index, hairpin)
            host.set_up(port.index)
    except OSError as error:
        if error.errno == errno.ENODEV:
            return False
        raise HostError(f"unable to put {port.name} on {bridge.name}: {error_text(error)}") from error
    return True


class BridgeEvents:
    """The kernel's notifications of changes: a socket to wait for.

    `changed`: whether anything was changed; the reader resets it.
    """

    def __init__(self, shape: Shape, history: PortHistory | None = None) -> None:
        self._shape = shape
        self._history = history or PortHistory()
        self._socket = notifications(tc=True)
        self.changed = True

    def fileno(self) -> int:
        return self._socket.fileno()

    def close(self) -> None:
        self._socket.close()

    def read(self) -> bool:
        """Read the notifications; returns whether the bridge, a port or a tc filter may need a repair."""
        shape, hurt = self._shape, False
        while True:
            try:
                data = self._socket.recv(1 << 16)
            except BlockingIOError:
                return hurt
            except OSError:
                # The socket overflowed, so anything may have changed.
                self._history.unfinished.clear()
                self.changed = True
                return True
            self.changed = True
            hurt = self._history.record(data) or interface_lost(data, shape.bridge, shape.mtu) or hurt
