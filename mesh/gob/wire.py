"""The basic types of gob: integers, lengths and strings, read from a buffer or written as bytes.

A length may not exceed the remaining bytes, and element counts of a stream have a common limit. Malformed input raises
GobError. Source: docs/protocol/gob.md, "Primitives".
"""

import struct
from typing import Any, Protocol

from mesh.gob.types import GobError

# Limits of one stream: nesting depth, and the number of elements of all lists and maps. No real message, which has at
# most 10 MB, comes near them.
MAX_DEPTH = 100
MAX_ELEMENTS = 1_000_000


class Stream(Protocol):
    """The stream, as a value uses it."""

    elements: int

    def interface_value(self, cursor: Cursor) -> Any:
        """Read a value whose type is defined only in the stream."""


class Cursor:
    """A position in a buffer. Reading past `end` raises GobError."""

    __slots__ = ("buffer", "depth", "end", "position", "stream")

    def __init__(self, buffer: bytes, stream: Stream | None = None) -> None:
        self.buffer = buffer
        self.position = 0
        self.end = len(buffer)
        self.depth = 0
        self.stream = stream

    def uint(self) -> int:
        position = self.position
        if position >= self.end:
            raise GobError("gob: unexpected end of data")
        first = self.buffer[position]
        if first < 128:
            self.position = position + 1
            return first
        size = 256 - first
        stop = position + 1 + size
        if size > 8 or stop > self.end:
            raise GobError("gob: invalid integer")
        self.position = stop
        return int.from_bytes(self.buffer[position + 1 : stop], "big")

    def signed(self) -> int:
        raw = self.uint()
        return ~(raw >> 1) if raw & 1 else raw >> 1

    def read_bytes(self) -> bytes:
        size = self.uint()
        start = self.position
        if size > self.end - start:
            raise GobError("gob: length exceeds the data")
        self.position = start + size
        return self.buffer[start : start + size]

    def count(self) -> int:
        """A number of elements. Each takes at least one byte, and all of a stream count against one limit."""
        count = self.uint()
        if count > self.end - self.position:
            raise GobError("gob: more elements than data")
        stream = self.stream
        if stream is not None:
            stream.elements += count
            if stream.elements > MAX_ELEMENTS:
                raise GobError("gob: too many elements")
        return count

    def enter(self) -> None:
        """Enter one level of nesting; the reader of that level subtracts it again."""
        self.depth += 1
        if self.depth > MAX_DEPTH:
            raise GobError("gob: values are nested too deeply")


def read_bool(cursor: Cursor) -> bool:
    return cursor.uint() != 0


def read_string(cursor: Cursor) -> str:
    """Text; bytes that are not UTF-8 become surrogates."""
    return cursor.read_bytes().decode("utf-8", "surrogateescape")


def read_float(cursor: Cursor) -> float:
    value: float = struct.unpack("<d", cursor.uint().to_bytes(8, "big"))[0]
    return value


def read_complex(cursor: Cursor) -> complex:
    return complex(read_float(cursor), read_float(cursor))


def encode_uint(value: int) -> bytes:
    """Encode an unsigned integer: below 128 one byte, else the complemented length and the big-endian bytes.

    Raises OverflowError below zero and from 2**64 on.
    """
    if 0 <= value < 128:
        return bytes((value,))
    size = (value.bit_length() + 7) // 8
    if size > 8:
        raise OverflowError(f"{value} does not fit 64 bits")
    return bytes((256 - size,)) + value.to_bytes(size, "big")


def encode_int(value: int) -> bytes:
    """Encode a signed integer, with the sign in the lowest bit."""
    return encode_uint(~value << 1 | 1 if value < 0 else value << 1)


def encode_bytes(value: bytes) -> bytes:
    """Length and bytes."""
    return encode_uint(len(value)) + value


def encode_string(value: str) -> bytes:
    """Length and UTF-8; surrogates become the bytes that they were read from."""
    return encode_bytes(value.encode("utf-8", "surrogateescape"))


def encode_bool(value: bool) -> bytes:
    return b"\1" if value else b"\0"


def encode_float(value: float) -> bytes:
    """An IEEE double with its bytes reversed, so that round numbers are short."""
    return encode_uint(int.from_bytes(struct.pack("<d", value), "big"))


def encode_complex(value: complex) -> bytes:
    return encode_float(value.real) + encode_float(value.imag)
