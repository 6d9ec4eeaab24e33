"""The anti-spoofing filter of a pod's port: a BPF program that drops frames whose MAC or IP address is not the pod's.

Each port has its own program and maps. They last as long as the port, independent of routers and of the rest of the
fast data path. Source: anti_spoofing.bpf.c, tc-bpf(8).
"""

import os
import struct
from collections.abc import Iterable, Mapping, Sequence
from enum import IntFlag
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_network
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from linux.bpf import tc
from linux.bpf.elf import Object, parse
from linux.bpf.loader import Loaded, load, maps_of
from linux.bpf.syscall import Map, ProgramInfo, program_by_id, program_info

PROGRAM, _MAP, _PREFIXES = "source", "guard", "prefixes"
# Kinds of dropped frames, in the order of `enum kind`: a foreign MAC, then a foreign address in each protocol.
KINDS = ("mac", "ipv4", "arp", "ipv6", "neighbour-discovery")
_MAX_ADDRESSES, _COUNTERS = 8, 7
# How many addresses of `struct guard` the program compares, by IP version. It looks up the others as prefixes.
_COMPARED = {4: 1, 6: 2}
_VALUE = struct.Struct(f"=6sH{4 * _MAX_ADDRESSES}s{16 * _MAX_ADDRESSES}s{_COUNTERS}QQ")
_PREFIX = struct.Struct("=II16s")
_FAMILY_BITS = 32
_KEY = bytes(4)
_LINK_LOCAL = bytes.fromhex("fe80000000000000")

Address = IPv4Address | IPv6Address
# A network, or a MAC address.
Source = IPv4Network | IPv6Network | bytes


class Origin(IntFlag):
    """Why a further source is permitted. The sources of each origin are replaced together."""

    OWN = 1
    CONFIGURATION = 2
    OTHER_INTERFACE = 4
    KERNEL = 8


class Guard(NamedTuple):
    """The pod's MAC and first addresses, whether it may use `any_source`, and the counters of drops.

    `started`: when the pod was connected, in nanoseconds of the monotonic clock; 0 once its MAC address is final.
    """

    mac: bytes
    addresses: tuple[Address, ...]
    any_source: bool = False
    dropped: Mapping[str, int] = MappingProxyType({})
    started: int = 0

    def pack(self) -> bytes:
        """The bytes of `struct guard` in anti_spoofing.bpf.c."""
        of = {4: b"", 6: b""}
        for address in self.addresses:
            of[address.version] += address.packed
        counts = [self.dropped.get(kind, 0) for kind in KINDS]
        unused = bytes(_COUNTERS - len(KINDS))
        return _VALUE.pack(self.mac, self.any_source, of[4], of[6], *counts, *unused, self.started)

    @classmethod
    def unpack(cls, value: bytes) -> "Guard":
        mac, any_source, four, six, *counts, started = _VALUE.unpack(value)
        addresses: list[Address] = [IPv4Address(four[at : at + 4]) for at in range(0, len(four), 4)]
        addresses += [IPv6Address(six[at : at + 16]) for at in range(0, len(six), 16)]
        kept = tuple(address for address in addresses if int(address))
        return cls(mac, kept, bool(any_source), dict(zip(KINDS, counts, strict=False)), started)


def link_local(mac: bytes) -> IPv6Address:
    """The link-local address that an interface derives from its MAC. Source: RFC 4291, appendix A."""
    return IPv6Address(_LINK_LOCAL + bytes((mac[0] ^ 2,)) + mac[1:3] + b"\xff\xfe" + mac[3:])


