"""Encodes gob streams: type definitions once, then values, with a writer function made once for each kind.

Type ids are given depth first from 65, as Go does. Scalars that are zero and empty slices are left out of structs;
nested structs, arrays and maps are not. Source: docs/protocol/gob.md.
"""

from collections.abc import Callable
from typing import Any

from mesh.gob.types import (
    BOOL,
    BYTES,
    COMPLEX,
    FLOAT,
    INT,
    STRING,
    UINT,
    Basic,
    Kind,
    ListOf,
    MapOf,
    Opaque,
    Struct,
    StructField,
)
from mesh.gob.wire import (
    encode_bool,
    encode_bytes,
    encode_complex,
    encode_float,
    encode_int,
    encode_string,
    encode_uint,
)

_FIRST_ID = 65
# The number of kinds for which writers and type definitions are cached.
_MAX_WRITERS = 256

Write = Callable[[Any], bytes]

_BASIC: dict[int, Write] = {
    BOOL.wire: encode_bool,
    INT.wire: encode_int,
    UINT.wire: encode_uint,
    FLOAT.wire: encode_float,
    BYTES.wire: encode_bytes,
    STRING.wire: encode_string,
    COMPLEX.wire: encode_complex,
}


class _Writers:
    """Makes writer functions for kinds. A kind may contain itself, so its own writer is looked up when it is called."""

    def __init__(self) -> None:
        self._cache: dict[int, list[Write]] = {}

    def for_kind(self, kind: Kind) -> Write:
        if isinstance(kind, Basic):
            if kind.wire not in _BASIC:
                raise NotImplementedError(f"gob: {kind.name} values are not written")
            return _BASIC[kind.wire]
        slot = self._cache.get(id(kind))
        if slot is None:
            slot = self._cache[id(kind)] = []
            slot.append(self._make_writer(kind))
        elif not slot:
            incomplete = slot
            return lambda value: incomplete[0](value)
        return slot[0]

    def _make_writer(self, kind: Kind) -> Write:
        match kind:
            case ListOf(element=element):
                return _list_writer(self.for_kind(element))
            case MapOf(key=key, value=value):
                return _map_writer(self.for_kind(key), self.for_kind(value))
            case Struct(factory=None):
                return _mapping_writer([(field, self.for_kind(field.kind)) for field in kind.fields])
            case Struct():
                return _struct_writer([(field, self.for_kind(field.kind)) for field in kind.fields])
        return encode_bytes


def _list_writer(element: Write) -> Write:
    def write(value: Any) -> bytes:
        return encode_uint(len(value)) + b"".join(map(element, value))

    return write


def _map_writer(key: Write, item: Write) -> Write:
    def write(value: Any) -> bytes:
        pairs = value.items() if isinstance(value, dict) else value
        return encode_uint(len(value)) + b"".join([key(k) + item(v) for k, v in pairs])

    return write


def _mapping_writer(fields: list[tuple[StructField, Write]]) -> Write:
    """Writes a dictionary as a struct: exactly the fields that it contains."""

    def write(value: Any) -> bytes:
        parts = []
        last = -1
        for number, (field, item) in enumerate(fields):
            if field.attribute in value:
                parts.append(encode_uint(number - last) + item(value[field.attribute]))
                last = number
        return b"".join(parts) + b"\0"

    return write


def _struct_writer(fields: list[tuple[StructField, Write]]) -> Write:
    steps = [(number, field.attribute, _is_sent_if_empty(field), item) for number, (field, item) in enumerate(fields)]

    def write(value: Any) -> bytes:
        parts = []
        last = -1
        for number, attribute, is_sent_if_empty, item in steps:
            field_value = getattr(value, attribute)
            if field_value or (is_sent_if_empty and field_value is not None):
                parts.append(encode_uint(number - last) + item(field_value))
                last = number
        return b"".join(parts) + b"\0"

    return write


def _is_sent_if_empty(field: StructField) -> bool:
    """Whether a struct includes the field even if it is zero or empty. None is never sent."""
    match field.kind:
        case Struct() | ListOf(length=int()):
            return True
        case MapOf():
            return field.optional
    return False


