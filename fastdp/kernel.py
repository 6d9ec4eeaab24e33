"""Loads the eBPF programs and maps and attaches them to VXLAN devices with tc, or adopts those that exist.

The programs on all devices share one set of maps. Source: bpf(2), tc-bpf(8).
"""

import contextlib
import os
import socket
import threading
from collections import Counter
from collections.abc import Callable, Container, Iterable, Iterator, Mapping
from pathlib import Path

from fastdp.errors import KernelError as KernelError
from fastdp.errors import translate_errors
from fastdp.maps import (
    CPU_LINKS,
    KEY,
    LEARNED,
    MAX_LINKS,
    OFFLOAD_LAYOUT,
    ProgramConfig,
    slice_traffic,
    sum_traffic,
    unpack_counts,
)
from fastdp.offload import Offload
from fastdp.offload_state import OFFLOAD_MAPS
from linux.bpf import tc
from linux.bpf.elf import BpfObject, parse_object
from linux.bpf.loader import LoadedObject, check_bpf_support, load_object, open_program_maps
from linux.bpf.syscall import BpfError, BpfMap, get_program_info, run_program
from linux.netlink.links import interface_exists, interface_name

_OBJECT, _PLAIN_OBJECT = "fastdp.bpf.o", "fastdp-plain.bpf.o"
_BYPASS, _INGRESS_BYPASS, _SEND_PROBE = "bypass", "ingress_bypass", "send_probe"


def _find_missing_programs(index: int, programs: Mapping[str, int]) -> list[str]:
    """Return the directions in which an interface does not run these programs. Raises OSError."""
    return [
        direction
        for direction, program in programs.items()
        if tc.get_program_id(index, direction, tc.SECOND_PRIORITY) != get_program_info(program).id
    ]


def _read_object(name: str) -> BpfObject:
    return parse_object(Path(__file__).with_name(name).read_bytes())


def load_programs(only: Container[str], existing: Mapping[str, BpfMap]) -> LoadedObject:
    """Load the programs with these names, reusing the existing maps that fit. Raises BpfError, ObjectError."""
    return load_object(_read_object(_OBJECT), existing=existing, only=only, plain=lambda: _read_object(_PLAIN_OBJECT))


class LoadedPrograms:
    """The programs, verified but not attached, with the `existing` maps that fit. Raises BpfError, ObjectError."""

    def __init__(self, existing: Mapping[str, BpfMap]) -> None:
        self.forwarding, self.maps = load_programs((*tc.PARENTS, _SEND_PROBE), existing)
        # The map of 0.4.0 is smaller, and narrow links would lose their long frames until they are established again.
        for link, mtu in existing["link_mtus"].read_nonzero().items() if "link_mtus" in existing else ():
            self.maps["link_mtus"].set(KEY.pack(link), mtu)
        for name, unused in existing.items():
            if self.maps.get(name) is not unused:
                unused.close()

    def close(self) -> None:
        """Close our descriptors; attached programs keep running."""
        for descriptor in (*self.forwarding.values(), *(bpf_map.descriptor for bpf_map in self.maps.values())):
            os.close(descriptor)


