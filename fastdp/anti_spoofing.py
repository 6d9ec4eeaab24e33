"""Manages the anti-spoofing filter of a pod's port: an eBPF program that drops frames with a foreign source address.

Each port has its own program and maps. They last as long as the port, independent of routers and of the rest of the
fast data path. Source: anti_spoofing.bpf.c, tc-bpf(8).
"""

import os
import struct
from collections.abc import Iterable, Mapping, Sequence
from enum import IntFlag
from functools import cache
from ipaddress import IPv4Address, IPv4Network, IPv6Address, IPv6Network, ip_address, ip_network
from pathlib import Path
from types import MappingProxyType
from typing import NamedTuple

from linux.bpf import tc
from linux.bpf.elf import BpfObject, parse_object
from linux.bpf.loader import LoadedObject, load_object, open_program_maps
from linux.bpf.syscall import BpfMap, ProgramInfo, get_program_info, open_program

PROGRAM, _MAP, _PREFIXES = "source", "guard", "prefixes"
# The kinds of dropped frames, in the order of `enum kind`: a foreign MAC, a foreign address in each protocol, and a
# checksum that its sender has placed, and that the filter cannot compute.
KINDS = ("mac", "ipv4", "arp", "ipv6", "neighbour-discovery", "checksum")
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


class SourceOrigin(IntFlag):
    """Why a further source is permitted. The sources of each origin are replaced together."""

    OWN = 1
    CONFIGURATION = 2
    OTHER_INTERFACE = 4
    KERNEL = 8
    CLUSTER_GATEWAY = 16
    ALLOCATED = 32


class FilterState(NamedTuple):
    """The state of a port's filter (`struct guard`): the pod's MAC and first addresses, and the drop counters."""

    mac: bytes
    addresses: tuple[Address, ...]
    any_source: bool = False
    dropped: Mapping[str, int] = MappingProxyType({})
    # When the pod was connected, in nanoseconds of the monotonic clock; 0 once its MAC address is final.
    started: int = 0

    def pack(self) -> bytes:
        packed = {4: b"", 6: b""}
        for address in self.addresses:
            packed[address.version] += address.packed
        counts = [self.dropped.get(kind, 0) for kind in KINDS]
        unused = bytes(_COUNTERS - len(KINDS))
        return _VALUE.pack(self.mac, self.any_source, packed[4], packed[6], *counts, *unused, self.started)

    @classmethod
    def unpack(cls, value: bytes) -> FilterState:
        mac, any_source, ipv4, ipv6, *counts, started = _VALUE.unpack(value)
        slots = (*struct.iter_unpack("4s", ipv4), *struct.iter_unpack("16s", ipv6))
        used = tuple(ip_address(packed) for (packed,) in slots if any(packed))
        return cls(mac, used, bool(any_source), dict(zip(KINDS, counts, strict=False)), started)


def derive_link_local(mac: bytes) -> IPv6Address:
    """Return the link-local address that an interface derives from its MAC (EUI-64, RFC 4291, appendix A)."""
    return IPv6Address(_LINK_LOCAL + bytes((mac[0] ^ 2,)) + mac[1:3] + b"\xff\xfe" + mac[3:])


