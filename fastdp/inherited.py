"""Finds the eBPF programs that the previous router left in the kernel, for a router that loads none itself."""

import contextlib
import os
import socket
from collections.abc import Iterator
from typing import NamedTuple

from fastdp.maps import KEY, NO_LINK, ROUTER, KernelRoute, ProgramConfig, format_host
from fastdp.offload_filters import list_ingress_programs
from fastdp.offload_state import clear_link_map, end_caching
from linux.bpf import tc
from linux.bpf.loader import open_program_maps
from linux.bpf.syscall import BpfMap, get_program_info, open_program

_FOREVER_NS = 1 << 62


class InheritedPrograms(NamedTuple):
    """The short id under which the programs send and receive, and the addresses of the hosts that they accept."""

    short_id: int
    hosts: frozenset[str]


def find_inherited(device: str) -> InheritedPrograms | None:
    """Return the programs on a VXLAN device, or None if they are not ours or exchange frames with nobody."""
    try:
        with _open_maps(tc.list_program_ids(socket.if_nametoindex(device))) as maps:
            config = ProgramConfig.unpack(maps["config"].get(KEY.pack(0)))
            hosts = frozenset(format_host(address) for address in maps["sources"].list_keys())
    except KeyError, OSError:
        return None
    return InheritedPrograms(config.ourself, hosts) if config.vxlan_ifindex and hosts else None


def list_map_ids(index: int) -> set[int]:
    """Return the IDs of the maps that the programs on a VXLAN device use. Raises OSError."""
    map_ids: set[int] = set()
    for descriptor in map(open_program, tc.list_program_ids(index)):
        try:
            map_ids.update(get_program_info(descriptor).map_ids)
        finally:
            os.close(descriptor)
    return map_ids


def stop_flooding(device: str) -> None:
    """Restrict the programs on a VXLAN device to unicast, since sleeve floods from now on. Raises OSError."""
    with _open_maps(tc.list_program_ids(socket.if_nametoindex(device))) as maps:
        for key in maps["trees"].list_keys():
            maps["trees"].delete(key)
        # Without a parent no flood is accepted, while retained routes still relay unicast.
        for short_id, value in maps["peers"].read_nonzero().items():
            route = KernelRoute.unpack(value)._replace(upstream=NO_LINK, retained=True)
            maps["peers"].set(KEY.pack(short_id), route.pack())
        # Peers must prefer their routes to the new router, so probe replies no longer report it as away.
        if "router" in maps and (record := maps["router"].get(KEY.pack(0))) is not None:
            maps["router"].set(KEY.pack(0), ROUTER.pack(_FOREVER_NS, *ROUTER.unpack(record)[1:]))


def clear_underlay_links(index: int) -> None:
    """Stop all programs that share maps with the one on this underlay interface from sending on it. Raises OSError."""
    with _open_maps(list_ingress_programs(index)) as maps:
        if "links" in maps:
            clear_link_map(maps["links"])


def stop_caching(index: int) -> None:
    """End the flows of all programs that share maps with the one on this VXLAN device or underlay. Raises OSError."""
    with _open_maps(list_ingress_programs(index)) as maps:
        end_caching(maps)


@contextlib.contextmanager
def _open_maps(programs: list[int]) -> Iterator[dict[str, BpfMap]]:
    maps = open_program_maps(programs)
    try:
        yield maps
    finally:
        for bpf_map in maps.values():
            bpf_map.close()
