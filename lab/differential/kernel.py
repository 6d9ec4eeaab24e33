"""What the test asks of the kernel without a command: conntrack entries, XDP programs, sysctls and counters.

Source: linux/netfilter/nfnetlink_conntrack.h, linux/if_link.h.
"""

import os
import socket
import struct
from collections.abc import Callable, Mapping
from ipaddress import ip_address
from pathlib import Path
from typing import NamedTuple

from lab.differential.conditions import JUDGED_FRAME
from lab.differential.packets import Endpoint
from lab.net import NETNS
from linux.bpf.syscall import load_program
from linux.netlink import codec
from linux.netlink.session import Session
from linux.netns import run_in_namespace

_CT_GET = 0x101
_CTA_TUPLE_ORIG, _CTA_TUPLE_REPLY, _CTA_STATUS, _CTA_PROTOINFO, _CTA_TIMEOUT, _CTA_MARK = 1, 2, 3, 4, 7, 8
_SEEN_REPLY, _ASSURED = 2, 4
_TCP_STATES = (
    "NONE", "SYN_SENT", "SYN_RECV", "ESTABLISHED", "FIN_WAIT", "CLOSE_WAIT", "LAST_ACK", "TIME_WAIT", "CLOSE",
    "SYN_SENT2",
)  # fmt: skip
_RTM_SETLINK, _IFLA_XDP, _IFLA_XDP_FD, _IFLA_XDP_FLAGS, _PROG_TYPE_XDP = 19, 43, 1, 3, 6
_XDP_MODES = {"generic": 2, "native": 4}
_DROP_JUDGED = b"".join(
    struct.pack("<BBhi", *instruction)
    for instruction in (
        (0x61, 0x12, 0, 0),  # r2 = data
        (0x61, 0x13, 4, 0),  # r3 = data_end
        (0x1F, 0x23, 0, 0),  # r3 -= r2
        (0xB7, 0x00, 0, 1),  # r0 = XDP_DROP
        (0x15, 0x03, 1, JUDGED_FRAME),  # if r3 == JUDGED_FRAME, skip one instruction
        (0xB7, 0x00, 0, 2),  # r0 = XDP_PASS
        (0x95, 0x00, 0, 0),  # exit
    )
)


class Connection(NamedTuple):
    """A conntrack entry. `state` is empty for UDP. `reply` has the source and the destination of replies."""

    state: str
    replied: bool
    assured: bool
    mark: int
    timeout_s: int
    reply: tuple[Endpoint, Endpoint]


def call_within[T](namespace: str, work: Callable[[], T]) -> T:
    return run_in_namespace(str(NETNS / namespace), work)


def find_connection(namespace: str, protocol: int, source: Endpoint, target: Endpoint) -> Connection | None:
    """Return the entry that has this tuple in either direction."""
    family, first = (socket.AF_INET6, 3) if ":" in source[0] else (socket.AF_INET, 1)
    addresses = (codec.attribute(first + n, ip_address(end[0]).packed) for n, end in enumerate((source, target)))
    ports = codec.u8(1, protocol), codec.be16(2, source[1]), codec.be16(3, target[1])
    selector = codec.nested(_CTA_TUPLE_ORIG, codec.nested(1, *addresses), codec.nested(2, *ports))
    with call_within(namespace, lambda: Session(codec.NETLINK_NETFILTER)) as session:
        try:
            payload = session.query(_CT_GET, codec.encode_nfgenmsg(family) + selector)
        except FileNotFoundError:
            return None
    entry = codec.parse_attributes(payload, codec.NFGENMSG_SIZE)
    status, mark, timeout = (codec.decode_be(entry.get(kind)) for kind in (_CTA_STATUS, _CTA_MARK, _CTA_TIMEOUT))
    state = ""
    if _CTA_PROTOINFO in entry:
        state = _TCP_STATES[codec.parse_attributes(codec.parse_attributes(entry[_CTA_PROTOINFO])[1])[1][0]]
    reply = codec.parse_attributes(entry[_CTA_TUPLE_REPLY])
    network, transport = codec.parse_attributes(reply[1]), codec.parse_attributes(reply[2])
    one, other = ((str(ip_address(network[first + n])), codec.decode_be(transport[2 + n])) for n in (0, 1))
    return Connection(state, bool(status & _SEEN_REPLY), bool(status & _ASSURED), mark, timeout, (one, other))


def set_xdp(namespace: str, mode: str, attached: bool) -> None:
    """Give a container a program that drops the frames of the judged length, or remove it."""
    program = load_program(_PROG_TYPE_XDP, "drop_judged", _DROP_JUDGED, "GPL") if attached else -1
    settings = codec.attribute(_IFLA_XDP_FD, struct.pack("i", program)), codec.u32(_IFLA_XDP_FLAGS, _XDP_MODES[mode])

    def attach() -> None:
        header = struct.pack("4xi8x", socket.if_nametoindex("ethwe"))
        with Session(socket.NETLINK_ROUTE) as session:
            session.execute(_RTM_SETLINK, header + codec.nested(_IFLA_XDP, *settings))

    call_within(namespace, attach)
    if attached:
        os.close(program)


def await_netlink_lock(namespace: str) -> None:
    """Change nothing in `lo`, which takes the lock that all changes of interfaces on this machine share."""
    with call_within(namespace, lambda: Session(socket.NETLINK_ROUTE)) as session:
        session.execute(_RTM_SETLINK, struct.pack("4xi8x", 1))


def write_sysctls(namespace: str, values: Mapping[str, int]) -> None:
    """Set sysctls, which are named by their paths below /proc/sys/net."""
    call_within(
        namespace, lambda: [Path("/proc/sys/net", name).write_text(str(value)) for name, value in values.items()]
    )


def read_receive_counters(namespace: str) -> tuple[int, int]:
    """Return the frames and the bytes that a container's interface has received."""
    table = call_within(namespace, Path("/proc/thread-self/net/dev").read_text)
    size, frames = table.partition("ethwe:")[2].split()[:2]
    return int(frames), int(size)
