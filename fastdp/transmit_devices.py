"""Transmit devices: a plain VXLAN device for each of the first neighbours, which makes sending to it cheaper.

The eBPF program can set the outer header of these frames too, but the route of a tunnel key may depend on the flow. A
plain device has one route, so the flow cache may encapsulate new flows by itself (include/vxlan.h).

A device's remote VTEP and VNI are fixed, so a change needs a new device. The old one is first taken out of use and
removed later; meanwhile the program sets the header. Devices are created and removed one at a time in a thread, since
netlink takes milliseconds. They outlive the router.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, Protocol

from fastdp.kernel import KernelError
from fastdp.timing import TIMING
from linux.netlink.links import find_missing_interfaces

# Further neighbours get no device, since each one shows up in every list of interfaces and takes some kilobytes.
MAX_DEVICES = 64


class Tunnel(NamedTuple):
    """The parameters of a device: our address, the neighbour's address and UDP port, and the VNI."""

    local: str
    remote: str
    port: int
    vni: int

    def format_alias(self) -> str:
        return f"{self.local} {self.remote} {self.port} {self.vni}"

    @classmethod
    def parse(cls, alias: str) -> "Tunnel":
        """Parse a device's alias. Raises ValueError."""
        local, remote, port, vni = alias.split()
        return cls(local, remote, int(port), int(vni))


class _TransmitDevice(NamedTuple):
    tunnel: Tunnel
    number: int
    ifindex: int


class TransmitBackend(Protocol):
    """The transmit devices of this host, identified by numbers. All methods raise KernelError."""

    def list_devices(self) -> Sequence[tuple[int, int, str]]:
        """Return number, ifindex and alias of each device. A device without an alias is incomplete."""

    def create_device(self, number: int, tunnel: Tunnel) -> int:
        """Create or replace the device with this number, and leave it down. Return its ifindex."""

    def remove_device(self, number: int) -> None: ...


class TransmitPool:
    """All transmit devices. `activate` sets one up, given its ifindex. `on_changed` follows each addition and loss."""

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        backend: TransmitBackend,
        activate: Callable[[int], None],
        on_changed: Callable[[], None],
        log: logging.Logger,
    ) -> None:
        self._loop = loop
        self._backend = backend
        self._activate = activate
        self._on_changed = on_changed
        self._log = log
        self._devices: dict[Tunnel, _TransmitDevice] = {}
        self._unused: set[Tunnel] = set()
        self._job: asyncio.Future[_TransmitDevice | None] | None = None
        self._retry_at = 0.0
        self.problem = ""
        # Devices that other programs removed, and that are not replaced yet.
        self._lost: set[Tunnel] = set()
        self._thread = ThreadPoolExecutor(1)
        self._adopt_devices()
        self._adopted = set(self._devices)
        self._spare_until = loop.time() + TIMING.inherited_tx_device

    def find_ifindex(self, tunnel: Tunnel) -> int:
        """Return the ifindex of the device with these parameters, or 0 if there is none."""
        device = self._devices.get(tunnel)
        return 0 if device is None else device.ifindex

    def list_ifindexes(self) -> Collection[int]:
        return {device.ifindex for device in self._devices.values()}

    def reconcile(self, desired: Collection[Tunnel], in_use: Collection[int]) -> None:
        """Take one step towards the `desired` devices. `in_use` has the ifindexes that routes still refer to."""
        removed = find_missing_interfaces(self.list_ifindexes())
        lost = [tunnel for tunnel, device in self._devices.items() if device.ifindex in removed]
        for tunnel in lost:
            del self._devices[tunnel]
        self._lost = {tunnel for tunnel in (*self._lost, *lost) if tunnel in desired and tunnel not in self._devices}
        if lost:
            self._on_changed()
        if self._job is not None:
            return
        unused = {
            tunnel for tunnel, device in self._devices.items() if device.ifindex not in in_use and tunnel not in desired
        }
        spared = self._adopted if self._loop.time() < self._spare_until and len(self._devices) < MAX_DEVICES else set()
        obsolete = next(iter((unused & self._unused) - spared), None)
        missing = next((tunnel for tunnel in desired if tunnel not in self._devices), None)
        self._unused = unused
        if obsolete is not None:
            self._start_job(partial(self._backend.remove_device, self._devices.pop(obsolete).number))
        elif missing is not None and len(self._devices) < MAX_DEVICES and self._loop.time() >= self._retry_at:
            taken = {device.number for device in self._devices.values()}
            number = next(free for free in range(MAX_DEVICES) if free not in taken)
            self._start_job(partial(self._create_device, missing, number))

    def check_devices(self) -> tuple[()]:
        """Raise KernelError while a device that another program removed is not replaced."""
        for tunnel in self._lost:
            if tunnel not in self._devices:
                raise KernelError(f"the transmit device for {tunnel.remote} is gone: {self.problem or 'being created'}")
        return ()

    def close(self) -> None:
        """Stop the thread. The devices stay."""
        self._on_changed = lambda: None
        self._thread.shutdown()

    def _adopt_devices(self) -> None:
        """Adopt the devices of the previous router."""
        try:
            for number, ifindex, alias in self._backend.list_devices():
                try:
                    tunnel = Tunnel.parse(alias)
                    self._activate(ifindex)
                    self._devices[tunnel] = _TransmitDevice(tunnel, number, ifindex)
                except (KernelError, ValueError):
                    self._backend.remove_device(number)
        except KernelError as error:
            self.problem = str(error)

    def _create_device(self, tunnel: Tunnel, number: int) -> _TransmitDevice:
        ifindex = self._backend.create_device(number, tunnel)
        try:
            self._activate(ifindex)
        except KernelError:
            self._backend.remove_device(number)
            raise
        return _TransmitDevice(tunnel, number, ifindex)

    def _start_job(self, work: Callable[[], _TransmitDevice | None]) -> None:
        self._job = self._loop.run_in_executor(self._thread, work)
        self._job.add_done_callback(self._on_job_done)

    def _on_job_done(self, job: asyncio.Future[_TransmitDevice | None]) -> None:
        self._job = None
        try:
            device = job.result()
        except KernelError as error:
            self._retry_at = self._loop.time() + (TIMING.lost_tx_device_retry if self._lost else TIMING.tx_device_retry)
            if str(error) != self.problem:
                self._log.warning("fastdp: a neighbour has no transmit device: %s", error)
            self.problem = str(error)
            return
        if device is not None:
            self.problem = ""
            self._devices[device.tunnel] = device
            self._on_changed()
