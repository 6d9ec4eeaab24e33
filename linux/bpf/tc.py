"""Attaches eBPF programs to an interface as tc filters, in the directions `ingress` and `egress` of a clsact qdisc.

A filter is replaced atomically, so no packet passes unfiltered. It outlives the process that attached it, and the next
process finds its program by ID. A program may pass a packet on to the filter with the next higher priority number.
Errors are raised as OSError. Source: tc-bpf(8), linux/pkt_cls.h, rtnetlink(7).
"""

import contextlib
import errno
import socket
import struct
from collections.abc import Mapping
from typing import NamedTuple

from linux.bpf.syscall import get_program_info
from linux.netlink import codec
from linux.netlink.rtnetlink import Rtnetlink
from linux.netlink.rtnetlink.events import RTM_DELQDISC, RTM_DELTFILTER

PARENTS = {"ingress": 0xFFFFFFF2, "egress": 0xFFFFFFF3}
FIRST_PRIORITY, SECOND_PRIORITY = 1, 2
_TC_H_CLSACT, _CLSACT_HANDLE = 0xFFFFFFF1, 0xFFFF0000
_ETH_P_ALL = 0x0003
_RTM_NEWQDISC, _RTM_NEWTFILTER, _RTM_GETTFILTER = 36, 44, 46
# Family, index, handle, parent, and a filter's priority (upper half) and protocol.
_TCMSG = struct.Struct("=B3xiIII")
_TCA_KIND, _TCA_OPTIONS = 1, 2
_TCA_BPF_CLASSID, _TCA_BPF_FD, _TCA_BPF_NAME, _TCA_BPF_FLAGS, _TCA_BPF_ID = 3, 6, 7, 8, 11
_DIRECT_ACTION = 1


class AttachError(OSError):
    """The kernel refused to attach a program to an interface."""


class BpfFilter(NamedTuple):
    """An attached program. `name` is what `tc filter show` prints."""

    priority: int
    program_id: int
    name: str


def _encode_clsact(index: int) -> bytes:
    return _TCMSG.pack(0, index, _CLSACT_HANDLE, _TC_H_CLSACT, 0) + codec.string(_TCA_KIND, "clsact")


def ensure_clsact(index: int) -> None:
    """Give an interface a clsact qdisc. Raises AttachError.

    An ingress qdisc takes its place, and would run the filters that are meant for the egress at the ingress.
    """
    try:
        with Rtnetlink() as netlink:
            netlink.execute(_RTM_NEWQDISC, _encode_clsact(index), codec.NLM_F_CREATE)
    except OSError as error:
        reason = "it has an ingress qdisc" if error.errno == errno.EINVAL else error.strerror
        raise AttachError(error.errno, reason) from error


def attach(index: int, programs: Mapping[str, int], priority: int = FIRST_PRIORITY, name: str = "") -> None:
    """Attach programs (descriptors by direction), replacing those with this priority. Raises AttachError.

    `name` is the name of the filters, by default their direction.
    """
    try:
        with Rtnetlink() as netlink:
            with contextlib.suppress(FileExistsError):
                netlink.execute(_RTM_NEWQDISC, _encode_clsact(index), codec.NLM_F_CREATE | codec.NLM_F_EXCL)
            for direction, descriptor in programs.items():
                options = codec.u32(_TCA_BPF_CLASSID, 1) + codec.u32(_TCA_BPF_FD, descriptor)
                options += codec.string(_TCA_BPF_NAME, name or direction) + codec.u32(_TCA_BPF_FLAGS, _DIRECT_ACTION)
                payload = _TCMSG.pack(0, index, 1, PARENTS[direction], priority << 16 | socket.htons(_ETH_P_ALL))
                payload += codec.string(_TCA_KIND, "bpf") + codec.attribute(_TCA_OPTIONS, options)
                netlink.execute(_RTM_NEWTFILTER, payload, codec.NLM_F_CREATE | codec.NLM_F_REPLACE)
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


def _dump_filters(index: int, direction: str) -> list[bytes]:
    with Rtnetlink() as netlink:
        return netlink.dump(_RTM_GETTFILTER, _TCMSG.pack(0, index, 0, PARENTS[direction], 0))


def has_filters(index: int) -> bool:
    """Return whether an interface has a filter of any kind, in either direction."""
    return any(_dump_filters(index, direction) for direction in PARENTS)


def list_filters(index: int, direction: str) -> list[BpfFilter]:
    filters = []
    for reply in _dump_filters(index, direction):
        attributes = codec.parse_attributes(reply, _TCMSG.size)
        is_bpf = codec.decode_string(attributes.get(_TCA_KIND, b"")) == "bpf"
        options = codec.parse_attributes(attributes.get(_TCA_OPTIONS, b"")) if is_bpf else {}
        if _TCA_BPF_ID in options:
            name = codec.decode_string(options.get(_TCA_BPF_NAME, b""))
            filters.append(BpfFilter(_TCMSG.unpack_from(reply)[4] >> 16, codec.decode_u32(options[_TCA_BPF_ID]), name))
    return filters


def list_program_ids(index: int) -> list[int]:
    """Return the IDs of the programs on an interface."""
    return [entry.program_id for direction in PARENTS for entry in list_filters(index, direction)]


def get_program_id(index: int, direction: str, priority: int) -> int | None:
    """Return the ID of the program with this priority; None if there is none."""
    return next((entry.program_id for entry in list_filters(index, direction) if entry.priority == priority), None)


def detach(index: int, direction: str, priority: int) -> None:
    with Rtnetlink() as netlink:
        netlink.execute(RTM_DELTFILTER, _TCMSG.pack(0, index, 0, PARENTS[direction], priority << 16))


def delete_qdisc(index: int) -> None:
    """Delete the clsact or ingress qdisc of an interface, with all its filters."""
    with Rtnetlink() as netlink:
        netlink.execute(RTM_DELQDISC, _TCMSG.pack(0, index, 0, _TC_H_CLSACT, 0))
