"""Provides the host's VXLAN devices to per-peer VXLAN (`fastdp.per_peer.PerPeerBackend`)."""

import contextlib
import threading
from collections.abc import Iterator, Sequence

from fastdp.codec import make_vni
from fastdp.errors import as_kernel_error
from fastdp.per_peer import TunnelEnds
from weave_py.bridge.vxlan import per_peer as peer_vxlan
from weave_py.bridge.vxlan import plain as plain_vxlan


class PerPeerDevices:
    """The devices on a bridge with this MTU. `previous_short_id` is the one under which existing devices send."""

    def __init__(self, bridge: str, mtu: int) -> None:
        self._bridge = bridge
        self.mtu = mtu
        # The devices that belong on the bridge. `restore_ports` reads the set in another thread.
        self._lock = threading.Lock()
        with as_kernel_error():
            self._joined = {name for name, device in peer_vxlan.list_devices(bridge).items() if device.joined}
        self.previous_short_id = next((ends.own_id for ends, _, _ in reversed(self.list_devices())), None)

    @as_kernel_error()
    def check_support(self, port: int) -> None:
        """Check that the kernel can create such a device. Raises KernelError."""
        name = f"{peer_vxlan.PREFIX}-check"
        peer_vxlan.create_device(name, "check", ("127.0.0.1", "127.0.0.1"), port, (0, 0), self.mtu)
        plain_vxlan.delete_device(name)

    @as_kernel_error()
    def list_devices(self) -> Sequence[tuple[TunnelEnds, int, bool]]:
        devices = []
        for device in peer_vxlan.list_devices(self._bridge).values():
            with contextlib.suppress(ValueError):
                devices.append((TunnelEnds.parse(device.label), device.index, device.joined))
        return devices

    def create_device(self, ends: TunnelEnds, vnis: tuple[int, int]) -> int:
        name, addresses = peer_vxlan.PREFIX + ends.name, (ends.local, ends.remote)
        with self._lock, as_kernel_error():
            return peer_vxlan.create_device(name, ends.format_alias(), addresses, ends.port, vnis, self.mtu)

    def join_bridge(self, name: str) -> None:
        with self._lock, as_kernel_error():
            peer_vxlan.join_bridge(self._bridge, peer_vxlan.PREFIX + name)
            self._joined.add(peer_vxlan.PREFIX + name)

    def leave_bridge(self, name: str) -> None:
        with self._lock, as_kernel_error():
            self._joined.discard(peer_vxlan.PREFIX + name)
            peer_vxlan.leave_bridge(peer_vxlan.PREFIX + name)

    def remove_device(self, name: str) -> None:
        with self._lock, as_kernel_error():
            self._joined.discard(peer_vxlan.PREFIX + name)
            plain_vxlan.delete_device(peer_vxlan.PREFIX + name)

    def repair_devices(self) -> Iterator[str]:
        """Undo other programs' changes to the devices (a `Restorer`). Raises HostError, KernelError."""
        for ends, index, _ in self.list_devices():
            vni = make_vni(ends.own_id, ends.peer_id)
            yield from plain_vxlan.repair_device(index, ends.remote, ends.port, vni, self.mtu)

    def restore_ports(self) -> list[str]:
        """Put back the devices that were taken off the bridge (a `Restorer`). Raises KernelError."""
        with self._lock, as_kernel_error():
            devices = peer_vxlan.list_devices(self._bridge)
            detached = [name for name, device in devices.items() if name in self._joined and not device.joined]
            for name in detached:
                peer_vxlan.join_bridge(self._bridge, name)
        return [f"{name} was off the bridge" for name in detached]
