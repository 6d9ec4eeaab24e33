"""Decodes gob streams: maps the types that a stream defines to the kinds that the caller asked for.

A plan is a function that reads one value. It is made once for each (kind, type id, definitions) and reused for streams
with the same definitions. Unknown fields are skipped by their type, which is looked up when the value comes: a type may
contain itself, and may be defined after the types that use it. Source: docs/protocol/gob.md, "Values".
"""

from collections.abc import Callable, Mapping
from typing import Any

from mesh.gob.descriptors import (
    FIRST_USER_ID,
    MAX_DEFINITIONS_BYTES,
    MAX_TYPES,
    MAX_USER_ID,
    Definition,
    TypeShape,
    read_definition,
)
from mesh.gob.types import (
    BOOL,
    BUILTIN,
    BYTES,
    COMPLEX,
    FLOAT,
    INT,
    INTERFACE,
    STRING,
    UINT,
    Basic,
    GobError,
    Kind,
    ListOf,
    MapOf,
    Opaque,
    Struct,
    StructField,
)
from mesh.gob.wire import MAX_DEPTH, Cursor, read_bool, read_complex, read_float, read_string

# The number of cached plans for other encoders' descriptors, and the largest descriptors to cache, in bytes.
_MAX_PLANS = 256
_MAX_PLANNED_BYTES = 4096

Read = Callable[[Cursor], Any]
Types = Mapping[int, Definition]


def _read_interface(cursor: Cursor) -> Any:
    """None, or the value inside an interface; the name of its concrete type is ignored."""
    name = cursor.read_bytes()
    if not name:
        return None
    if cursor.stream is None:
        raise GobError("gob: interface value outside a stream")
    return cursor.stream.interface_value(cursor)


_READ: Mapping[int, Read] = {
    BOOL.wire: read_bool,
    INT.wire: Cursor.signed,
    UINT.wire: Cursor.uint,
    FLOAT.wire: read_float,
    BYTES.wire: Cursor.read_bytes,
    STRING.wire: read_string,
    COMPLEX.wire: read_complex,
    INTERFACE.wire: _read_interface,
}


def _builtin_reader(kind: Basic, field_name: str) -> Read:
    if kind.wire != UINT.wire or kind.bits == 64:
        return _READ[kind.wire]
    limit = 1 << kind.bits

    def read(cursor: Cursor) -> int:
        value = cursor.uint()
        if value >= limit:
            raise GobError(f'value for "{field_name}" out of range')
        return value

    return read


def _find_definition(types: Types, wire: int) -> Definition:
    definition = types.get(wire)
    if definition is None:
        raise GobError("gob: unknown type id or corrupted data")
    return definition


# --- skipping ---


class _Skippers:
    """Skips values that the caller did not ask for. Types are looked up when their values come, one level at a time."""

    def __init__(self, types: Types) -> None:
        self._types = types
        self._cache: dict[int, Read] = dict(_READ)

    def for_type(self, wire: int) -> Read:
        skip = self._cache.get(wire)
        if skip is None:
            skip = self._cache[wire] = self._make_skipper(_find_definition(self._types, wire))
        return skip

    def for_field(self, wire: int) -> Read:
        """Like `for_type`, but the type is looked up only when a value comes."""
        return lambda cursor: self.for_type(wire)(cursor)

    def _make_skipper(self, definition: Definition) -> Read:
        if definition.shape is TypeShape.STRUCT:
            return _struct_reader([(None, self.for_field(wire)) for _, wire in definition.fields], None)
        if definition.shape > TypeShape.MAP:
            return Cursor.read_bytes
        return self._make_list_skipper(
            definition.ids, definition.length if definition.shape is TypeShape.ARRAY else None
        )

    def _make_list_skipper(self, type_ids: list[int], length: int | None) -> Read:
        def skip(cursor: Cursor) -> None:
            count = cursor.count()
            if length is not None and count != length:
                raise GobError("gob: array length mismatch")
            cursor.enter()
            if count:
                skips = [self.for_type(wire) for wire in type_ids]
                for _ in range(count):
                    for element in skips:
                        element(cursor)
            cursor.depth -= 1

        return skip


