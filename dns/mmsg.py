"""Receives and sends datagrams in batches, with one system call for many.

An answer reuses the buffer into which the kernel wrote the sender's address, so addresses are not decoded unless
needed. Buffers are allocated once. Source: recvmmsg(2), sendmmsg(2), connect(2).
"""

import socket
from typing import Any

from dns.mmsg_abi import ffi as _ffi

_libc: Any = _ffi.dlopen(None)
_ADDRESS_BYTES = 32
_AF_UNSPEC = bytes(16)


def disconnect(descriptor: int) -> bool:
    """Dissolve a UDP socket's association and free its port, which the socket module cannot; returns success."""
    return not _libc.connect(descriptor, _AF_UNSPEC, len(_AF_UNSPEC))


class Batch:
    """Buffers for `count` datagrams of a socket, of at most `largest_in` bytes in and `largest_out` out.

    Order of calls: `receive`, then `datagram` and `answer` for any of the received ones, then `send`.
    """

    def __init__(self, sock: socket.socket, count: int, largest_in: int, largest_out: int) -> None:
        self._descriptor = sock.fileno()
        self._v6 = sock.family == socket.AF_INET6
        self._count = count
        self._largest_in = largest_in
        self._largest_out = largest_out
        self._addresses = _ffi.new("char[]", count * _ADDRESS_BYTES)
        self._in = _ffi.new("char[]", count * largest_in)
        self._out = _ffi.new("char[]", count * largest_out)
        self._senders = _ffi.buffer(self._addresses)
        self._received = _ffi.buffer(self._in)
        self._answers = _ffi.buffer(self._out)
        self._in_parts = _ffi.new("struct iovec[]", count)
        self._out_parts = _ffi.new("struct iovec[]", count)
        self._in_heads = _ffi.new("struct mmsghdr[]", count)
        self._out_heads = _ffi.new("struct mmsghdr[]", count)
        for number in range(count):
            self._in_parts[number].iov_base = self._in + number * largest_in
            self._in_parts[number].iov_len = largest_in
            self._out_parts[number].iov_base = self._out + number * largest_out
            for heads, parts in ((self._in_heads, self._in_parts), (self._out_heads, self._out_parts)):
                heads[number].msg_hdr.msg_iov = parts + number
                heads[number].msg_hdr.msg_iovlen = 1
            self._in_heads[number].msg_hdr.msg_name = self._addresses + number * _ADDRESS_BYTES
            self._in_heads[number].msg_hdr.msg_namelen = _ADDRESS_BYTES
        self._answered = 0

    def receive(self) -> list[bytes]:
        """Receive at most `count` datagrams; returns their number. Raises OSError, for example BlockingIOError."""
        self._answered = 0
        count = _libc.recvmmsg(self._descriptor, self._in_heads, self._count, socket.MSG_DONTWAIT, _ffi.NULL)
        if count < 0:
            raise OSError(_ffi.errno, "recvmmsg")
        received, largest, heads = self._received, self._largest_in, self._in_heads
        return [
            received[start : start + heads[number].msg_len]
            for number, start in zip(range(count), range(0, count * largest, largest), strict=True)
        ]

    def answer(self, number: int, reply: bytes) -> None:
        """Queue an answer, of at most `largest_out` bytes, to received datagram `number`."""
        slot = self._answered
        start = slot * self._largest_out
        self._answers[start : start + len(reply)] = reply
        self._out_parts[slot].iov_len = len(reply)
        head = self._out_heads[slot].msg_hdr
        head.msg_name = self._addresses + number * _ADDRESS_BYTES
        head.msg_namelen = 28 if self._v6 else 16
        self._answered = slot + 1

    def send(self) -> list[int]:
        """Send the queued answers. Returns the errors of those that failed."""
        done, errors = 0, []
        while done < self._answered:
            heads = self._out_heads + done
            count = _libc.sendmmsg(self._descriptor, heads, self._answered - done, socket.MSG_DONTWAIT)
            if count < 0:
                errors.append(_ffi.errno)
                count = 1
            done += count
        self._answered = 0
        return errors

    def clients(self, count: int) -> list[bytes]:
        """The packed addresses of the first `count` senders; only one if all are equal."""
        raw = self._senders[: count * _ADDRESS_BYTES]
        if not self._v6:
            addresses = memoryview(raw).cast("I")[1 :: _ADDRESS_BYTES // 4].tolist()
            if addresses.count(addresses[0]) == count:
                return [raw[4:8]]
        first, last = (8, 24) if self._v6 else (4, 8)
        return [raw[start + first : start + last] for start in range(0, len(raw), _ADDRESS_BYTES)]

    def source(self, number: int) -> bytes:
        """The socket address of the sender of datagram `number`, for `send_to`."""
        start = number * _ADDRESS_BYTES
        address: bytes = self._senders[start : start + (28 if self._v6 else 16)]
        return address

    def send_to(self, reply: bytes, source: bytes) -> None:
        """Send one answer, possibly long after its query. Raises OSError."""
        if _libc.sendto(self._descriptor, reply, len(reply), 0, source, len(source)) < 0:
            raise OSError(_ffi.errno, "sendto")
