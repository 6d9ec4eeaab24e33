"""Netlink sockets and messages, as all netlink protocols share them.

Headers are in host byte order. If objects change during a listing, the kernel marks it as incomplete, and it must be
repeated. Source: netlink(7), linux/netlink.h.
"""

import socket
import struct
import time
from collections.abc import Callable, Iterable, Iterator
from typing import TypeVar

SOL_NETLINK = 270
ERROR, DONE = 2, 3
REQUEST, ACK, DUMP = 0x1, 0x4, 0x300
DUMP_INTERRUPTED = 0x10
# How long an incomplete listing is repeated, in seconds.
LISTING_LIMIT_S = 5.0
# The start of an error message: the negative error number, 0 for an acknowledgement; the request's header follows.
ERRNO = struct.Struct("=i")
HEADER = struct.Struct("=IHHII")
T = TypeVar("T")


def opened(protocol: int, timeout: float) -> socket.socket:
    """A socket that waits at most `timeout` seconds. Raises OSError if the kernel lacks the protocol."""
    sock = socket.socket(socket.AF_NETLINK, socket.SOCK_RAW | socket.SOCK_CLOEXEC, protocol)
    sock.settimeout(timeout)
    sock.bind((0, 0))
    return sock


def request(kind: int, flags: int, sequence: int, payload: bytes) -> bytes:
    """Encode one request."""
    return HEADER.pack(HEADER.size + len(payload), kind, flags | REQUEST, sequence, 0) + payload


def each_message(datagram: bytes) -> Iterator[tuple[int, int, int, bytes]]:
    """(kind, flags, sequence, payload) of each message of a datagram.

    The last message of a listing carries the listing's error; if there is one, its kind is given as ERROR.
    """
    position = 0
    while position + HEADER.size <= len(datagram):
        size, kind, flags, sequence, _port = HEADER.unpack_from(datagram, position)
        if size < HEADER.size:
            return
        payload = datagram[position + HEADER.size : position + size]
        if kind == DONE and len(payload) >= ERRNO.size and ERRNO.unpack_from(payload)[0] < 0:
            kind = ERROR
        yield kind, flags, sequence, payload
        position += size + (-size % 4)


def complete_listing(ask: Callable[[], Iterable[T]]) -> tuple[T, ...]:
    """The complete answer to a listing of pyroute2. Raises NetlinkError, also if it stays incomplete."""
    # Imported late: most users of this module do without pyroute2.
    from pyroute2.netlink.exceptions import NetlinkDumpInterrupted

    end = time.monotonic() + LISTING_LIMIT_S
    while True:
        try:
            return tuple(ask())
        except NetlinkDumpInterrupted:
            if time.monotonic() > end:
                raise
