"""Kinds describe the values that we want from a gob stream, and map their fields to attributes of named tuples.

A kind is the type that the reader expects (a u16, a list of structs); the stream's own definitions are the sender's.
The decoder matches the two by field name. Source: docs/protocol/gob.md.
"""

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, NamedTuple

from mesh.base.errors import ProtocolError


class GobError(ProtocolError):
    """The bytes are not gob, or not of the type that was asked for."""


class Basic(NamedTuple):
    """A built-in type."""

    name: str
    wire: int  # the type's id
    bits: int = 64  # bounds integers


BOOL = Basic("bool", 1)
INT = Basic("int", 2)
UINT = Basic("uint", 3)
UINT16 = Basic("uint", 3, 16)
UINT32 = Basic("uint", 3, 32)
FLOAT = Basic("float", 4)
BYTES = Basic("bytes", 5)
STRING = Basic("string", 6)
COMPLEX = Basic("complex", 7)
INTERFACE = Basic("interface", 8)
BUILTIN: Mapping[int, Basic] = {b.wire: b for b in (BOOL, INT, UINT, FLOAT, BYTES, STRING, COMPLEX, INTERFACE)}


class ListOf(NamedTuple):
    """A slice: a Python list. With `length`, an array of exactly that many."""

    element: Kind
    length: int | None = None


class MapOf(NamedTuple):
    """A map: a Python dict, or a list of pairs where keys cannot be hashed."""

    key: Kind
    value: Kind


class Opaque(NamedTuple):
    """A type with an encoding of its own, kept as bytes."""

    tag: int = 4  # the wireType field: 4 gob, 5 binary, 6 text


class StructField(NamedTuple):
    """One field of a struct: its name in the stream, the attribute, the kind."""

    name: str
    attribute: str
    kind: Kind
    optional: bool = False


@dataclass(slots=True, eq=False)
class Struct:
    """A struct: instances of `factory` (keyword arguments), or dictionaries of the fields present."""

    name: str
    fields: list[StructField] = field(default_factory=list)
    factory: Callable[..., Any] | None = None


Kind = Basic | ListOf | MapOf | Opaque | Struct


def struct_of(name: str, record: type[tuple[Any, ...]], **fields: Kind) -> Struct:
    """The kind of a named tuple. `fields`: their names in the stream and kinds, in the order of its attributes.

    Each attribute has the zero value as its default, which is not sent; None is sent as a nil pointer or map.
    """
    zeros: Mapping[str, Any] = record._field_defaults  # type: ignore[attr-defined]
    pairs = zip(fields.items(), zeros.items(), strict=True)
    return Struct(name, [StructField(sent, own, kind, zero is None) for (sent, kind), (own, zero) in pairs], record)