# --- plans ---


class _Planner:
    """Makes reader functions for kinds from the type definitions of a stream."""

    def __init__(self, types: Types) -> None:
        self._types = types
        self._kinds: dict[int, Kind] = {}
        self._cache: dict[tuple[int, int], list[Read]] = {}
        self._skippers = _Skippers(types)

    def kind_of(self, wire: int, depth: int = 0) -> Kind:
        """The kind that holds values of a wire type. Raises GobError if the type is too deep, or a list of itself."""
        if wire in BUILTIN:
            return BUILTIN[wire]
        if wire in self._kinds:
            return self._kinds[wire]
        if depth > MAX_DEPTH:
            raise GobError("gob: types are nested too deeply")
        definition = _find_definition(self._types, wire)
        if definition.shape is TypeShape.STRUCT:
            # Register the struct before its fields are read: a type may contain itself.
            struct = self._kinds[wire] = Struct(definition.name)
            for name, field_wire in definition.fields:
                struct.fields.append(StructField(name, name, self.kind_of(field_wire, depth + 1)))
            return struct
        # A list that contains itself without a struct in between fails on this placeholder when it is read.
        self._kinds[wire] = INTERFACE
        inner = [self.kind_of(id_, depth + 1) for id_ in definition.ids]
        kind: Kind
        match definition.shape:
            case TypeShape.ARRAY:
                kind = ListOf(inner[0], definition.length)
            case TypeShape.SLICE:
                kind = ListOf(inner[0])
            case TypeShape.MAP:
                kind = MapOf(inner[0], inner[1])
            case shape:
                kind = Opaque(shape)
        self._kinds[wire] = kind
        return kind

    def reader(self, kind: Kind, wire: int, field_name: str) -> Read:
        """The reader function. Raises GobError if the wire's type cannot be read as `kind`."""
        if isinstance(kind, Basic):
            if wire != kind.wire:
                raise GobError(f"gob: wrong type ({kind.name}) for received field {field_name}")
            return _builtin_reader(kind, field_name)
        if wire in BUILTIN:
            raise GobError(f"gob: wrong type ({type(kind).__name__.lower()}) for received field {field_name}")
        slot = self._cache.get((id(kind), wire))
        if slot is None:
            slot = self._cache[id(kind), wire] = []
            slot.append(self._make_compound_reader(kind, wire, field_name))
        elif not slot:
            # A recursive type: its reader is looked up when it is complete.
            incomplete = slot
            return lambda cursor: incomplete[0](cursor)
        return slot[0]

    def _make_compound_reader(self, kind: Kind, wire: int, field_name: str) -> Read:
        definition = _find_definition(self._types, wire)
        match kind:
            case Struct():
                if definition.shape is not TypeShape.STRUCT:
                    raise GobError(f"gob: type mismatch in decoder: want struct type {kind.name}; got non-struct")
                return self._make_struct_reader(kind, definition, field_name)
            case ListOf(element=element, length=length):
                if definition.shape is not (TypeShape.SLICE if length is None else TypeShape.ARRAY):
                    raise GobError(f"gob: wrong type (list) for received field {field_name}")
                return _list_reader(self.reader(element, definition.ids[0], field_name), length)
            case MapOf(key=key, value=value):
                if definition.shape is not TypeShape.MAP:
                    raise GobError(f"gob: wrong type (map) for received field {field_name}")
                readers = [self.reader(k, id_, field_name) for k, id_ in zip((key, value), definition.ids, strict=True)]
                return _map_reader(*readers)
        if definition.shape <= TypeShape.MAP:
            raise GobError(f"gob: wrong type (opaque) for received field {field_name}")
        return Cursor.read_bytes

    def _make_struct_reader(self, kind: Struct, definition: Definition, field_name: str) -> Read:
        fields_by_name = {field.name: field for field in kind.fields}
        steps: list[tuple[str | None, Read]] = []
        for name, wire in definition.fields:
            field = fields_by_name.get(name)
            if field is not None:
                steps.append((field.attribute, self.reader(field.kind, wire, name)))
            else:
                steps.append((None, self._make_field_skipper(wire)))
        if kind.fields and steps and all(attribute is None for attribute, _ in steps):
            raise GobError(f"gob: type mismatch: no fields matched compiling decoder for {kind.name or field_name}")
        return _struct_reader(steps, kind.factory)

    def _make_field_skipper(self, wire: int) -> Read:
        if wire in BUILTIN:
            return _READ[wire]
        _find_definition(self._types, wire)
        return self._skippers.for_field(wire)


