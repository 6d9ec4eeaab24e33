"""Lists and deletes qdiscs and filters, and attaches BPF filters, as `tc` does. Errors are raised as OSError.

`linux.bpf.tc` builds on it for eBPF programs. Source: tc-bpf(8), linux/pkt_cls.h, rtnetlink(7).
"""

import contextlib
import socket
import struct
from collections.abc import Sequence
from typing import NamedTuple

from linux.netlink import codec
from linux.netlink.rtnetlink.events import RTM_DELQDISC, RTM_DELTFILTER
from linux.netlink.session import Session

INGRESS, EGRESS = 0xFFFFFFF2, 0xFFFFFFF3
_TC_H_CLSACT, _CLSACT_HANDLE = 0xFFFFFFF1, 0xFFFF0000
_ETH_P_ALL = 0x0003
_RTM_NEWQDISC, _RTM_GETQDISC, _RTM_NEWTFILTER, _RTM_GETTFILTER = 36, 38, 44, 46
# Family, index, handle, parent, and a filter's priority (upper half) and protocol.
_TCMSG = struct.Struct("=B3xiIII")
_TCA_KIND, _TCA_OPTIONS = 1, 2
_TCA_BPF_OPS_LEN, _TCA_BPF_OPS, _TCA_BPF_NAME, _TCA_BPF_FLAGS = 4, 5, 7, 8
_TCA_BPF_CLASSID, _TCA_BPF_FD, _TCA_BPF_ID = 3, 6, 11
_DIRECT_ACTION = 1
# A classic BPF instruction: code, jump if true, jump if false, operand.
_INSTRUCTION = struct.Struct("=HBBI")


class Filter(NamedTuple):
    """A tc filter. An eBPF filter has a `name` and a `program_id`, and a classic BPF filter has `instructions`."""

    priority: int
    kind: str
    name: str = ""
    instructions: tuple[tuple[int, ...], ...] = ()
    program_id: int = 0


def parse_qdisc(message: bytes) -> tuple[int, str]:
    """Return the interface index and the kind of the qdisc in a reply or a notification."""
    return _TCMSG.unpack_from(message)[1], codec.decode_string(codec.parse_attributes(message, _TCMSG.size)[_TCA_KIND])


class TrafficControl(Session):
    """A session in the namespace of the thread that creates it. A `parent` is INGRESS or EGRESS."""

    def __init__(self) -> None:
        super().__init__(socket.NETLINK_ROUTE)

    def list_qdiscs(self) -> dict[int, set[str]]:
        """Return the kinds of qdiscs by interface index."""
        kinds: dict[int, set[str]] = {}
        for index, kind in map(parse_qdisc, self.dump(_RTM_GETQDISC, _TCMSG.pack(0, 0, 0, 0, 0))):
            kinds.setdefault(index, set()).add(kind)
        return kinds

    def add_clsact(self, index: int, flags: int = 0) -> None:
        qdisc = _TCMSG.pack(0, index, _CLSACT_HANDLE, _TC_H_CLSACT, 0) + codec.string(_TCA_KIND, "clsact")
        self.execute(_RTM_NEWQDISC, qdisc, codec.NLM_F_CREATE | flags)

    def delete_clsact(self, index: int) -> None:
        self.execute(RTM_DELQDISC, _TCMSG.pack(0, index, 0, _TC_H_CLSACT, 0))

    def delete_filter(self, index: int, parent: int, priority: int) -> None:
        self.execute(RTM_DELTFILTER, _TCMSG.pack(0, index, 0, parent, priority << 16))

    def dump_filters(self, index: int, parent: int) -> list[bytes]:
        return self.dump(_RTM_GETTFILTER, _TCMSG.pack(0, index, 0, parent, 0))

    def list_filters(self, index: int, parent: int) -> list[Filter]:
        filters = []
        for reply in self.dump_filters(index, parent):
            _, _, handle, _, priority = _TCMSG.unpack_from(reply)
            # The message without a handle only introduces the filters of one priority.
            if handle:
                filters.append(_parse_filter(priority >> 16, codec.parse_attributes(reply, _TCMSG.size)))
        return filters

    def attach_classic_filter(
        self, index: int, parent: int, priority: int, instructions: Sequence[tuple[int, ...]]
    ) -> None:
        """Attach a classic BPF program that returns a tc action, replacing the one with this priority."""
        options = codec.attribute(_TCA_BPF_OPS_LEN, struct.pack("=H", len(instructions)))
        options += codec.attribute(_TCA_BPF_OPS, b"".join(_INSTRUCTION.pack(*fields) for fields in instructions))
        self._attach_filter(index, parent, priority, options)

    def attach_ebpf_filter(self, index: int, parent: int, priority: int, descriptor: int, name: str) -> None:
        options = codec.u32(_TCA_BPF_CLASSID, 1) + codec.u32(_TCA_BPF_FD, descriptor)
        self._attach_filter(index, parent, priority, options + codec.string(_TCA_BPF_NAME, name))

    def _attach_filter(self, index: int, parent: int, priority: int, options: bytes) -> None:
        with contextlib.suppress(FileExistsError):
            self.add_clsact(index, codec.NLM_F_EXCL)
        options += codec.u32(_TCA_BPF_FLAGS, _DIRECT_ACTION)
        payload = _TCMSG.pack(0, index, 1, parent, priority << 16 | socket.htons(_ETH_P_ALL))
        payload += codec.string(_TCA_KIND, "bpf") + codec.attribute(_TCA_OPTIONS, options)
        self.execute(_RTM_NEWTFILTER, payload, codec.NLM_F_CREATE | codec.NLM_F_REPLACE)


def _parse_filter(priority: int, attributes: codec.Attributes) -> Filter:
    kind = codec.decode_string(attributes[_TCA_KIND])
    options = codec.parse_attributes(attributes.get(_TCA_OPTIONS, b"")) if kind == "bpf" else {}
    instructions = tuple(_INSTRUCTION.iter_unpack(options.get(_TCA_BPF_OPS, b"")))
    name = codec.decode_string(options.get(_TCA_BPF_NAME, b""))
    return Filter(priority, kind, name, instructions, codec.decode_u32(options.get(_TCA_BPF_ID, b"")))
