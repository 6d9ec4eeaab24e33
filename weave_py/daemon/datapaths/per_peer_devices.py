"""Provides the host's VXLAN devices to per-peer VXLAN (`fastdp.per_peer.PerPeerBackend`)."""

import contextlib
from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from fastdp.kernel import KernelError
from fastdp.per_peer import TunnelEnds
from linux.errors import HostError
from weave_py.host.vxlan import per_peer as peer_vxlan
from weave_py.host.vxlan import plain as plain_vxlan

_T = TypeVar("_T")


class PerPeerDevices:
    """The devices on a bridge with this MTU. `previous_short_id` is the one under which existing devices send."""

    def __init__(self, bridge: str, mtu: int) -> None:
        self._bridge = bridge
        self._mtu = mtu
        # pyroute2 uses an event loop, which cannot run inside ours.
        self._thread = ThreadPoolExecutor(1)
        # The devices that belong on the bridge. After this constructor, only the thread uses the set.
        self._joined = {
            name for name, device in self._run_in_thread(lambda: peer_vxlan.devices(bridge)).items() if device.joined
        }
        self.previous_short_id = next((ends.own_id for ends, _, _ in reversed(self.list_devices())), None)

    def check_support(self, port: int) -> None:
        """Check that the kernel can create such a device. Raises KernelError."""
        name = f"{peer_vxlan.PREFIX}-check"
        self._run_in_thread(lambda: peer_vxlan.make(name, "check", ("127.0.0.1", "127.0.0.1"), port, (0, 0), self._mtu))
        self._run_in_thread(lambda: plain_vxlan.remove(name))

    def list_devices(self) -> Sequence[tuple[TunnelEnds, int, bool]]:
        devices = []
        for device in self._run_in_thread(lambda: peer_vxlan.devices(self._bridge)).values():
            with contextlib.suppress(ValueError):
                devices.append((TunnelEnds.parse(device.label), device.index, device.joined))
        return devices

    def create_device(self, ends: TunnelEnds, vnis: tuple[int, int]) -> int:
        name, addresses = _to_interface_name(ends.name), (ends.local, ends.remote)
        return self._run_in_thread(
            lambda: peer_vxlan.make(name, ends.format_alias(), addresses, ends.port, vnis, self._mtu)
        )

    def join_bridge(self, name: str) -> None:
        self._run_in_thread(lambda: peer_vxlan.join(self._bridge, _to_interface_name(name)))
        self._run_in_thread(lambda: self._joined.add(_to_interface_name(name)))

    def leave_bridge(self, name: str) -> None:
        self._run_in_thread(lambda: self._joined.discard(_to_interface_name(name)))
        self._run_in_thread(lambda: peer_vxlan.leave(_to_interface_name(name)))

    def remove_device(self, name: str) -> None:
        self._run_in_thread(lambda: self._joined.discard(_to_interface_name(name)))
        self._run_in_thread(lambda: plain_vxlan.remove(_to_interface_name(name)))

    def restore_ports(self) -> list[str]:
        """Put back the devices that were taken off the bridge (a `Restorer`). Raises KernelError."""
        return self._run_in_thread(self._rejoin_ports)

    def _rejoin_ports(self) -> list[str]:
        devices = peer_vxlan.devices(self._bridge)
        detached = [name for name, device in devices.items() if name in self._joined and not device.joined]
        for name in detached:
            peer_vxlan.join(self._bridge, name)
        return [f"{name} was off the bridge" for name in detached]

    def _run_in_thread(self, work: Callable[[], _T]) -> _T:
        try:
            return self._thread.submit(work).result()
        except HostError as error:
            raise KernelError(str(error)) from error


def _to_interface_name(name: str) -> str:
    return f"{peer_vxlan.PREFIX}{name}"
