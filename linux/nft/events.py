"""Reports changes that other programs make to nftables.

Our own changes are known already, so a filter in the kernel drops their notifications.
Source: linux/netfilter/nf_tables.h, linux/filter.h.
"""

import ctypes
import errno
import socket
import struct
import sys
from collections.abc import Iterator
from dataclasses import dataclass

from linux.netlink.messages import SOL_NETLINK, each_message
from linux.nft.wire import NETLINK_NETFILTER, attributes, text

_ADD_MEMBERSHIP = 1
_GROUP = 7
_SO_ATTACH_FILTER, _SO_RCVBUFFORCE = 26, 33
_BUFFER_BYTES = 1 << 20
_SUBSYSTEM, _NEWGEN = 10, 15
_NFGENMSG_SIZE = 4
_PORT_OFFSET = 12
# Instructions: load a word, jump if equal, return a number of bytes.
_LOAD, _JUMP_EQUAL, _RETURN = 0x20, 0x15, 0x06
_INSTRUCTION = struct.Struct("=HBBI")
_PROGRAM = struct.Struct("@HP")


@dataclass(frozen=True, slots=True)
class Changed:
    """A table was changed. An empty name: notifications were lost, so any table may have been."""

    table: str


class Events:
    """A non-blocking socket for an event loop, in the namespace of the thread that creates it."""

    def __init__(self, ours: int) -> None:
        """`ours`: the port of the channel whose changes are ignored. Raises OSError."""
        kind = socket.SOCK_RAW | socket.SOCK_CLOEXEC | socket.SOCK_NONBLOCK
        self._sock = socket.socket(socket.AF_NETLINK, kind, NETLINK_NETFILTER)
        self._sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, _BUFFER_BYTES)
        _ignore(self._sock, ours)
        self._sock.bind((0, 0))
        self._sock.setsockopt(SOL_NETLINK, _ADD_MEMBERSHIP, _GROUP)

    def fileno(self) -> int:
        """The socket's descriptor: readable when there are notifications."""
        return self._sock.fileno()

    def close(self) -> None:
        """Close the socket."""
        self._sock.close()

    def read(self) -> Iterator[Changed]:
        """The changes since the last call, one for each table and message."""
        while True:
            try:
                datagram = self._sock.recv(1 << 16)
            except (BlockingIOError, InterruptedError):
                return
            except OSError as error:
                if error.errno != errno.ENOBUFS:
                    raise
                yield Changed("")
                continue
            for kind, _flags, _sequence, payload in each_message(datagram):
                if kind >> 8 == _SUBSYSTEM and kind & 0xFF != _NEWGEN:
                    found = dict(attributes(payload[_NFGENMSG_SIZE:]))
                    if 1 in found:
                        yield Changed(text(found[1]))


def _ignore(sock: socket.socket, port: int) -> None:
    """Drop messages from this port in the kernel, before they take buffer space."""
    # The filter loads words in network byte order, while the header is in host byte order.
    loaded = int.from_bytes(port.to_bytes(4, sys.byteorder), "big")
    rows = (
        _INSTRUCTION.pack(_LOAD, 0, 0, _PORT_OFFSET),
        _INSTRUCTION.pack(_JUMP_EQUAL, 0, 1, loaded),
        _INSTRUCTION.pack(_RETURN, 0, 0, 0),
        _INSTRUCTION.pack(_RETURN, 0, 0, 0xFFFFFFFF),
    )
    code = ctypes.create_string_buffer(b"".join(rows))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, _PROGRAM.pack(len(rows), ctypes.addressof(code)))
