"""The guard of a pod's port: a BPF program that drops frames whose MAC or IP address does not belong to the pod.

Each port has its own program and map. They last as long as the port, independent of routers and of the rest of the fast
data path. Source: guard.bpf.c, tc-bpf(8).
"""

import os
import struct
from collections.abc import Mapping, Sequence
from functools import cache
from ipaddress import IPv4Address, IPv6Address
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from bpf import tc
from bpf.elf import Object, parse
from bpf.loader import Loaded, load, maps_of
from bpf.syscall import Map, program_by_id, program_info

PROGRAM, _MAP = "source", "guard"
# Kinds of dropped frames, in the order of `enum kind`: a foreign MAC, then a foreign address in each protocol.
KINDS = ("mac", "ipv4", "arp", "ipv6", "neighbour-discovery")
_MAX_ADDRESSES = 8
_VALUE = struct.Struct(f"=6sH{4 * _MAX_ADDRESSES}s{16 * _MAX_ADDRESSES}s8Q")
_KEY = bytes(4)
_LINK_LOCAL = bytes.fromhex("fe80000000000000")

Address = IPv4Address | IPv6Address


class Guard(NamedTuple):
    """The permitted sources of a port (a MAC, up to 8 addresses of each family, or `any_source`); counters of drops."""

    mac: bytes
    addresses: tuple[Address, ...]
    any_source: bool = False
    dropped: Mapping[str, int] = MappingProxyType({})

    def pack(self) -> bytes:
        """The bytes of `struct guard` in guard.bpf.c."""
        of = {4: b"", 6: b""}
        for address in self.addresses:
            of[address.version] += address.packed
        counts = [self.dropped.get(kind, 0) for kind in KINDS]
        return _VALUE.pack(self.mac, self.any_source, of[4], of[6], *counts, *bytes(8 - len(KINDS)))

    @classmethod
    def unpack(cls, value: bytes) -> "Guard":
        mac, any_source, four, six, *counts = _VALUE.unpack(value)
        addresses: list[Address] = [IPv4Address(four[at : at + 4]) for at in range(0, len(four), 4)]
        addresses += [IPv6Address(six[at : at + 16]) for at in range(0, len(six), 16)]
        kept = tuple(address for address in addresses if int(address))
        return cls(mac, kept, bool(any_source), dict(zip(KINDS, counts, strict=False)))


def link_local(mac: bytes) -> IPv6Address:
    """The link-local address that an interface derives from its MAC. Source: RFC 4291, appendix A."""
    return IPv6Address(_LINK_LOCAL + bytes((mac[0] ^ 2,)) + mac[1:3] + b"\xff\xfe" + mac[3:])


class Port:
    """The guard of a port, held open by its map. Methods raise BpfError."""

    def __init__(self, held: Map) -> None:
        self._map = held

    def read(self) -> Guard:
        """The permitted sources and the counters."""
        return Guard.unpack(self._map.get(_KEY) or bytes(_VALUE.size))

    def open_to_any(self) -> None:
        """Permit every source for the rest of the port's life."""
        have = self.read()
        self._map.set(_KEY, Guard(have.mac, have.addresses, True, have.dropped).pack())

    def restore(self, index: int) -> bool:
        """Attach the guard to its port again if it was removed; returns whether it was. Raises OSError.

        The permitted sources and the counters are kept.
        """
        if _find_program(index) is not None:
            return False
        program = load(_content(), existing={_MAP: self._map}).programs[PROGRAM]
        try:
            tc.attach(index, {"ingress": program}, tc.FIRST, PROGRAM)
        finally:
            os.close(program)
        return True

    def close(self) -> None:
        """Close the descriptor; the guard stays active."""
        self._map.close()


def find(index: int) -> Port | None:
    """The guard of a port, given by the interface's index; None if it has none. Raises OSError."""
    number = _find_program(index)
    return None if number is None else Port(maps_of([number])[_MAP])


def _find_program(index: int) -> int | None:
    number = tc.program_at(index, "ingress", tc.FIRST)
    return number if number is not None and program_name(number) == PROGRAM else None


def prepare() -> Loaded:
    """Load a guard that has no port yet. Most of a guard's time goes into this. Raises OSError."""
    return load(_content())


def put(index: int, mac: bytes, addresses: Sequence[Address], prepared: Loaded | None = None) -> Port:
    """Set a port's guard: the prepared one, which is then used up, or a new one. Raises OSError."""
    loaded = prepared or prepare()
    try:
        loaded.maps[_MAP].set(_KEY, Guard(mac, (*addresses, link_local(mac))).pack())
        tc.attach(index, {"ingress": loaded.programs[PROGRAM]}, tc.FIRST, PROGRAM)
    except OSError:
        loaded.maps[_MAP].close()
        raise
    finally:
        os.close(loaded.programs[PROGRAM])
    return Port(loaded.maps[_MAP])


@cache
def _content() -> Object:
    return parse(Path(__file__).with_name("guard.bpf.o").read_bytes())


def program_name(number: int) -> str:
    """The name of a loaded program. Raises OSError."""
    descriptor = program_by_id(number)
    try:
        return program_info(descriptor).name
    finally:
        os.close(descriptor)
