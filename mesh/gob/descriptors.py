"""The type definitions of a gob stream, read with bounds but not resolved.

Source: docs/protocol/gob.md, "Definitions".
"""

from collections.abc import Iterator
from enum import IntEnum

from mesh.gob.types import GobError
from mesh.gob.wire import Cursor, read_string

FIRST_USER_ID = 64
MAX_USER_ID = (1 << 31) - 1
# Limits of one stream: number of types, and bytes of their definitions (the largest of Weave Net have 600).
MAX_TYPES = 512
MAX_DEFINITIONS_BYTES = 64 << 10


class TypeShape(IntEnum):
    """The field that is set in a wireType, which gives the shape of the type."""

    ARRAY = 0
    SLICE = 1
    STRUCT = 2
    MAP = 3
    GOB_ENCODER = 4
    BINARY_MARSHALER = 5
    TEXT_MARSHALER = 6


_COMMON = 0
_NAME, _ID = 0, 1
_FIELDS = 1
# The wireType fields after Common that hold type ids, and the field that holds a length.
_IDS = {TypeShape.ARRAY: (1,), TypeShape.SLICE: (1,), TypeShape.MAP: (1, 2)}
_LENGTH = {TypeShape.ARRAY: 2}


class Definition:
    """One type definition: its shape, the ids of its key and elements, an array's length, a struct's fields."""

    __slots__ = ("fields", "ids", "length", "name", "shape")

    def __init__(self, shape: TypeShape) -> None:
        self.shape = shape
        self.name = ""
        self.ids: list[int] = []
        self.length = 0
        self.fields: list[tuple[str, int]] = []


def read_definition(cursor: Cursor) -> Definition:
    """The wireType value of a type definition. Raises GobError."""
    definition: Definition | None = None
    for number in _field_numbers(cursor):
        if definition is not None or number > max(TypeShape):
            raise GobError("gob: malformed type definition")
        definition = Definition(TypeShape(number))
        _read_body(cursor, definition)
    if definition is None:
        raise GobError("gob: empty type definition")
    return definition


def _field_numbers(cursor: Cursor) -> Iterator[int]:
    """Field numbers of a struct value, up to its end."""
    number = -1
    while delta := cursor.uint():
        number += delta
        yield number


def _read_body(cursor: Cursor, definition: Definition) -> None:
    shape = definition.shape
    id_fields = _IDS.get(shape, ())
    ids = dict.fromkeys(id_fields, 0)
    for number in _field_numbers(cursor):
        if number == _COMMON:
            # The name is kept for error messages. The id repeats the definition's id.
            definition.name, _ = _read_name_and_id(cursor)
        elif shape is TypeShape.STRUCT and number == _FIELDS:
            definition.fields = [_read_name_and_id(cursor) for _ in range(cursor.count())]
        elif number in ids:
            ids[number] = cursor.signed()
        elif number == _LENGTH.get(shape):
            definition.length = cursor.signed()
        else:
            raise GobError("gob: malformed type definition")
    definition.ids = list(ids.values())


def _read_name_and_id(cursor: Cursor) -> tuple[str, int]:
    name, type_id = "", 0
    for number in _field_numbers(cursor):
        if number == _NAME:
            name = read_string(cursor)
        elif number == _ID:
            type_id = cursor.signed()
        else:
            raise GobError("gob: malformed type definition")
    return name, type_id