def _list_reader(element: Read, length: int | None) -> Read:
    def read(cursor: Cursor) -> list[Any]:
        count = cursor.count()
        if length is not None and count != length:
            raise GobError("gob: array length mismatch")
        cursor.enter()
        values = [element(cursor) for _ in range(count)]
        cursor.depth -= 1
        return values

    return read


def _map_reader(key: Read, value: Read) -> Read:
    def read(cursor: Cursor) -> Any:
        count = cursor.count()
        cursor.enter()
        pairs = [(key(cursor), value(cursor)) for _ in range(count)]
        cursor.depth -= 1
        try:
            return dict(pairs)
        except TypeError:
            # The keys are of a kind that Python cannot hash: return pairs.
            return pairs

    return read


def _struct_reader(steps: list[tuple[str | None, Read]], factory: Callable[..., Any] | None) -> Read:
    last = len(steps)

    def read(cursor: Cursor) -> Any:
        cursor.enter()
        number = -1
        values: dict[str, Any] = {}
        while delta := cursor.uint():
            number += delta
            if number >= last:
                raise GobError("gob: field number out of range")
            attribute, reader = steps[number]
            value = reader(cursor)
            if attribute is not None:
                values[attribute] = value
        cursor.depth -= 1
        return values if factory is None else factory(**values)

    return read


_plans: dict[tuple[int, int, bytes], tuple[Kind, Read]] = {}


# --- streams ---


