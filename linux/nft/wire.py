"""Encodes nf_tables messages, sends them as transactions, and reads the kernel's answers.

A batch is one transaction: the kernel applies all of it or nothing. Only the last message requests an acknowledgement.
A message that the kernel refuses causes an error with its sequence number; an error of the whole commit has sequence 0,
that of the batch's begin. Attribute headers are in host byte order, numbers in network byte order.
Source: linux/netlink.h, linux/netfilter/nf_tables.h (constants), nft's own documentation of the object model.
"""

import contextlib
import errno
import os
import socket
import struct
import time
from collections.abc import Iterator, Sequence
from types import TracebackType
from typing import NamedTuple

from linux.netlink.messages import (
    ACK,
    DONE,
    DUMP,
    DUMP_INTERRUPTED,
    ERRNO,
    ERROR,
    HEADER,
    LISTING_LIMIT_S,
    SOL_NETLINK,
    each_message,
    opened,
    request,
)

NETLINK_NETFILTER = 12
_NLM_F_CAPPED, _NLM_F_ACK_TLVS = 0x100, 0x200
NLM_F_CREATE = 0x400
NLM_F_APPEND = 0x800
_NETLINK_CAP_ACK, _NETLINK_EXT_ACK = 10, 11
_SO_SNDBUFFORCE, _SO_RCVBUFFORCE = 32, 33
_SUBSYSTEM = 10
_BATCH_BEGIN, _BATCH_END = 0x10, 0x11
_NLA_F_NESTED = 0x8000
_NLA_TYPE_MASK = 0x3FFF
_ERROR_MESSAGE = 1
_GETGEN, _GENERATION = 16, 1
_NFGENMSG = struct.Struct(">BBH")
_ATTRIBUTE = struct.Struct("=HH")
_ANSWER_LIMIT_S = 5.0
_BUFFER_BYTES = 1 << 17
# Temporary errors: another transaction is in progress, or memory is short.
_PASSING = frozenset((errno.EAGAIN, errno.EBUSY, errno.EINTR, errno.ENOBUFS, errno.ERESTART))
_ATTEMPTS = 5

Attributes = dict[int, bytes]


class NftError(Exception):
    """The kernel refused a request. The text names the object; `errno` is the error number, or 0.

    `name`: the object's own name, if the error concerns one object of a transaction.
    """

    def __init__(self, text: str, errno: int = 0, name: str = "") -> None:
        super().__init__(text)
        self.errno = errno
        self.name = name


class Message(NamedTuple):
    """One request of a transaction; `what` names its object in error texts."""

    kind: int
    family: int
    flags: int
    body: bytes
    what: str


# --- attributes ---


def attribute(kind: int, payload: bytes) -> bytes:
    """One attribute, padded to four bytes. Raises NftError if it exceeds the 16-bit length."""
    size = _ATTRIBUTE.size + len(payload)
    if size > 0xFFFF:
        raise NftError(f"attribute {kind & _NLA_TYPE_MASK} of {size} bytes is too long for one message")
    return _ATTRIBUTE.pack(size, kind) + payload + bytes(-size % 4)


def nested(kind: int, *attributes: bytes) -> bytes:
    """An attribute that contains attributes."""
    return attribute(kind | _NLA_F_NESTED, b"".join(attributes))


def string(kind: int, text: str) -> bytes:
    """An attribute with zero-terminated text."""
    return attribute(kind, text.encode(errors="surrogateescape") + b"\0")


def u32(kind: int, value: int) -> bytes:
    """An attribute with a number in network byte order, as nf_tables expects it."""
    return attribute(kind, value.to_bytes(4, "big", signed=value < 0))


def attributes(payload: bytes) -> Iterator[tuple[int, bytes]]:
    """The attributes of a payload, in order. Raises NftError if it is truncated."""
    position = 0
    while position + _ATTRIBUTE.size <= len(payload):
        size, kind = _ATTRIBUTE.unpack_from(payload, position)
        if size < _ATTRIBUTE.size or position + size > len(payload):
            raise NftError("the kernel's answer is cut")
        yield kind & _NLA_TYPE_MASK, payload[position + _ATTRIBUTE.size : position + size]
        position += size + (-size % 4)