class Port:
    """The filter of a port, held open by its maps. Methods raise BpfError.

    The filter of an earlier release has no map of prefixes until `restore` has replaced its program.
    """

    def __init__(self, maps: Mapping[str, Map]) -> None:
        self._maps = maps

    def read(self) -> Guard:
        """The first permitted sources and the counters."""
        return Guard.unpack(self._maps[_MAP].get(_KEY) or bytes(_VALUE.size))

    def write(self, value: Guard) -> None:
        """Replace what `read` returns."""
        self._maps[_MAP].set(_KEY, value.pack())

    def open_to_any(self) -> None:
        """Permit every source for the rest of the port's life."""
        self.write(self.read()._replace(any_source=True))

    def permit(self, origin: Origin, sources: Iterable[Source]) -> None:
        """Replace the further sources of one origin. A MAC address brings its link-local address."""
        wanted = set()
        for source in sources:
            if isinstance(source, bytes):
                wanted |= {_prefix_key(source), _prefix_key(link_local(source).packed)}
            else:
                wanted.add(_prefix_key(source.network_address.packed, source.prefixlen))
        prefixes = self._maps.get(_PREFIXES)
        if prefixes is None:
            return
        have = {key: (prefixes.get(key) or b"\0")[0] for key in prefixes.all_keys()}
        for key in have.keys() | wanted:
            origins = have.get(key, 0) & ~int(origin) | (origin if key in wanted else 0)
            if not origins:
                prefixes.delete(key)
            elif origins != have.get(key):
                prefixes.set(key, bytes((origins,)))

    def select_permitted(self, sources: Iterable[bytes]) -> list[bytes]:
        """Those of the packed MAC and IP addresses from which the pod may send."""
        have, prefixes = self.read(), self._maps.get(_PREFIXES)
        own = {have.mac, *(address.packed for address in have.addresses)}
        return [
            source
            for source in sources
            if have.any_source or source in own or (prefixes is not None and prefixes.get(_prefix_key(source)))
        ]

    def restore(self, index: int) -> bool:
        """Attach this release's program if the port has none, or that of another release; returns whether it did.

        The permitted sources and the counters are kept, and no frame passes unchecked meanwhile. Raises OSError.
        """
        found = _find_program(index)
        if found is not None and found.tag == _current_tag():
            return False
        loaded = load(_content(), existing=self._maps)
        self._maps = loaded.maps
        try:
            tc.attach(index, {"ingress": loaded.programs[PROGRAM]}, tc.FIRST, PROGRAM)
        finally:
            os.close(loaded.programs[PROGRAM])
        return True

    def close(self) -> None:
        """Close the descriptors; the filter stays active."""
        for held in self._maps.values():
            held.close()


def find(index: int) -> Port | None:
    """The filter of a port, given by the interface's index; None if it has none. Raises OSError."""
    found = _find_program(index)
    return None if found is None else Port(maps_of([found.id]))


def _find_program(index: int) -> ProgramInfo | None:
    number = tc.program_at(index, "ingress", tc.FIRST)
    found = None if number is None else _describe_program(number)
    return found if found is not None and found.name == PROGRAM else None


def prepare() -> Loaded:
    """Load a filter that has no port yet. Most of a filter's time goes into this. Raises OSError."""
    return load(_content())


def put(index: int, mac: bytes, addresses: Sequence[Address], prepared: Loaded | None = None) -> Port:
    """Set a port's filter: the prepared one, which is then used up, or a new one. Raises OSError."""
    loaded = prepared or prepare()
    port, every = Port(loaded.maps), (*addresses, link_local(mac))
    first = [
        address
        for version, count in _COMPARED.items()
        for address in [each for each in every if each.version == version][:count]
    ]
    try:
        port.write(Guard(mac, tuple(first)))
        if len(first) < len(every):
            port.permit(Origin.OWN, [ip_network(address) for address in every if address not in first])
        tc.attach(index, {"ingress": loaded.programs[PROGRAM]}, tc.FIRST, PROGRAM)
    except OSError:
        port.close()
        raise
    finally:
        os.close(loaded.programs[PROGRAM])
    return port


def _prefix_key(address: bytes, bits: int | None = None) -> bytes:
    """The bytes of `struct prefix` in anti_spoofing.bpf.c, by default for one address."""
    return _PREFIX.pack(_FAMILY_BITS + (8 * len(address) if bits is None else bits), len(address), address)


@cache
def _content() -> Object:
    return parse(Path(__file__).with_name("anti_spoofing.bpf.o").read_bytes())


@cache
def _current_tag() -> bytes:
    """The kernel's digest of this release's program. Raises OSError."""
    loaded = prepare()
    try:
        return program_info(loaded.programs[PROGRAM]).tag
    finally:
        os.close(loaded.programs[PROGRAM])
        Port(loaded.maps).close()


def _describe_program(number: int) -> ProgramInfo:
    descriptor = program_by_id(number)
    try:
        return program_info(descriptor)
    finally:
        os.close(descriptor)


def program_name(number: int) -> str:
    """The name of a loaded program. Raises OSError."""
    return _describe_program(number).name
