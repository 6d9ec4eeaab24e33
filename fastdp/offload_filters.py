"""Attaches, finds and removes the tc filters of offload.bpf.c on interfaces that others may use too.

A foreign filter or qdisc is never replaced. Finding and removing need no loaded programs. All functions raise OSError.
"""

import errno

from fastdp.anti_spoofing import program_name
from linux.bpf import tc, tcx
from linux.bpf.syscall import get_program_info
from linux.netlink.links import list_links

FILTER_NAME = "weave-offload"
# At the ingress, all other filters must see a packet before it is redirected. At the egress, none may see the copy that
# renews a lease.
PRIORITIES = {"ingress": 0xFFF0, "egress": 3}
UNDERLAY_PROGRAM, HOST_IN, SINK = "underlay_in", "weave_host_in", "weave_sink"
PORT_IN, PORT_OUT = "weave_port_in", "weave_port_out"
_TCX_PROGRAMS = {"ingress": (PORT_IN, HOST_IN, SINK), "egress": (PORT_OUT, SINK)}


def ensure_filter(index: int, direction: str, program: int, priority: int) -> bool:
    """Attach a program, in place of an earlier one of ours. Return False if it was there already."""
    present = [entry for entry in tc.list_filters(index, direction) if entry.priority == priority]
    if any(entry.name != FILTER_NAME for entry in present):
        raise tc.AttachError(errno.EEXIST, f"another tc filter has priority {priority} at its {direction}")
    if present and present[0].program_id == get_program_info(program).id:
        return False
    if direction == "egress":
        tc.ensure_clsact(index)
    tc.attach(index, {direction: program}, priority, FILTER_NAME)
    return True


def ensure_bridge_program(index: int, direction: str, program: int) -> bool:
    """Attach a program to the bridge or a port, with tcx if possible. Return False if it was there already.

    With tcx a cached packet meets no tc filter, which saves 5 % of its cost. The anti-spoofing filter has accepted its
    port and source addresses, and checks them again at each renewal. Ports with other filters are not cached. tcx also
    needs no clsact qdisc: while one is added or deleted, the interface drops what it sends.
    """
    if not tcx.is_usable(index, program):
        return ensure_filter(index, direction, program, PRIORITIES[direction])
    changed = tcx.ensure_program(index, program, direction)
    for name in _TCX_PROGRAMS[direction] if changed else ():
        if name != get_program_info(program).name:
            tcx.remove_program(index, name, direction)
    return changed | remove_filter(index, direction)


def remove_bridge_program(index: int, direction: str) -> bool:
    """Remove what `ensure_bridge_program` has attached. Return whether there was a program."""
    removed = [name for name in _TCX_PROGRAMS[direction] if tcx.remove_program(index, name, direction)]
    return bool(removed) | remove_filter(index, direction)


def remove_filter(index: int, direction: str) -> bool:
    """Remove our filter from one direction. Return whether there was one."""
    ours = [entry for entry in tc.list_filters(index, direction) if entry.name == FILTER_NAME]
    for entry in ours:
        tc.detach(index, direction, entry.priority)
    return bool(ours)


def detach_offload(index: int) -> bool:
    """Remove our programs from an interface, and the qdisc if only they used it. Return whether it had any."""
    try:
        had_filter = has_offload(index)
        removed = remove_bridge_program(index, "ingress") | remove_bridge_program(index, "egress")
        if had_filter and not tc.has_filters(index):
            tc.delete_qdisc(index)
    except OSError as error:
        # The interface, its qdisc or the filter has just been removed.
        if error.errno not in (errno.EINVAL, errno.ENOENT, errno.ENODEV):
            raise
        return False
    return removed


def has_offload(index: int) -> bool:
    return any(entry.name == FILTER_NAME for direction in tc.PARENTS for entry in tc.list_filters(index, direction))


def list_underlays() -> list[int]:
    """Return the interfaces that have the underlay's program, also those that have since joined a bridge or a bond."""
    # Containers' ports are many, and never have it.
    candidates = (link.index for link in list_links() if not link.name.startswith("vethwe"))
    return list(filter(_runs_underlay_program, candidates))


def _runs_underlay_program(index: int) -> bool:
    ours = [entry.program_id for entry in tc.list_filters(index, "ingress") if entry.name == FILTER_NAME]
    return any(program_name(program_id) == UNDERLAY_PROGRAM for program_id in ours)
