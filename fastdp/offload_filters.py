"""Attaches, finds and removes the programs of offload.bpf.c on interfaces that others may use too.

A foreign filter or qdisc is never replaced. Finding and removing need no loaded programs. All functions except
`needs_clsact` and `prepare_port` raise OSError.
"""

import contextlib
import errno

from fastdp.anti_spoofing import program_name
from linux.bpf import tc, tcx
from linux.bpf.syscall import get_program_info
from linux.netlink.codec import NLM_F_EXCL
from linux.netlink.links import list_links
from linux.netlink.traffic_control import TrafficControl

FILTER_NAME = "weave-offload"
# At the ingress, all other filters must see a packet before it is redirected. At the egress, none may see the copy that
# renews a lifetime.
PRIORITIES = {"ingress": 0xFFF0, "egress": 3}
PORT_IN, PORT_OUT, PLAIN_IN, SINK = "weave_port_in", "weave_port_out", "weave_plain_in", "weave_sink"
LINK_IN, LINK_OUT = "weave_link_in", "weave_link_out"
TAP_IN, TAP_OUT = "weave_tap_in", "weave_tap_out"
_OWN_PROGRAMS = frozenset((PORT_IN, PORT_OUT, PLAIN_IN, SINK, LINK_IN, LINK_OUT, TAP_IN, TAP_OUT))


def ensure_program(index: int, direction: str, program: int, *, as_filter: bool = False) -> bool:
    """Attach a program in place of our others, and return False if it was there already.

    Unless `as_filter` is set, tcx is used if possible. It needs no clsact qdisc, which leaves no room for an ingress
    qdisc, and drops what the interface sends while it is added or deleted. But when an interface is removed, the kernel
    waits an RCU grace period for each direction with tcx, under the RTNL lock. For 250 ports that takes seconds.

    With tcx, a cached packet meets no tc filter, so interfaces with foreign filters are not served. The anti-spoofing
    filter has accepted its port and source addresses, and checks them again at each renewal.
    """
    if as_filter or not tcx.is_usable(index, program):
        changed = tc.ensure_filter(index, direction, program, PRIORITIES[direction], FILTER_NAME)
        for name in _list_own_programs(index, direction) if changed else ():
            tcx.remove_program(index, name, direction)
        return changed
    changed = tcx.ensure_program(index, program, direction)
    for name in _list_own_programs(index, direction) if changed else ():
        if name != get_program_info(program).name:
            tcx.remove_program(index, name, direction)
    return changed | _remove_filter(index, direction)


def needs_clsact(host: TrafficControl, bridge: int, *, is_container: bool = True) -> bool:
    """Return whether a new port of a bridge in this thread's namespace will get the flow cache's programs as filters.

    A port that does not end with a container does so only without tcx.
    """

    def has_program(direction: str) -> bool:
        has_filter = any(entry.name == FILTER_NAME for entry in host.list_filters(bridge, tc.PARENTS[direction]))
        return has_filter or (is_container and bool(_list_own_programs(bridge, direction)))

    with contextlib.suppress(OSError):
        # A bridge with our programs in both directions is an underlay, whose ports are not cached.
        return has_program("ingress") and not has_program("egress")
    return False


def prepare_port(host: TrafficControl, index: int) -> None:
    """Give a port the clsact qdisc before containers use it, since adding it later would drop some of their packets."""
    with contextlib.suppress(OSError):
        host.add_clsact(index, NLM_F_EXCL)


def _list_own_programs(index: int, direction: str) -> list[str]:
    return [program.name for program in tcx.list_programs(index, direction) if program.name in _OWN_PROGRAMS]


def list_foreign_programs(index: int, direction: str) -> list[str]:
    """Return the names of other tcx programs."""
    names = [program.name for program in tcx.list_programs(index, direction)]
    return [name or "without a name" for name in names if name not in _OWN_PROGRAMS]


def remove_programs(index: int) -> bool:
    """Remove our programs from an interface, and leave its qdisc. Return whether there were any."""
    removed = False
    for direction in tc.PARENTS:
        for name in _list_own_programs(index, direction):
            removed |= tcx.remove_program(index, name, direction)
        removed |= _remove_filter(index, direction)
    return removed


def _remove_filter(index: int, direction: str) -> bool:
    ours = [entry for entry in tc.list_filters(index, direction) if entry.name == FILTER_NAME]
    for entry in ours:
        tc.detach(index, direction, entry.priority)
    return bool(ours)


def detach_offload(index: int) -> bool:
    """Remove our programs from an interface, and the qdisc if only they used it. Return whether it had any."""
    try:
        had_filter = _has_filter(index)
        removed = remove_programs(index)
        if had_filter and not tc.has_filters(index):
            tc.delete_qdisc(index)
    except OSError as error:
        # The interface, its qdisc or the filter has just been removed.
        if error.errno not in (errno.EINVAL, errno.ENOENT, errno.ENODEV):
            raise
        return False
    return removed


def _has_filter(index: int) -> bool:
    return any(entry.name == FILTER_NAME for direction in tc.PARENTS for entry in tc.list_filters(index, direction))


def has_offload(index: int) -> bool:
    return _has_filter(index) or any(_list_own_programs(index, direction) for direction in tc.PARENTS)


def list_ingress_programs(index: int) -> list[int]:
    """Return the IDs of our programs at an interface's ingress."""
    filters = [entry.program_id for entry in tc.list_filters(index, "ingress") if entry.name == FILTER_NAME]
    return filters + [program.id for program in tcx.list_programs(index, "ingress") if program.name in _OWN_PROGRAMS]


def list_underlays() -> list[int]:
    """Return the interfaces that have the underlay's programs, also those that have since joined a bridge or a bond."""
    # Containers' ports are many, and never have them.
    candidates = (link.index for link in list_links() if not link.name.startswith("vethwe"))
    return list(filter(_runs_underlay_program, candidates))


def _runs_underlay_program(index: int) -> bool:
    return any(program_name(program_id) == LINK_IN for program_id in list_ingress_programs(index))
