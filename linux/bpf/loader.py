"""Loads an eBPF object into the kernel: first its maps, then its programs.

Existing maps are reused if their parameters match, so that forwarding continues while a newer program replaces the old
one. An object with BTF data is verified faster, but not every kernel accepts it. Source: bpf(2).
"""

import contextlib
import os
from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple

from linux.bpf import syscall
from linux.bpf.elf import BpfObject, MapSpec

SOCKET_FILTER, SCHED_CLS = 1, 3
# r0 = 0; exit
_EMPTY_PROGRAM = bytes.fromhex("b7000000000000009500000000000000")
_HASH = 1  # BPF_MAP_TYPE_HASH


class LoadedObject(NamedTuple):
    """The descriptors of the loaded programs by section name, and their maps by name."""

    programs: Mapping[str, int]
    maps: Mapping[str, syscall.BpfMap]


def check_bpf_support() -> None:
    """Check that the kernel lets this process load programs. Raises BpfError."""
    os.close(syscall.load_program(SCHED_CLS, "check", _EMPTY_PROGRAM, "GPL"))


def load_object(
    content: BpfObject,
    kind: int = SCHED_CLS,
    existing: Mapping[str, syscall.BpfMap] | None = None,
    only: Container[str] | None = None,
    plain: Callable[[], BpfObject] | None = None,
) -> LoadedObject:
    """Load all maps, and the programs named in `only`, by default all. Maps in `existing` are reused if they match.

    `plain` returns a fallback object with the same maps and programs, which is loaded if the kernel refuses the
    programs of `content`. Raises BpfError.
    """
    maps = {name: _ensure_map(spec, (existing or {}).get(name)) for name, spec in content.maps.items()}
    try:
        programs = _load_programs(content, kind, maps, only)
    except syscall.BpfError:
        if plain is None:
            raise
        programs = _load_programs(plain(), kind, maps, only)
    return LoadedObject(programs, maps)


def _load_programs(
    content: BpfObject, kind: int, maps: Mapping[str, syscall.BpfMap], only: Container[str] | None
) -> dict[str, int]:
    descriptors = {name: bpf_map.descriptor for name, bpf_map in maps.items()}
    types = syscall.load_btf(content.types) if content.types else None
    programs: dict[str, int] = {}
    try:
        for name, program in content.programs.items():
            if only is None or name in only:
                function_types = None if types is None else syscall.FunctionTypes(types, program.functions)
                code = program.link_maps(descriptors)
                programs[name] = syscall.load_program(kind, name, code, content.licence, function_types)
    except syscall.BpfError:
        for descriptor in programs.values():
            os.close(descriptor)
        raise
    finally:
        if types is not None:
            os.close(types)
    return programs


def _describe_map(spec: MapSpec) -> syscall.MapInfo:
    return syscall.MapInfo(spec.kind, spec.key_size, spec.value_size, spec.max_entries, spec.flags, spec.name[:15])


def fits_map(spec: MapSpec, existing: syscall.BpfMap) -> bool:
    """Return whether an existing map has the parameters that an object declares. A hash may have another capacity."""
    declared = _describe_map(spec)
    return existing.info == (
        declared._replace(max_entries=existing.info.max_entries) if spec.kind == _HASH else declared
    )


def _ensure_map(spec: MapSpec, existing: syscall.BpfMap | None) -> syscall.BpfMap:
    if existing is not None and fits_map(spec, existing):
        return existing
    try:
        return syscall.BpfMap.create(_describe_map(spec))
    except syscall.BpfError as error:
        raise syscall.BpfError(error.errno, f"map {spec.name}: {error.strerror}") from error


def open_program_maps(programs: Iterable[int]) -> dict[str, syscall.BpfMap]:
    """Open the maps of loaded programs, given by their IDs, and return them by name. Raises BpfError."""
    map_ids: list[int] = []
    maps: dict[str, syscall.BpfMap] = {}
    with contextlib.ExitStack() as opened:
        for descriptor in map(syscall.open_program, programs):
            opened.callback(os.close, descriptor)
            map_ids += syscall.get_program_info(descriptor).map_ids
        for bpf_map in map(syscall.open_map, dict.fromkeys(map_ids)):
            if maps.setdefault(bpf_map.info.name, bpf_map) is not bpf_map:
                bpf_map.close()
    return maps
