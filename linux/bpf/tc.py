"""Attaches eBPF programs to an interface as tc filters, in the directions `ingress` and `egress` of a clsact qdisc.

A filter is replaced atomically, so no packet passes unfiltered. It outlives the process that attached it, and the next
process finds its program by ID. A program may pass a packet on to the filter with the next higher priority number.
Errors are raised as OSError. Source: tc-bpf(8), linux/pkt_cls.h, rtnetlink(7).
"""

import errno
from collections.abc import Mapping

from linux.bpf.syscall import get_program_info
from linux.netlink.traffic_control import EGRESS, INGRESS, Filter, TrafficControl

PARENTS = {"ingress": INGRESS, "egress": EGRESS}
FIRST_PRIORITY, SECOND_PRIORITY = 1, 2


class AttachError(OSError):
    """The kernel refused to attach a program to an interface."""


def ensure_clsact(index: int) -> None:
    """Give an interface a clsact qdisc. Raises AttachError.

    An ingress qdisc takes its place, and would run the filters that are meant for the egress at the ingress.
    """
    try:
        with TrafficControl() as netlink:
            netlink.add_clsact(index)
    except OSError as error:
        reason = "it has an ingress qdisc" if error.errno == errno.EINVAL else error.strerror
        raise AttachError(error.errno, reason) from error


def attach(index: int, programs: Mapping[str, int], priority: int = FIRST_PRIORITY, name: str = "") -> None:
    """Attach programs (descriptors by direction), replacing those with this priority. Raises AttachError.

    `name` is the name of the filters, by default their direction.
    """
    try:
        with TrafficControl() as netlink:
            for direction, descriptor in programs.items():
                netlink.attach_ebpf_filter(index, PARENTS[direction], priority, descriptor, name or direction)
    except OSError as error:
        raise AttachError(error.errno, error.strerror) from error


def ensure_filter(index: int, direction: str, program: int, priority: int, name: str) -> bool:
    """Attach a program, in place of a filter with this name but of no other. Return False if it was there already."""
    present = [entry for entry in list_filters(index, direction) if entry.priority == priority]
    if any(entry.name != name for entry in present):
        raise AttachError(errno.EEXIST, f"another tc filter has priority {priority} at its {direction}")
    if present and present[0].program_id == get_program_info(program).id:
        return False
    if direction == "egress":
        ensure_clsact(index)
    attach(index, {direction: program}, priority, name)
    return True


def has_filters(index: int) -> bool:
    """Return whether an interface has a filter of any kind, in either direction."""
    with TrafficControl() as netlink:
        return any(netlink.dump_filters(index, parent) for parent in PARENTS.values())


def list_filters(index: int, direction: str) -> list[Filter]:
    """Return the filters that run eBPF programs."""
    with TrafficControl() as netlink:
        return [entry for entry in netlink.list_filters(index, PARENTS[direction]) if entry.program_id]


def list_program_ids(index: int) -> list[int]:
    """Return the IDs of the programs on an interface."""
    return [entry.program_id for direction in PARENTS for entry in list_filters(index, direction)]


def get_program_id(index: int, direction: str, priority: int) -> int | None:
    """Return the ID of the program with this priority; None if there is none."""
    return next((entry.program_id for entry in list_filters(index, direction) if entry.priority == priority), None)


def detach(index: int, direction: str, priority: int) -> None:
    with TrafficControl() as netlink:
        netlink.delete_filter(index, PARENTS[direction], priority)


def delete_qdisc(index: int) -> None:
    """Delete the clsact or ingress qdisc of an interface, with all its filters."""
    with TrafficControl() as netlink:
        netlink.delete_clsact(index)