class AttachedPrograms:
    """The programs and maps at work.

    `create_device(port, prepare)` returns the ifindex of a port's VXLAN device, and calls `prepare` before it is up.
    `preloaded` programs have new maps, and are used unless the device has the previous router's.
    The devices of `existing_ports` are adopted even if no link needs them, since they accept frames from every peer and
    must be guarded. Methods that create a device must not run on the event loop's thread. Raises KernelError.
    """

    def __init__(
        self,
        create_device: Callable[[int, Callable[[int], None] | None], int],
        port: int,
        control_fd: int,
        sleeve_name: str,
        control_name: str,
        preloaded: LoadedPrograms | None = None,
        existing_ports: Iterable[int] = (),
    ) -> None:
        self._create_device = create_device
        self.control_fd = control_fd
        self._devices: dict[int, int] = {}
        # Why the removed device of a UDP port could not be replaced.
        self._failures: dict[int, str] = {}
        # Only one thread at a time changes the programs on devices.
        self._lock = threading.Lock()
        with translate_errors():
            # Check first: if loading is impossible, an existing data path must stay unchanged.
            check_bpf_support()
            index = create_device(port, None)
            self.adopted = bool(tc.list_program_ids(index))
            inherited_maps = open_program_maps(tc.list_program_ids(index))
            offload_maps = {name: inherited_maps.pop(name) for name in OFFLOAD_MAPS if name in inherited_maps}
            self.loaded = LoadedPrograms(inherited_maps) if inherited_maps or preloaded is None else preloaded
            self._programs: Mapping[str, int] = {name: self.loaded.forwarding[name] for name in tc.PARENTS}
            self._bypass: int | None = None
            self._bypass_ports: set[int] = set()
            self.maps = self.loaded.maps
            self.offload = Offload(self.maps, offload_maps, self._list_devices)
            # The device of the router's own UDP port, which is the bridge's flooding port.
            self.vxlan_ifindex = index
            self.sleeve_ifindex = socket.if_nametoindex(sleeve_name)
            self.control_ifindex = socket.if_nametoindex(control_name)
            self.offload.protect_new_tap(self.sleeve_ifindex)
            config = ProgramConfig.unpack(self.maps["config"].get(KEY.pack(0)))
            if config.offload_layout != OFFLOAD_LAYOUT:
                # A router of another release has run meanwhile.
                self.offload.forget_connections()
            # The short id of the previous router; None if there was none.
            self.previous_short_id = config.ourself if self.adopted and config.vxlan_ifindex else None
            self._attach_programs(index)
            self._devices[port] = index
        for existing in existing_ports:
            self.ensure_device(existing)

    def _list_devices(self) -> list[int]:
        return [index for index in tuple(self._devices.values()) if interface_exists(index)]

    def _attach_programs(self, device: int) -> None:
        """Attach the programs as the second tc filter. The first belongs to `offload`."""
        tc.attach(device, self._programs, tc.SECOND_PRIORITY)

    def ensure_device(self, port: int) -> int:
        """Return the ifindex of a UDP port's VXLAN device, with the programs attached. Raises KernelError."""
        return self._devices.get(port) or self._add_device(port)

    def _add_device(self, port: int) -> int:
        with self._lock, translate_errors():
            # Peers are sending already, and a device without programs would deliver their frames unchecked.
            index = self._create_device(port, self._attach_programs)
            self.offload.attach_tunnel(index)
            self._devices[port] = index
        return index

    def get_device(self, port: int) -> int:
        """Return the ifindex of a UDP port's VXLAN device, or 0 before `ensure_device`."""
        return self._devices.get(port, 0)

    def list_lost_ports(self) -> list[int]:
        """Return the UDP ports whose devices were removed by other programs."""
        return [port for port, index in tuple(self._devices.items()) if not interface_exists(index)]

    def recreate_device(self, port: int) -> tuple[int, int]:
        """Replace a removed device. Return the old and the new ifindex. Raises KernelError."""
        old_index = self._devices[port]
        try:
            index = self._add_device(port)
        except KernelError as error:
            self._failures[port] = str(error)
            raise
        self._failures.pop(port, None)
        if old_index == self.vxlan_ifindex:
            self.vxlan_ifindex = index
        return old_index, index

    def check_devices(self) -> tuple[()]:
        """Raise KernelError if `recreate_device` has failed.

        It returns an empty tuple so that `BridgeWatch` can call it like a repair function.
        """
        for port, reason in tuple(self._failures.items()):
            raise KernelError(f"the VXLAN device of UDP port {port} is gone: {reason}")
        return ()

    def restore_programs(self) -> Iterator[str]:
        """Reattach the programs that other software removed or replaced, and yield a phrase for each repair.

        Raises KernelError after all interfaces were tried. Do not call it on the event loop's thread.
        """
        repairs, failures = [], []
        with self._lock:
            expected = [(index, self._programs) for index in tuple(self._devices.values())]
            if self._bypass is not None:
                expected += [(index, {"ingress": self._bypass}) for index in tuple(self._bypass_ports)]
            for index, programs in expected:
                name = interface_name(index)
                if not name:
                    self._bypass_ports.discard(index)
                    continue
                try:
                    repairs += [f"{name} {fault}" for fault in self._restore_interface(index, programs)]
                except (KernelError, OSError) as error:
                    if interface_exists(index):
                        failures.append(f"{name} lacks its BPF program: {getattr(error, 'strerror', error)}")
        yield from repairs
        if failures:
            raise KernelError("; ".join(failures))

    def _restore_interface(self, index: int, programs: Mapping[str, int]) -> Iterator[str]:
        if missing := _find_missing_programs(index, programs):
            with contextlib.suppress(tc.AttachError):
                tc.attach(index, programs, tc.SECOND_PRIORITY)
            if _find_missing_programs(index, programs):
                # A foreign qdisc or filter is in the way. A container's port is not ours to clear.
                if index not in self._bypass_ports:
                    tc.delete_qdisc(index)
                tc.attach(index, programs, tc.SECOND_PRIORITY)
            yield f"had lost its BPF program for {' and '.join(missing)}"
        if index in self._devices.values() and self.offload.attach_tunnel(index) and not missing:
            yield "had lost a BPF program of the flow cache and direct routing"

    def enable_bypass(self, index: int) -> None:
        """Let the container at the bridge port with this ifindex bypass the bridge. Raises KernelError.

        It needs Linux 5.10 or later. Do not call it on the event loop's thread.
        """
        with self._lock, translate_errors():
            if self._bypass is None:
                programs = load_programs((_BYPASS, _INGRESS_BYPASS), self.maps).programs
                os.close(self._programs["ingress"])
                self._programs = {**self._programs, "ingress": programs[_INGRESS_BYPASS]}
                self._bypass = programs[_BYPASS]
                for device in self._devices.values():
                    self._attach_programs(device)
            tc.attach(index, {"ingress": self._bypass}, tc.SECOND_PRIORITY)
            self._bypass_ports.add(index)

    def set_injection_check(self, *, enabled: bool) -> None:
        """Set whether the VXLAN devices drop what senders.bpf.c finds injected. Raises OSError."""
        self.maps["checks_senders"].set(KEY.pack(0), KEY.pack(enabled))

    def send_probe(self, order: bytes) -> bool:
        """Send the probe of `pack_probe_order`. Return False if the kernel cannot, as for one of more than 16 KB."""
        try:
            return not run_program(self.loaded.forwarding[_SEND_PROBE], order).verdict
        except BpfError:
            return False

    def list_bypass_ports(self) -> list[str]:
        """Return the bridge ports whose containers bypass the bridge."""
        return sorted(filter(None, map(interface_name, tuple(self._bypass_ports))))

    @property
    def ports(self) -> list[int]:
        """The UDP ports that we listen on."""
        return sorted(self._devices)

    def read_counts(self) -> Counter[str]:
        return unpack_counts(self.read_cpus())

    def read_traffic(self, links: int, *, with_floods: bool) -> list[bytes]:
        """Return each CPU's counters of the links with an index below `links`. The flood counters come last."""
        shared = self.maps["shared_links"].get(KEY.pack(0)) if links > CPU_LINKS else None
        return slice_traffic(self.read_cpus(), self.read_floods() if with_floods else b"", shared or b"", links)

    def read_totals(self, links: int = MAX_LINKS) -> bytes:
        """Return the traffic of the links with an index below `links`, for `LinkCounters.unpack`."""
        return sum_traffic(self.read_traffic(links, with_floods=True))

    def read_cpus(self) -> bytes:
        return self.maps["cpus"].get(KEY.pack(0)) or b""

    def read_floods(self) -> bytes:
        return self.maps["floods"].get(KEY.pack(0)) or b""

    def pop_learned_macs(self) -> Iterator[tuple[bytes, int]]:
        """Yield the MAC addresses that the programs learned since the last call, with their peers' short ids."""
        while (event := self.maps["events"].pop()) is not None:
            yield LEARNED.unpack(event)

    def close(self) -> None:
        """Close our descriptors; the programs keep running."""
        self.offload.close()
        self.loaded.close()
        if self._bypass is not None:
            os.close(self._bypass)
        os.close(self.control_fd)
