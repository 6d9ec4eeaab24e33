"""Provides the host's plain VXLAN devices to the fast data path (`fastdp.per_peer.Devices`)."""

from collections.abc import Callable, Sequence
from concurrent.futures import ThreadPoolExecutor
from typing import TypeVar

from fastdp.kernel import KernelError
from fastdp.per_peer import Ends
from linux.errors import HostError
from weave_py.host.vxlan import per_peer as peer_vxlan
from weave_py.host.vxlan import plain as plain_vxlan

_T = TypeVar("_T")


class DirectDevices:
    """Devices on a bridge, with its MTU in octets; `former`: the short id in existing devices' parameters."""

    def __init__(self, bridge: str, mtu: int) -> None:
        self._bridge = bridge
        self._mtu = mtu
        # pyroute2 uses an event loop, which cannot run inside ours.
        self._thread = ThreadPoolExecutor(1)
        self.former: int | None = None
        # The devices that belong on the bridge. After this constructor only the thread uses it.
        self._joined = {name for name, found in self._do(lambda: peer_vxlan.devices(bridge)).items() if found.joined}
        for text, _, _ in self.found():
            try:
                self.former = Ends.parse(text).ourself
            except ValueError:
                continue

    def check(self, port: int) -> None:
        """Check that the kernel can create such a device. Raises KernelError."""
        name = f"{peer_vxlan.PREFIX}-check"
        self._do(lambda: peer_vxlan.make(name, "check", ("127.0.0.1", "127.0.0.1"), port, (0, 0), self._mtu))
        self._do(lambda: plain_vxlan.remove(name))

    def found(self) -> Sequence[tuple[str, int, bool]]:
        devices = self._do(lambda: peer_vxlan.devices(self._bridge))
        return [(device.label, device.index, device.joined) for device in devices.values()]

    def make(self, ends: Ends, vnis: tuple[int, int]) -> int:
        name, addresses = _interface(ends.name), (ends.local, ends.remote)
        return self._do(lambda: peer_vxlan.make(name, ends.text(), addresses, ends.port, vnis, self._mtu))

    def join(self, name: str) -> None:
        self._do(lambda: peer_vxlan.join(self._bridge, _interface(name)))
        self._do(lambda: self._joined.add(_interface(name)))

    def leave(self, name: str) -> None:
        self._do(lambda: self._joined.discard(_interface(name)))
        self._do(lambda: peer_vxlan.leave(_interface(name)))

    def remove(self, name: str) -> None:
        self._do(lambda: self._joined.discard(_interface(name)))
        self._do(lambda: plain_vxlan.remove(_interface(name)))

    def restore_ports(self) -> list[str]:
        """Put back the devices that left the bridge (a `bridge_watch.Restorer`). Raises KernelError."""
        return self._do(self._rejoin_ports)

    def _rejoin_ports(self) -> list[str]:
        found = peer_vxlan.devices(self._bridge)
        left = [name for name, device in found.items() if name in self._joined and not device.joined]
        for name in left:
            peer_vxlan.join(self._bridge, name)
        return [f"{name} was off the bridge" for name in left]

    def _do(self, work: Callable[[], _T]) -> _T:
        try:
            return self._thread.submit(work).result()
        except HostError as error:
            raise KernelError(str(error)) from error


def _interface(name: str) -> str:
    return f"{peer_vxlan.PREFIX}{name}"
