"""Attaches eBPF programs to an interface with tcx (Linux 6.6), which costs less than a tc filter and needs no qdisc.

Such programs run before all tc filters, and outlive the process that attached them. A program is identified by its
name, and reading that needs CAP_SYS_ADMIN. Source: bpf(2), linux/bpf.h.
"""

import contextlib
import os
from collections.abc import Iterator

from linux.bpf import syscall

_ATTACH_TYPES = {"ingress": 46, "egress": 47}


def is_usable(index: int, program: int) -> bool:
    """Return whether the kernel has tcx, and lets this process find the program again."""
    try:
        syscall.query_programs(index, _ATTACH_TYPES["ingress"])
        os.close(syscall.open_program(syscall.get_program_info(program).id))
    except syscall.BpfError:
        return False
    return True


def ensure_program(index: int, program: int, direction: str) -> bool:
    """Attach a program after all others, or in place of one with its name. Return False if it was there already.

    Raises BpfError.
    """
    wanted = syscall.get_program_info(program)
    with _open_program(index, wanted.name, direction) as present:
        if present is not None and syscall.get_program_info(present).id == wanted.id:
            return False
        syscall.attach_program(index, _ATTACH_TYPES[direction], program, present)
    return True


def ensure_first_program(index: int, program: int, direction: str) -> None:
    """Attach a program before all others, and remove an earlier one with its name. Raises BpfError."""
    name = syscall.get_program_info(program).name
    if [first.name for first in list_programs(index, direction)[:1]] == [name]:
        ensure_program(index, program, direction)
    else:
        remove_program(index, name, direction)
        syscall.attach_first_program(index, _ATTACH_TYPES[direction], program)


def remove_program(index: int, name: str, direction: str) -> bool:
    """Detach the program with this name. Return whether there was one. Raises BpfError."""
    with _open_program(index, name, direction) as present:
        if present is not None:
            syscall.detach_program(index, _ATTACH_TYPES[direction], present)
        return present is not None


def list_programs(index: int, direction: str) -> list[syscall.ProgramInfo]:
    """Return the attached programs in order; none if tcx is not usable."""
    with _open_programs(index, direction) as descriptors:
        return list(map(syscall.get_program_info, descriptors))


@contextlib.contextmanager
def _open_program(index: int, name: str, direction: str) -> Iterator[int | None]:
    """Yield the descriptor of the attached program with this name; None if there is none, or tcx is not usable."""
    with _open_programs(index, direction) as descriptors:
        yield next((found for found in descriptors if syscall.get_program_info(found).name == name), None)


@contextlib.contextmanager
def _open_programs(index: int, direction: str) -> Iterator[list[int]]:
    descriptors = []
    with contextlib.suppress(syscall.BpfError):
        for program_id in syscall.query_programs(index, _ATTACH_TYPES[direction]):
            # Another process may detach its program meanwhile.
            with contextlib.suppress(syscall.BpfError):
                descriptors.append(syscall.open_program(program_id))
    try:
        yield descriptors
    finally:
        for descriptor in descriptors:
            os.close(descriptor)
