"""Provides the host's transmit devices to fastdp (`fastdp.transmit_devices.TransmitBackend`)."""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager, suppress

from fastdp.kernel import KernelError
from fastdp.transmit_devices import Tunnel
from linux.errors import HostError
from weave_py.bridge.vxlan import plain, transmit


class TransmitDevices:
    """Devices with the bridge's MTU, in bytes. All share one UDP port, which the kernel chooses."""

    def __init__(self, mtu: int) -> None:
        self._mtu = mtu
        # The UDP port of each device, by its number.
        self._ports: dict[int, int] = {}

    def list_devices(self) -> Sequence[tuple[int, int, str]]:
        with as_kernel_error():
            devices = transmit.list_devices()
        self._ports = {device.number: device.local_port for device in devices}
        return [(device.number, device.index, device.label) for device in devices]

    def create_device(self, number: int, tunnel: Tunnel) -> int:
        with as_kernel_error():
            listen_port = next(filter(None, self._ports.values()), 0) or transmit.find_free_port()
            target = transmit.TunnelTarget(tunnel.local, tunnel.remote, tunnel.port, tunnel.vni)
            index = transmit.create_device(number, tunnel.format_alias(), target, listen_port, self._mtu)
            self._ports[number] = listen_port
            return index

    def remove_device(self, number: int) -> None:
        self._ports.pop(number, None)
        with as_kernel_error():
            transmit.delete_device(number)

    def repair_devices(self) -> Iterator[str]:
        """Undo other programs' changes to the devices (a `Restorer`). Raises HostError."""
        for device in transmit.list_devices():
            # A device that is being created has no alias yet.
            with suppress(ValueError):
                tunnel = Tunnel.parse(device.label)
                yield from plain.repair_device(device.index, tunnel.remote, tunnel.port, tunnel.vni, self._mtu)


@contextmanager
def as_kernel_error() -> Iterator[None]:
    """Convert a HostError into the KernelError that fastdp expects."""
    try:
        yield
    except HostError as error:
        raise KernelError(str(error)) from error
