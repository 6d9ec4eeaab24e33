"""Transmit devices: a plain VXLAN device for each of the nearest neighbours, which makes sending to it cheaper.

The program of the bridge's VXLAN device can address these frames, too. But a tunnel key set by a program makes the
kernel look up a route for every packet, while a plain device caches its own. Neighbour and network identifier of a
device are fixed, so a change needs another device: the old one is first taken out of use and removed later, and
meanwhile the program addresses the frames. Devices are made and removed one at a time in a thread, since netlink takes
milliseconds. They stay when the router ends.
"""

import asyncio
import logging
from collections.abc import Callable, Collection, Sequence
from concurrent.futures import ThreadPoolExecutor
from functools import partial
from typing import NamedTuple, Protocol

from fastdp.kernel import KernelError, present

# Further neighbours get none, since each device is an interface that tools list and takes some kilobytes.
MAX_DEVICES = 64
_RETRY_S, _RETRY_LOST_S = 30.0, 1.0
# How long the previous router's devices are kept, though unused: its neighbours may connect over sleeve first.
_SPARE_S = 30.0


class Tunnel(NamedTuple):
    """The parameters of a device: our address, the neighbour's address and UDP port, the network identifier."""

    local: str
    remote: str
    port: int
    vni: int

    def text(self) -> str:
        return f"{self.local} {self.remote} {self.port} {self.vni}"

    @classmethod
    def parse(cls, text: str) -> "Tunnel":
        """Read the parameters from a device's alias. Raises ValueError."""
        local, remote, port, vni = text.split()
        return cls(local, remote, int(port), int(vni))


class _Made(NamedTuple):
    """An existing device."""

    tunnel: Tunnel
    number: int
    index: int  # type: ignore[assignment]  # a tuple's method, unused


class Transmitters(Protocol):
    """The transmit devices of this host, identified by numbers. All methods raise KernelError."""

    def found(self) -> Sequence[tuple[int, int, str]]:
        """The existing devices: (number, index, parameters). Without parameters a device is incomplete."""

    def make(self, number: int, tunnel: Tunnel) -> int:
        """Make a device, which is down, replacing one with this number. Returns its index."""

    def remove(self, number: int) -> None: ...


class Tunnels:
    """All transmit devices. `seal` makes a device, given by its index, refuse incoming packets, and sets it up.

    `changed` is called when a device was added or removed.
    """

    def __init__(
        self,
        loop: asyncio.AbstractEventLoop,
        devices: Transmitters,
        seal: Callable[[int], None],
        changed: Callable[[], None],
        log: logging.Logger,
    ) -> None:
        self._loop = loop
        self._devices = devices
        self._seal = seal
        self._changed = changed
        self._log = log
        self._made: dict[Tunnel, _Made] = {}
        self._unused: set[Tunnel] = set()
        self._job: asyncio.Future[_Made | None] | None = None
        self._retry = 0.0
        self.problem = ""
        # Devices that other programs removed, and that are not replaced yet.
        self._lost: set[Tunnel] = set()
        # pyroute2 uses an event loop, which cannot run inside ours.
        self._thread = ThreadPoolExecutor(1)
        self._thread.submit(self._adopt).result()
        self._adopted = set(self._made)
        self._spare_until = loop.time() + _SPARE_S

    def index(self, tunnel: Tunnel) -> int:
        """The index of a device with these parameters; 0 if there is none."""
        made = self._made.get(tunnel)
        return 0 if made is None else made.index

    def indices(self) -> Collection[int]:
        """The indices of all devices."""
        return {made.index for made in self._made.values()}

    def follow(self, wanted: Collection[Tunnel], used: Collection[int]) -> None:
        """Do the next step towards having the `wanted` devices.

        `used` are the indices of those that frames still go to.

        To be called repeatedly.
        """
        lost = [tunnel for tunnel, made in self._made.items() if not present(made.index)]
        for tunnel in lost:
            del self._made[tunnel]
        self._lost = {tunnel for tunnel in (*self._lost, *lost) if tunnel in wanted and tunnel not in self._made}
        if lost:
            self._changed()
        if self._job is not None:
            return
        unused = {tunnel for tunnel, made in self._made.items() if tunnel not in wanted and made.index not in used}
        spared = self._adopted if self._loop.time() < self._spare_until and len(self._made) < MAX_DEVICES else set()
        over = next(iter((unused & self._unused) - spared), None)
        missing = next((tunnel for tunnel in wanted if tunnel not in self._made), None)
        self._unused = unused
        if over is not None:
            self._begin(partial(self._devices.remove, self._made.pop(over).number))
        elif missing is not None and len(self._made) < MAX_DEVICES and self._loop.time() >= self._retry:
            taken = {made.number for made in self._made.values()}
            self._begin(partial(self._make, missing, next(free for free in range(MAX_DEVICES) if free not in taken)))

    def check_devices(self) -> tuple[()]:
        """Raises KernelError while a device that another program removed is not replaced."""
        for tunnel in self._lost:
            if tunnel not in self._made:
                raise KernelError(f"the transmit device for {tunnel.remote} is gone: {self.problem or 'being created'}")
        return ()

    def close(self) -> None:
        """Stop the thread; the devices stay."""
        self._changed = _nothing
        self._thread.shutdown()

    # --- in the thread ---

    def _adopt(self) -> None:
        """Take over the devices of the previous router."""
        try:
            for number, index, text in self._devices.found():
                try:
                    tunnel = Tunnel.parse(text)
                    self._seal(index)
                    self._made[tunnel] = _Made(tunnel, number, index)
                except (KernelError, ValueError):
                    self._devices.remove(number)
        except KernelError as error:
            self.problem = str(error)

    def _make(self, tunnel: Tunnel, number: int) -> _Made:
        index = self._devices.make(number, tunnel)
        try:
            self._seal(index)
        except KernelError:
            self._devices.remove(number)
            raise
        return _Made(tunnel, number, index)

    # --- tasks ---

    def _begin(self, work: Callable[[], _Made | None]) -> None:
        self._job = self._loop.run_in_executor(self._thread, work)
        self._job.add_done_callback(self._done)

    def _done(self, job: asyncio.Future[_Made | None]) -> None:
        self._job = None
        try:
            made = job.result()
        except KernelError as error:
            self._retry = self._loop.time() + (_RETRY_LOST_S if self._lost else _RETRY_S)
            if str(error) != self.problem:
                self._log.warning("fastdp: a neighbour has no transmit device: %s", error)
            self.problem = str(error)
            return
        if made is not None:
            self.problem = ""
            self._made[made.tunnel] = made
            self._changed()


def _nothing() -> None:
    """Ignore changes after `close`."""