def text(payload: bytes) -> str:
    """The text of a zero-terminated attribute."""
    return payload.partition(b"\0")[0].decode(errors="surrogateescape")


# --- the kernel ---


class Channel:
    """A netlink socket in the namespace of the thread that creates it; one request at a time.

    Methods block while the kernel works. Requests that other transactions disturb are repeated a few times.
    """

    def __init__(self) -> None:
        self._sock = _socket()
        self._room = 0
        self._sequence = 0
        self._refused = False

    @property
    def port(self) -> int:
        """Our netlink port, which notifications of our changes name as their sender."""
        port: int = self._sock.getsockname()[0]
        return port

    def __enter__(self) -> "Channel":
        return self

    def __exit__(
        self, kind: type[BaseException] | None, error: BaseException | None, trace: TracebackType | None
    ) -> None:
        self.close()

    def close(self) -> None:
        """Close the socket."""
        self._sock.close()

    def commit(self, messages: Sequence[Message]) -> None:
        """Send messages as one transaction. Raises NftError, which names the refused object, if nothing was applied."""
        if not messages:
            return
        for attempt in range(1, _ATTEMPTS + 1):
            try:
                self._commit(messages)
                return
            except NftError as error:
                if attempt == _ATTEMPTS or error.errno not in _PASSING:
                    raise

    def dump(self, kind: int, family: int, body: bytes, what: str) -> list[Attributes]:
        """All objects of a kind, each as its attributes.

        Raises NftError; errno is ENOENT if the table does not exist.
        """
        end = time.monotonic() + LISTING_LIMIT_S
        while True:
            try:
                found = self._dump(kind, family, body, what)
                if found is not None:
                    return found
                if time.monotonic() > end:
                    raise NftError(f"unable to read {what}: it never stood still")
            except NftError as error:
                if error.errno not in _PASSING or time.monotonic() > end:
                    raise

    def generation(self) -> int:
        """The number of the last change to any rules of this namespace. Raises NftError."""
        what = "the generation of the rules"
        wanted = self._next(1)
        self._send(encode(_SUBSYSTEM << 8 | _GETGEN, 0, wanted, 0, 0, b""), what)
        while True:
            for kind, _, sequence, payload in each_message(self._receive(what)):
                if sequence != wanted:
                    continue
                if kind == ERROR:
                    number = -ERRNO.unpack_from(payload)[0]
                    raise NftError(f"unable to read {what}: {os.strerror(number)}", number)
                return int.from_bytes(dict(attributes(payload[_NFGENMSG.size :]))[_GENERATION], "big")

    def _commit(self, messages: Sequence[Message]) -> None:
        first = self._next(len(messages) + 1)
        parts = [encode(_BATCH_BEGIN, 0, first - 1, 0, _SUBSYSTEM, b"")]
        last = first + len(messages) - 1
        for sequence, message in enumerate(messages, first):
            flags = message.flags | (ACK if sequence == last else 0)
            parts.append(encode(_SUBSYSTEM << 8 | message.kind, flags, sequence, message.family, 0, message.body))
        parts.append(encode(_BATCH_END, 0, last + 1, 0, _SUBSYSTEM, b""))
        self._send(b"".join(parts), messages[0].what)
        while True:
            for kind, flags, sequence, payload in each_message(self._receive(messages[-1].what)):
                position = sequence - first
                if kind != ERROR or not -1 <= position < len(messages):
                    continue
                number = -ERRNO.unpack_from(payload)[0]
                if number:
                    self._refused = True
                    what = messages[position].what if position >= 0 else "the rules, at the commit"
                    name = what.rpartition(" ")[2] if position >= 0 else ""
                    reason = f"{os.strerror(number)}{_reason(flags, payload)}"
                    raise NftError(f"unable to change {what}: {reason}", number, name)
                if sequence == last:
                    return

    def _dump(self, kind: int, family: int, body: bytes, what: str) -> list[Attributes] | None:
        """One listing; None if the tables changed meanwhile."""
        wanted = self._next(1)
        found: list[Attributes] = []
        interrupted = False
        self._send(encode(_SUBSYSTEM << 8 | kind, DUMP, wanted, family, 0, body), what)
        while True:
            for answer_kind, flags, sequence, payload in each_message(self._receive(what)):
                if sequence != wanted:
                    continue
                interrupted = interrupted or bool(flags & DUMP_INTERRUPTED)
                if answer_kind == DONE:
                    return None if interrupted else found
                if answer_kind == ERROR:
                    number = -ERRNO.unpack_from(payload)[0]
                    raise NftError(f"unable to read {what}: {os.strerror(number)}", number)
                found.append(dict(attributes(payload[_NFGENMSG.size :])))

    def _next(self, count: int) -> int:
        """The first of `count` new sequence numbers. Remaining messages of earlier answers have others."""
        if self._sequence + count + 2 > 0x7FFFFFFF:
            self._sequence = 0
        first = self._sequence + 2
        self._sequence += count + 1
        return first

    def _discard(self) -> None:
        """Read the remaining errors of a refused transaction, which would fill the buffer."""
        self._refused = False
        self._sock.setblocking(False)
        try:
            while self._receive(""):
                pass
        except NftError as error:
            if error.errno != errno.EAGAIN:
                raise
        finally:
            self._sock.settimeout(_ANSWER_LIMIT_S)

    def _send(self, datagram: bytes, what: str) -> None:
        if self._refused:
            self._discard()
        # A transaction is one datagram, which must fit the send buffer, as its errors must fit the receive buffer.
        if len(datagram) > self._room:
            self._room = 2 * len(datagram) + 65536
            self._sock.setsockopt(socket.SOL_SOCKET, _SO_SNDBUFFORCE, self._room)
            self._sock.setsockopt(socket.SOL_SOCKET, _SO_RCVBUFFORCE, self._room)
        try:
            self._sock.send(datagram)
        except TimeoutError as error:
            raise NftError(f"unable to send about {what}") from error
        except OSError as error:
            raise NftError(f"unable to send about {what}: {error.strerror}", error.errno or 0) from error

    def _receive(self, what: str) -> bytes:
        while True:
            try:
                return self._sock.recv(_BUFFER_BYTES)
            except TimeoutError as error:
                raise NftError(f"no answer from the kernel about {what}") from error
            except OSError as error:
                # More errors than the buffer holds; the first ones are there.
                if error.errno != errno.ENOBUFS:
                    raise NftError(f"no answer about {what}: {error.strerror}", error.errno or 0) from error