class _Preamble:
    """The start of a new stream for a kind: its definitions, and the bytes before its first value."""

    __slots__ = ("definitions", "ids", "kind", "prefix", "write")

    def __init__(self, kind: Kind) -> None:
        self.kind = kind
        self.ids: dict[int, tuple[int, Kind]] = {}
        parts: list[bytes] = []
        wire = _define_type(kind, self.ids, parts)
        self.definitions = b"".join(parts)
        self.prefix = _value_prefix(kind, wire)
        self.write = _Writers().for_kind(kind)


_preambles: dict[int, _Preamble] = {}


def _preamble_of(kind: Kind) -> _Preamble:
    cached = _preambles.get(id(kind))
    if cached is None:
        cached = _Preamble(kind)
        if len(_preambles) >= _MAX_WRITERS:
            del _preambles[next(iter(_preambles))]
        # The entry refers to the kind, so Python cannot reuse its id for another object.
        _preambles[id(kind)] = cached
    return cached


def _value_prefix(kind: Kind, wire: int) -> bytes:
    return encode_int(wire) + (b"" if isinstance(kind, Struct) else b"\0")


class Encoder:
    """One gob stream. A type definition is written once, before the first value that needs it."""

    def __init__(self) -> None:
        self._parts: list[bytes] = []
        self._ids: dict[int, tuple[int, Kind]] = {}

    def add(self, kind: Kind, value: Any) -> Encoder:
        """Append one value; returns the encoder."""
        preamble = _preamble_of(kind)
        prefix = preamble.prefix
        if not self._ids:
            self._ids = dict(preamble.ids)
            self._parts.append(preamble.definitions)
        elif preamble.ids:
            prefix = _value_prefix(kind, _define_type(kind, self._ids, self._parts))
        self._parts.append(encode_bytes(prefix + preamble.write(value)))
        return self

    def done(self) -> bytes:
        """The whole stream."""
        return b"".join(self._parts)


def encode(kind: Kind, value: Any) -> bytes:
    """A stream of one value."""
    preamble = _preamble_of(kind)
    return preamble.definitions + encode_bytes(preamble.prefix + preamble.write(value))


def _define_type(kind: Kind, ids: dict[int, tuple[int, Kind]], parts: list[bytes]) -> int:
    """The kind's type id. Definitions that the stream does not have yet are appended to `parts`."""
    if isinstance(kind, Basic):
        return kind.wire
    cached = ids.get(id(kind))
    if cached is not None:
        return cached[0]
    wire = _FIRST_ID + len(ids)
    ids[id(kind)] = (wire, kind)
    match kind:
        case Struct():
            fields = [(field.name, _define_type(field.kind, ids, parts)) for field in kind.fields]
            body = b"\3" + _encode_common(wire, kind.name) + _encode_fields(fields)
        case ListOf(element=element, length=None):
            body = b"\2" + _encode_common(wire) + b"\1" + encode_int(_define_type(element, ids, parts))
        case ListOf(element=element, length=length):
            size = b"\1" + encode_int(length) if length else b""
            body = b"\1" + _encode_common(wire) + b"\1" + encode_int(_define_type(element, ids, parts)) + size
        case MapOf(key=key, value=value):
            body = b"\4" + _encode_common(wire) + b"\1" + encode_int(_define_type(key, ids, parts))
            body += b"\1" + encode_int(_define_type(value, ids, parts))
        case Opaque(tag=tag):
            body = bytes((tag + 1,)) + _encode_common(wire)
    parts.append(encode_bytes(encode_int(-wire) + body + b"\0\0"))
    return wire


def _encode_common(wire: int, name: str = "") -> bytes:
    """The start of every type definition: the type's name, if it has one, and its id."""
    named = b"\1" + encode_string(name) + b"\1" if name else b"\2"
    return b"\1" + named + encode_int(wire) + b"\0"


def _encode_fields(fields: list[tuple[str, int]]) -> bytes:
    if not fields:
        return b""
    listed = b"".join(b"\1" + encode_string(name) + b"\1" + encode_int(wire) + b"\0" for name, wire in fields)
    return b"\1" + encode_uint(len(fields)) + listed
