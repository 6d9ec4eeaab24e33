"""Receives and sends datagrams in batches, with one system call for many.

Socket addresses stay in the kernel's format, so a response is addressed without decoding its query's source. Buffers
are allocated once. Source: recvmmsg(2), sendmmsg(2), connect(2).
"""

import socket
import struct
from typing import Any, Literal

from dns.mmsg_abi import ffi as _ffi

_libc: Any = _ffi.dlopen(None)
_DONTWAIT = int(socket.MSG_DONTWAIT)
_AF_UNSPEC = bytes(16)


def disconnect(descriptor: int) -> bool:
    """Dissolve a UDP socket's association and free its port, which the socket module cannot; returns success."""
    return not _libc.connect(descriptor, _AF_UNSPEC, 16)


class _MessageVector:
    """An array of `struct mmsghdr`, each with a slot of `size` bytes in `payloads` and one in `addresses`."""

    def __init__(self, count: int, size: int, address_size: int) -> None:
        self.headers = _ffi.new("struct mmsghdr[]", count)
        self._iovecs = _ffi.new("struct iovec[]", count)
        payloads, addresses = _ffi.new("char[]", count * size), _ffi.new("char[]", count * address_size)
        for slot in range(count):
            self._iovecs[slot] = payloads + slot * size, size
            self.headers[slot].msg_hdr = addresses + slot * address_size, address_size, self._iovecs + slot, 1
        self.offsets = range(0, count * size, size)
        self.payloads: Any = _ffi.buffer(payloads)
        # Access through cffi's fields costs several times as much as through these views.
        self.payload_view, self.addresses = memoryview(self.payloads), memoryview(_ffi.buffer(addresses))
        self.sizes = _view_field(self._iovecs, "struct iovec", "iov_len", "L")
        self.transferred = _view_field(self.headers, "struct mmsghdr", "msg_len", "I")


def _view_field(array: Any, ctype: str, field: str, code: Literal["I", "L"]) -> memoryview:
    """A view of one field in all structs of an array; `code` is the field's type in the `struct` module."""
    view = memoryview(_ffi.buffer(array)).cast(code)
    return view[_ffi.offsetof(ctype, field) // view.itemsize :: _ffi.sizeof(ctype) // view.itemsize]


class Batch:
    """Transfers up to `count` datagrams of a socket in one system call; each has at most `size` bytes."""

    def __init__(self, sock: socket.socket, count: int, size: int) -> None:
        self._descriptor = sock.fileno()
        self._count = count
        # The size of sockaddr_in6 or sockaddr_in, and the position of the IP address in it.
        self._address_size, self.host = (28, slice(8, 24)) if sock.family == socket.AF_INET6 else (16, slice(4, 8))
        self._split_addresses = struct.Struct(f"{self._address_size}s").iter_unpack
        self._in = _MessageVector(count, size, self._address_size)
        self._out = _MessageVector(count, size, self._address_size)

    def receive(self) -> list[tuple[bytes, bytes]]:
        """Receive datagrams, each with its source's socket address. Raises OSError, for example BlockingIOError."""
        vector = self._in
        count = _libc.recvmmsg(self._descriptor, vector.headers, self._count, _DONTWAIT, _ffi.NULL)
        if count < 0:
            raise OSError(_ffi.errno, "recvmmsg")
        payloads, sources = vector.payloads, self._split_addresses(vector.addresses)
        slots = zip(vector.transferred[:count], vector.offsets, sources)  # noqa: B905
        return [(payloads[start : start + size], source) for size, start, (source,) in slots]

    def send(self, datagrams: list[tuple[bytes, bytes]]) -> list[int]:
        """Send datagrams, each to its socket address. Returns the errno of each that failed."""
        vector, address_size, errors = self._out, self._address_size, []
        payloads, addresses, sizes, offsets = vector.payload_view, vector.addresses, vector.sizes, vector.offsets
        while datagrams:
            batch = datagrams[: self._count]
            for slot, (payload, address) in enumerate(batch):
                start = offsets[slot]
                sizes[slot] = size = len(payload)
                payloads[start : start + size] = payload
                addresses[slot * address_size : (slot + 1) * address_size] = address
            sent = _libc.sendmmsg(self._descriptor, vector.headers, len(batch), _DONTWAIT)
            if sent < 0:
                errors.append(_ffi.errno)
            datagrams = datagrams[max(sent, 1) :]
        return errors