def commit(messages: Sequence[Message]) -> None:
    """Send messages as one transaction: all of it, or none and an NftError. Blocks, at most a few seconds."""
    if messages:
        with Channel() as channel:
            channel.commit(messages)


def dump(kind: int, family: int, body: bytes, what: str) -> list[Attributes]:
    """All objects of a kind, each as its attributes. Raises NftError; errno ENOENT if the table is not there."""
    with Channel() as channel:
        return channel.dump(kind, family, body, what)


def _socket() -> socket.socket:
    sock = opened(NETLINK_NETFILTER, _ANSWER_LIMIT_S)
    for option in (_NETLINK_CAP_ACK, _NETLINK_EXT_ACK):
        # Only error texts get worse without this option.
        with contextlib.suppress(OSError):
            sock.setsockopt(SOL_NETLINK, option, 1)
    return sock


def encode(kind: int, flags: int, sequence: int, family: int, resource: int, body: bytes) -> bytes:
    """Encode a message of a netfilter subsystem: `kind` has its number in the upper byte.

    `resource`: host byte order.
    """
    return request(kind, flags, sequence, _NFGENMSG.pack(family, 0, resource) + body)


def _reason(flags: int, payload: bytes) -> str:
    """The kernel's text for an error, if it has one."""
    if not flags & _NLM_F_ACK_TLVS or not flags & _NLM_F_CAPPED:
        return ""
    found = dict(attributes(payload[ERRNO.size + HEADER.size :])).get(_ERROR_MESSAGE)
    return f" ({text(found)})" if found else ""