class PortFilter:
    """The filter of a port, held open by its maps. Methods raise BpfError."""

    def __init__(self, maps: Mapping[str, BpfMap]) -> None:
        self._maps = maps

    def read(self) -> FilterState:
        """Return the first permitted sources and the counters."""
        return FilterState.unpack(self._maps[_MAP].get(_KEY) or bytes(_VALUE.size))

    def write(self, value: FilterState) -> None:
        """Replace what `read` returns."""
        self._maps[_MAP].set(_KEY, value.pack())

    def permit_any_source(self) -> None:
        """Permit every source for the rest of the port's life."""
        self.write(self.read()._replace(any_source=True))

    def permit(self, origin: SourceOrigin, sources: Iterable[Source]) -> None:
        """Replace the further sources of one origin. A MAC address includes its link-local address."""
        desired = set()
        for source in sources:
            if isinstance(source, bytes):
                desired |= {_pack_prefix(source), _pack_prefix(derive_link_local(source).packed)}
            else:
                desired.add(_pack_prefix(source.network_address.packed, source.prefixlen))
        self._write_origin(origin, desired, None)

    def set_allocated(self, addresses: Iterable[Address], *, is_allocated: bool = True) -> None:
        """Add addresses to the origin ALLOCATED, or remove them from it."""
        keys = {_pack_prefix(address.packed) for address in addresses}
        self._write_origin(SourceOrigin.ALLOCATED, keys if is_allocated else set(), keys)

    def _write_origin(self, origin: SourceOrigin, desired: set[bytes], scope: set[bytes] | None) -> None:
        """Among the keys in `scope`, by default all, give exactly the `desired` ones this origin."""
        prefixes = self._maps[_PREFIXES]
        current = {key: (prefixes.get(key) or b"\0")[0] for key in prefixes.list_keys()}
        for key in (current.keys() if scope is None else current.keys() & scope) | desired:
            origins = current.get(key, 0) & ~int(origin) | (origin if key in desired else 0)
            if not origins:
                prefixes.delete(key)
            elif origins != current.get(key):
                prefixes.set(key, bytes((origins,)))

    def select_permitted(self, sources: Iterable[bytes]) -> list[bytes]:
        """Filter packed MAC and IP addresses, keeping the ones from which the pod may send."""
        state, prefixes = self.read(), self._maps[_PREFIXES]
        own = {state.mac, *(address.packed for address in state.addresses)}
        return [source for source in sources if state.any_source or source in own or prefixes.get(_pack_prefix(source))]

    def restore(self, index: int) -> bool:
        """Attach this release's program if the port has none, or an outdated one. Return whether it did.

        The permitted sources and the counters are kept, and no frame passes unchecked meanwhile. Raises OSError.
        """
        program = _find_program(index)
        if program is not None and program.tag == _read_current_tag():
            return False
        loaded = load_object(_read_object(), existing=self._maps)
        self._maps = loaded.maps
        try:
            tc.attach(index, {"ingress": loaded.programs[PROGRAM]}, tc.FIRST_PRIORITY, PROGRAM)
        finally:
            os.close(loaded.programs[PROGRAM])
        return True

    def close(self) -> None:
        """Close the descriptors; the filter stays active."""
        for bpf_map in self._maps.values():
            bpf_map.close()


def find_filter(index: int) -> PortFilter | None:
    """Return the filter of the port with this ifindex, or None if it has none. Raises OSError."""
    program = _find_program(index)
    return None if program is None else PortFilter(open_program_maps([program.id]))


def _find_program(index: int) -> ProgramInfo | None:
    program_id = tc.get_program_id(index, "ingress", tc.FIRST_PRIORITY)
    program = None if program_id is None else _describe_program(program_id)
    return program if program is not None and program.name == PROGRAM else None


def load_filter() -> LoadedObject:
    """Load a filter that has no port yet. This is the slow part of setting up a filter. Raises OSError."""
    return load_object(_read_object())


def attach_filter(
    index: int, mac: bytes, addresses: Sequence[Address], prepared: LoadedObject | None = None
) -> PortFilter:
    """Attach a filter to a port: the `prepared` one, which is then used up, or a new one. Raises OSError."""
    loaded = prepared or load_filter()
    port, permitted = PortFilter(loaded.maps), (*addresses, derive_link_local(mac))
    compared = [
        address
        for version, count in _COMPARED.items()
        for address in [candidate for candidate in permitted if candidate.version == version][:count]
    ]
    try:
        port.write(FilterState(mac, tuple(compared)))
        if len(compared) < len(permitted):
            port.permit(SourceOrigin.OWN, [ip_network(address) for address in permitted if address not in compared])
        tc.attach(index, {"ingress": loaded.programs[PROGRAM]}, tc.FIRST_PRIORITY, PROGRAM)
    except OSError:
        port.close()
        raise
    finally:
        os.close(loaded.programs[PROGRAM])
    return port


def _pack_prefix(address: bytes, bits: int | None = None) -> bytes:
    """Encode `struct prefix` of anti_spoofing.bpf.c, by default for a single address."""
    return _PREFIX.pack(_FAMILY_BITS + (8 * len(address) if bits is None else bits), len(address), address)


@cache
def _read_object() -> BpfObject:
    return parse_object(Path(__file__).with_name("anti_spoofing.bpf.o").read_bytes())


@cache
def _read_current_tag() -> bytes:
    """Return the kernel's digest of this release's program. Raises OSError."""
    loaded = load_filter()
    try:
        return get_program_info(loaded.programs[PROGRAM]).tag
    finally:
        os.close(loaded.programs[PROGRAM])
        PortFilter(loaded.maps).close()


def _describe_program(program_id: int) -> ProgramInfo:
    descriptor = open_program(program_id)
    try:
        return get_program_info(descriptor)
    finally:
        os.close(descriptor)


def program_name(program_id: int) -> str:
    """Return the name of a loaded program. Raises OSError."""
    return _describe_program(program_id).name
