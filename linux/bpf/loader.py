"""Loads an object into the kernel: its maps, new or existing ones, then its programs.

Existing maps are used if they fit, so that forwarding continues while a newer program replaces the old one. With type
information an object is verified faster, but not every kernel accepts it. Source: bpf(2).
"""

import os
from collections.abc import Callable, Container, Iterable, Mapping
from typing import NamedTuple

from linux.bpf.elf import MapSpec, Object
from linux.bpf.syscall import (
    BpfError,
    FunctionTypes,
    Map,
    MapInfo,
    load_program,
    load_types,
    map_by_id,
    program_by_id,
    program_info,
)

SCHED_CLS = 3
# r0 = 0; exit
_NOTHING = bytes.fromhex("b7000000000000009500000000000000")


class Loaded(NamedTuple):
    """Descriptors of the loaded programs by name of the section, and of their maps by name."""

    programs: Mapping[str, int]
    maps: Mapping[str, Map]


def check(kind: int = SCHED_CLS) -> None:
    """Check that the kernel lets this process load programs. Raises BpfError."""
    os.close(load_program(kind, "check", _NOTHING, "GPL"))


def load(
    content: Object,
    kind: int = SCHED_CLS,
    existing: Mapping[str, Map] | None = None,
    only: Container[str] | None = None,
    plain: Callable[[], Object] | None = None,
) -> Loaded:
    """Load all maps, and the programs with these names, by default all.

    Existing maps in `existing` are used if they fit.

    `plain`: an object with the same maps and programs, to load if the kernel refuses the programs of `content`. Raises
    BpfError.
    """
    maps = {name: _map(spec, (existing or {}).get(name)) for name, spec in content.maps.items()}
    try:
        programs = _programs(content, kind, maps, only)
    except BpfError:
        if plain is None:
            raise
        programs = _programs(plain(), kind, maps, only)
    return Loaded(programs, maps)


def _programs(content: Object, kind: int, maps: Mapping[str, Map], only: Container[str] | None) -> dict[str, int]:
    descriptors = {name: made.descriptor for name, made in maps.items()}
    types = load_types(content.types) if content.types else None
    programs: dict[str, int] = {}
    try:
        for name, program in content.programs.items():
            if only is None or name in only:
                known = None if types is None else FunctionTypes(types, program.functions)
                code = program.linked(descriptors)
                programs[name] = load_program(kind, name, code, content.licence, known)
    except BpfError:
        for descriptor in programs.values():
            os.close(descriptor)
        raise
    finally:
        if types is not None:
            os.close(types)
    return programs


def _map(spec: MapSpec, existing: Map | None) -> Map:
    wanted = MapInfo(spec.kind, spec.key_size, spec.value_size, spec.max_entries, spec.flags, spec.name[:15])
    if existing is not None and existing.info == wanted:
        return existing
    try:
        return Map.create(wanted)
    except BpfError as error:
        raise BpfError(error.errno, f"map {spec.name}: {error.strerror}") from error


def maps_of(programs: Iterable[int]) -> dict[str, Map]:
    """The maps of loaded programs, given by their ids; deleted ones are skipped. Raises BpfError."""
    found: dict[str, Map] = {}
    for number in programs:
        descriptor = program_by_id(number)
        for identity in program_info(descriptor).map_ids:
            one = map_by_id(identity)
            if found.setdefault(one.info.name, one) is not one:
                one.close()
        os.close(descriptor)
    return found
