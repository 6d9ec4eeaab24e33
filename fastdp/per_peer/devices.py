"""Provides the host's VXLAN devices to per-peer VXLAN (`fastdp.per_peer.datapath.PerPeerBackend`)."""

import contextlib
import threading
from collections.abc import Iterator, Sequence

from fastdp.codec import make_vni
from fastdp.errors import as_kernel_error
from fastdp.per_peer import netlink
from fastdp.per_peer.datapath import TunnelEnds
from fastdp.vxlan_devices import PER_PEER_PREFIX, delete_device


class PerPeerDevices:
    """The devices on a bridge with this MTU. `tap` is the name of sleeve's port."""

    def __init__(self, bridge: str, tap: str, mtu: int) -> None:
        self._bridge = bridge
        self._tap = tap
        self.mtu = mtu
        # The devices that belong on the bridge. `restore_ports` reads the set in another thread.
        self._lock = threading.Lock()
        with as_kernel_error():
            self._joined = {name for name, device in netlink.list_devices(bridge).items() if device.joined}
        # The short id under which the existing devices send.
        self.previous_short_id = next((ends.own_id for ends, _, _ in reversed(self.list_devices())), None)

    @as_kernel_error()
    def check_support(self, port: int) -> None:
        """Check that the kernel can create such a device. Raises KernelError."""
        name = f"{PER_PEER_PREFIX}-check"
        netlink.create_device(name, "check", ("127.0.0.1", "127.0.0.1"), port, (0, 0), self.mtu)
        delete_device(name)

    @as_kernel_error()
    def list_devices(self) -> Sequence[tuple[TunnelEnds, int, bool]]:
        devices = []
        for device in netlink.list_devices(self._bridge).values():
            with contextlib.suppress(ValueError):
                devices.append((TunnelEnds.parse(device.label), device.index, device.joined))
        return devices

    def create_device(self, ends: TunnelEnds, vnis: tuple[int, int]) -> int:
        name, addresses = PER_PEER_PREFIX + ends.name, (ends.local, ends.remote)
        with self._lock, as_kernel_error():
            return netlink.create_device(name, ends.format_alias(), addresses, ends.port, vnis, self.mtu)

    def join_bridge(self, name: str) -> None:
        with self._lock, as_kernel_error():
            netlink.join_bridge(self._bridge, PER_PEER_PREFIX + name, self._tap)
            self._joined.add(PER_PEER_PREFIX + name)

    def leave_bridge(self, name: str) -> None:
        with self._lock, as_kernel_error():
            self._joined.discard(PER_PEER_PREFIX + name)
            netlink.leave_bridge(PER_PEER_PREFIX + name)

    def remove_device(self, name: str) -> None:
        with self._lock, as_kernel_error():
            self._joined.discard(PER_PEER_PREFIX + name)
            delete_device(PER_PEER_PREFIX + name)

    def repair_devices(self) -> Iterator[str]:
        """Undo other programs' changes to the devices (a `Restorer`). Raises HostError, KernelError."""
        for ends, index, _ in self.list_devices():
            vni = make_vni(ends.own_id, ends.peer_id)
            yield from netlink.repair_device(index, ends.remote, ends.port, vni, self.mtu)

    def restore_ports(self) -> list[str]:
        """Put back the devices that were taken off the bridge (a `Restorer`). Raises KernelError."""
        with self._lock, as_kernel_error():
            devices = netlink.list_devices(self._bridge)
            detached = [name for name, device in devices.items() if name in self._joined and not device.joined]
            for name in detached:
                netlink.join_bridge(self._bridge, name, self._tap)
        return [f"{name} was off the bridge" for name in detached]