class Decoder:
    """One gob stream held in memory. `next(kind)` reads the next value; `at_end` is true if there is none."""

    def __init__(self, data: bytes) -> None:
        self.elements = 0
        self._cursor = Cursor(bytes(data))
        self._types: dict[int, Definition] = {}
        # The bytes of the type definitions are the key of cached plans, unless some were inside an interface value.
        self._definitions: list[bytes] = []
        self._definitions_size = 0
        self._shareable = True
        self._planned: dict[tuple[int, int], tuple[Kind, Read]] = {}

    def at_end(self) -> bool:
        """Whether no value follows. Raises GobError on malformed bytes."""
        return self._peek_value() is None

    def next(self, kind: Kind) -> Any:
        """The next value as `kind`. Raises GobError if there is none, or if it has another type."""
        wire, cursor = self._next_value()
        if isinstance(kind, Struct) and wire in BUILTIN:
            raise GobError(f"gob: type mismatch in decoder: want struct type {kind.name}; got non-struct")
        return self._find_plan(kind, wire)(cursor)

    def next_any(self) -> tuple[Kind, Any]:
        """The next value, and the kind that the stream's own definitions give it; structs become dictionaries."""
        wire, cursor = self._next_value()
        planner = _Planner(self._types)
        kind = planner.kind_of(wire)
        return kind, planner.reader(kind, wire, "value")(cursor)

    def interface_value(self, cursor: Cursor) -> Any:
        """A value of a type that only the stream defines. The definition may end the current message."""
        while (wire := cursor.signed()) < 0:
            self._shareable = False
            self._define_type(-wire, cursor)
            next_message = self._next_message()
            if next_message is None:
                raise GobError("gob: unexpected end of data")
            cursor.buffer, cursor.position, cursor.end = next_message.buffer, next_message.position, next_message.end
        body = Cursor(cursor.read_bytes(), self)
        body.depth = cursor.depth
        body.enter()
        planner = _Planner(self._types)
        kind = planner.kind_of(wire)
        if not isinstance(kind, Struct):
            body.uint()
        return planner.reader(kind, wire, "interface")(body)

    def _find_plan(self, kind: Kind, wire: int) -> Read:
        if isinstance(kind, Basic):
            if wire != kind.wire:
                raise GobError(f"gob: wrong type ({kind.name}) for received value")
            return _builtin_reader(kind, kind.name)
        # A stream defines a type only once, so a plan stays valid for the rest of the stream.
        plan = self._planned.get((id(kind), wire))
        if plan is None:
            plan = self._planned[id(kind), wire] = self._shared_plan(kind, wire)
        return plan[1]

    def _shared_plan(self, kind: Kind, wire: int) -> tuple[Kind, Read]:
        key = (id(kind), wire, b"".join(self._definitions))
        plan = _plans.get(key) if self._shareable else None
        if plan is None:
            # The plan gets a copy, since later definitions of this stream must not change a plan that others reuse.
            plan = (kind, _Planner(dict(self._types)).reader(kind, wire, "value"))
            if self._shareable and self._definitions_size <= _MAX_PLANNED_BYTES:
                if len(_plans) >= _MAX_PLANS:
                    del _plans[next(iter(_plans))]
                _plans[key] = plan
        return plan

    def _next_message(self) -> Cursor | None:
        """The next message; None at the end of the stream, which an empty message also marks."""
        outer = self._cursor
        if outer.position >= outer.end:
            return None
        body = outer.read_bytes()
        return Cursor(body, self) if body else None

    def _peek_value(self) -> tuple[int, Cursor] | None:
        """The next value's message, after reading the definitions before it; it is not consumed."""
        while True:
            before = self._cursor.position
            cursor = self._next_message()
            if cursor is None:
                self._cursor.position = before
                return None
            wire = cursor.signed()
            if wire >= 0:
                self._cursor.position = before
                return wire, cursor
            self._define_type(-wire, cursor)
            self._definitions.append(self._cursor.buffer[before : self._cursor.position])

    def _next_value(self) -> tuple[int, Cursor]:
        value_start = self._peek_value()
        if value_start is None:
            raise GobError("EOF")
        self._next_message()
        wire, cursor = value_start
        definition = self._types.get(wire)
        if wire not in BUILTIN and definition is None:
            raise GobError("gob: unknown type id or corrupted data")
        if (definition is None or definition.shape is not TypeShape.STRUCT) and cursor.uint() != 0:
            raise GobError("gob: decode: corrupted data: non-zero delta for singleton")
        return wire, cursor

    def _define_type(self, wire: int, cursor: Cursor) -> None:
        """Read a type definition, which has a message of its own."""
        if not FIRST_USER_ID <= wire <= MAX_USER_ID or wire in self._types:
            raise GobError("gob: duplicate type received")
        self._definitions_size += cursor.end
        if len(self._types) >= MAX_TYPES or self._definitions_size > MAX_DEFINITIONS_BYTES:
            raise GobError("gob: too many types")
        self._types[wire] = read_definition(cursor)
        if cursor.position < cursor.end:
            raise GobError("extra data in buffer")


def decode(data: bytes, kind: Kind) -> Any:
    """The first value of a stream. Raises GobError."""
    return Decoder(data).next(kind)


def is_definition(message: bytes) -> bool:
    """Whether a whole message of a stream is a type definition, not a value. Raises GobError."""
    cursor = Cursor(message)
    cursor.uint()
    return cursor.signed() < 0
