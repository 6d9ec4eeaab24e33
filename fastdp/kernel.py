"""Loads our programs and maps into the kernel and attaches them to VXLAN devices, or takes over existing ones.

The programs on all devices share one set of maps. Source: bpf(2), tc-bpf(8).
"""

import contextlib
import os
import socket
import threading
from collections import Counter
from collections.abc import Callable, Container, Iterator, Mapping
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

from fastdp.anti_spoofing import program_name
from fastdp.maps import KEY, Config, Traffic, unpack_counts, unpack_learned
from linux.bpf import tc
from linux.bpf.elf import Object, ObjectError, parse
from linux.bpf.loader import Loaded, check, load, maps_of
from linux.bpf.syscall import BpfError, Map, program_info

_OBJECT, _PLAIN_OBJECT = "fastdp.bpf.o", "fastdp-plain.bpf.o"
_REFUSE, _BYPASS, _INGRESS_BYPASS = "refuse", "bypass", "ingress_bypass"


class KernelError(Exception):
    """The kernel does not support the data path; the text is one line for people."""


def interface(index: int) -> str:
    """The name of an interface; empty if it does not exist."""
    try:
        return socket.if_indextoname(index)
    except OSError:
        return ""


def present(index: int) -> bool:
    """Whether the interface exists."""
    return bool(interface(index))


def _find_missing(index: int, programs: Mapping[str, int], place: int) -> list[str]:
    """The directions in which an interface does not run these programs, given by descriptors. Raises OSError."""
    return [way for way, program in programs.items() if tc.program_at(index, way, place) != program_info(program).id]


def _content(name: str) -> Object:
    return parse(Path(__file__).with_name(name).read_bytes())


def load_programs(only: Container[str], existing: Mapping[str, Map]) -> Loaded:
    """Load our programs of these names, with existing maps if they fit. Raises BpfError, ObjectError."""
    return load(_content(_OBJECT), existing=existing, only=only, plain=lambda: _content(_PLAIN_OBJECT))


class Programs:
    """The data path's programs, verified by the kernel but not attached. Raises BpfError, ObjectError.

    `existing`: maps of an earlier router, which are used if they fit.
    """

    def __init__(self, existing: Mapping[str, Map]) -> None:
        self.forwarding, self.maps = load_programs((*tc.PARENTS, _REFUSE), existing)
        for name, unused in existing.items():
            if self.maps.get(name) is not unused:
                unused.close()

    def close(self) -> None:
        """Close our descriptors; attached programs keep running."""
        for descriptor in (*self.forwarding.values(), *(one.descriptor for one in self.maps.values())):
            os.close(descriptor)


