"""Provides the host's transmit devices to the fast data path (`fastdp.transmit_devices.Transmitters`)."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from fastdp.kernel import KernelError
from fastdp.transmit_devices import Tunnel
from linux.errors import HostError
from weave_py.host.vxlan import transmit


class TransmitDevices:
    """Devices with the bridge's MTU, in octets. All share one UDP port, chosen by the kernel."""

    def __init__(self, mtu: int) -> None:
        self._mtu = mtu
        # UDP ports by number of device.
        self._ports: dict[int, int] = {}

    def found(self) -> Sequence[tuple[int, int, str]]:
        with _errors():
            devices = transmit.devices()
        self._ports = {device.number: device.listens for device in devices}
        return [(device.number, device.index, device.label) for device in devices]

    def make(self, number: int, tunnel: Tunnel) -> int:
        with _errors():
            listens = next(filter(None, self._ports.values()), 0) or transmit.free_port()
            aim = transmit.Aim(tunnel.local, tunnel.remote, tunnel.port, tunnel.vni)
            index = transmit.make(number, tunnel.text(), aim, listens, self._mtu)
            self._ports[number] = listens
            return index

    def remove(self, number: int) -> None:
        self._ports.pop(number, None)
        with _errors():
            transmit.remove(number)


@contextmanager
def _errors() -> Iterator[None]:
    try:
        yield
    except HostError as error:
        raise KernelError(str(error)) from error