class Kernel:
    """Our programs and maps. `device(port)` makes the VXLAN device of a UDP port and gives its index; `ctl` is a TAP.

    `preloaded`: programs with new maps, used unless the device has an earlier router's. Raises KernelError.
    """

    def __init__(
        self,
        device: Callable[[int], int],
        port: int,
        ctl: int,
        sleeve_name: str,
        ctl_name: str,
        preloaded: Programs | None = None,
    ) -> None:
        self._device = device
        self.ctl = ctl
        self._devices: dict[int, int] = {}
        # Why the removed device of a UDP port could not be replaced.
        self._failures: dict[int, str] = {}
        # Only one thread at a time changes the programs on devices.
        self._turn = threading.Lock()
        with self._errors():
            # Check first: if loading is impossible, an existing data path must stay unchanged.
            check()
            index = device(port)
            self.adopted = bool(tc.attached(index))
            former = maps_of(tc.attached(index))
            self.loaded = Programs(former) if former or preloaded is None else preloaded
            self._programs: Mapping[str, int] = {name: self.loaded.forwarding[name] for name in tc.PARENTS}
            self._refuse = self.loaded.forwarding[_REFUSE]
            self._bypass: int | None = None
            self._passing: set[int] = set()
            self._sealed: set[int] = set()
            self.maps = self.loaded.maps
            self.port = index
            self.sleeve, self.ctl_index = (socket.if_nametoindex(name) for name in (sleeve_name, ctl_name))
            config = Config.unpack(self.maps["config"].get(KEY.pack(0)))
            # The short id of the previous router; None if there was none.
            self.former = config.ourself if self.adopted and config.port else None
            self._attach(index)
            self._devices[port] = index

    def _attach(self, device: int) -> None:
        """Attach the data path in the second place, and empty the first one.

        Earlier releases have their data path or ARP suppression in the first place, and replace ours on a rollback.
        """
        tc.attach(device, self._programs, tc.SECOND)
        for direction in tc.PARENTS:
            if tc.program_at(device, direction, tc.FIRST) is not None:
                tc.detach(device, direction, tc.FIRST)

    def device(self, port: int) -> int:
        """The index of a UDP port's VXLAN device, which has our programs. Raises KernelError."""
        if port not in self._devices:
            # pyroute2 uses an event loop, which cannot run inside ours. This takes milliseconds, once for each port.
            with ThreadPoolExecutor(1) as thread:
                self._devices[port] = thread.submit(self._add, port).result()
        return self._devices[port]

    def lost(self) -> list[int]:
        """UDP ports whose devices were removed by other programs."""
        return [port for port, index in self._devices.items() if not present(index)]

    def renew(self, port: int) -> tuple[int, int]:
        """Replace a removed device. Returns the indices of both. Raises KernelError."""
        former = self._devices.pop(port)
        try:
            index = self.device(port)
        except KernelError as error:
            self._devices[port] = former
            self._failures[port] = str(error)
            raise
        self._failures.pop(port, None)
        if former == self.port:
            self.port = index
        return former, index

    def _add(self, port: int) -> int:
        with self._turn, self._errors():
            index = self._device(port)
            self._attach(index)
            return index

    def seal(self, index: int) -> None:
        """Set a device up that accepts no incoming packets. Raises KernelError."""
        with self._errors():
            tc.attach(index, {"ingress": self._refuse})
            try:
                tc.set_up(index)
            except OSError as error:
                raise KernelError(f"it cannot be set up: {error.strerror}") from error
            self._sealed.add(index)

    def check_devices(self) -> tuple[()]:
        """Raises KernelError if `renew` has failed to replace a VXLAN device."""
        for port, reason in tuple(self._failures.items()):
            raise KernelError(f"the VXLAN device of UDP port {port} is gone: {reason}")
        return ()

    def restore_programs(self) -> Iterator[str]:
        """Attach the programs that other programs removed or replaced; yields a phrase for each repair.

        Raises KernelError, after all interfaces were tried. Not to be called on the event loop's thread.
        """
        repairs, failures = [], []
        with self._turn:
            wanted = [(index, self._programs, tc.SECOND) for index in tuple(self._devices.values())]
            wanted += [(index, {"ingress": self._refuse}, tc.FIRST) for index in tuple(self._sealed)]
            if self._bypass is not None:
                wanted += [(index, {"ingress": self._bypass}, tc.SECOND) for index in tuple(self._passing)]
            for index, programs, place in wanted:
                name = interface(index)
                if not name:
                    self._sealed.discard(index)
                    self._passing.discard(index)
                    continue
                try:
                    repairs += [f"{name} {fault}" for fault in self._restore_interface(index, programs, place)]
                except OSError as error:
                    if present(index):
                        failures.append(f"{name} lacks its BPF program: {error.strerror}")
        yield from repairs
        if failures:
            raise KernelError("; ".join(failures))

    def _restore_interface(self, index: int, programs: Mapping[str, int], place: int) -> Iterator[str]:
        if missing := _find_missing(index, programs, place):
            with contextlib.suppress(tc.AttachError):
                tc.attach(index, programs, place)
            if _find_missing(index, programs, place):
                # A foreign discipline or filter has taken the place. A container's port is not ours to clear.
                if index not in self._passing:
                    tc.remove_discipline(index)
                tc.attach(index, programs, place)
            yield f"had lost its BPF program for {' and '.join(missing)}"
        if index in self._sealed and not tc.is_up(index):
            tc.set_up(index)
            yield "was down"

    def bypass(self, index: int) -> None:
        """Let the container at a bridge port, given by its index, bypass the bridge. Raises KernelError.

        Needs Linux 5.10 or later. Not to be called on the event loop's thread.
        """
        with self._turn, self._errors():
            if self._bypass is None:
                programs = load_programs((_BYPASS, _INGRESS_BYPASS), self.maps).programs
                os.close(self._programs["ingress"])
                self._programs = {**self._programs, "ingress": programs[_INGRESS_BYPASS]}
                self._bypass = programs[_BYPASS]
                for device in self._devices.values():
                    self._attach(device)
            tc.attach(index, {"ingress": self._bypass}, tc.SECOND)
            # The first place belongs to the port's guard; earlier releases had this program there.
            there = tc.program_at(index, "ingress", tc.FIRST)
            if there is not None and program_name(there) == _BYPASS:
                tc.detach(index, "ingress", tc.FIRST)
            self._passing.add(index)

    def passing(self) -> list[str]:
        """The bridge ports whose containers bypass the bridge."""
        return sorted(filter(None, map(interface, tuple(self._passing))))

    @property
    def ports(self) -> list[int]:
        """The UDP ports that we listen on."""
        return sorted(self._devices)

    def counts(self) -> Counter[str]:
        """The programs' counters by name."""
        return unpack_counts(self._cpus())

    def traffic(self, link: int) -> Traffic:
        """Traffic of a link since its counters, given by their index, were created."""
        return Traffic.unpack(self._cpus(), link)

    def _cpus(self) -> bytes:
        return self.maps["cpus"].get(KEY.pack(0)) or b""

    def learned(self) -> Iterator[tuple[bytes, int]]:
        """Addresses that the programs learned since the last call, and the short ids of their peers."""
        while True:
            value = self.maps["events"].pop()
            if value is None:
                return
            yield unpack_learned(value)

    def close(self) -> None:
        """Close our descriptors; the programs keep running."""
        self.loaded.close()
        if self._bypass is not None:
            os.close(self._bypass)
        os.close(self.ctl)

    @contextlib.contextmanager
    def _errors(self) -> Iterator[None]:
        try:
            yield
        except tc.AttachError as error:
            raise KernelError(f"the kernel takes no program on an interface: {error.strerror}") from error
        except BpfError as error:
            raise KernelError(f"no BPF: {error.strerror}") from error
        except (ObjectError, OSError) as error:
            raise KernelError(str(error)) from error
