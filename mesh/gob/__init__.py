"""The part of Go's gob encoding that Weave Net speaks: a tolerant decoder, a minimal encoder.

Kinds and declared records are in `gob_types`, streams in in `gob_decoder`, streams out in `gob_encoder`, integers
and lengths in `gob_wire`; users need this module only. A stream carries its own type descriptors, of any ids and in any
order; fields are matched by name, unknown ones skipped. Malformed input raises GobError, and time and memory are
bounded by the size of the data. Source: docs/protocol/gob.md.
"""

from mesh.gob.decoder import Decoder, decode, is_definition
from mesh.gob.encoder import Encoder, encode
from mesh.gob.types import (
    BOOL,
    BYTES,
    COMPLEX,
    FLOAT,
    INT,
    INTERFACE,
    STRING,
    UINT,
    UINT8,
    UINT16,
    UINT32,
    Basic,
    GobError,
    Kind,
    ListOf,
    MapOf,
    Opaque,
    Struct,
    StructField,
    struct_of,
)
from mesh.gob.wire import MAX_DEPTH, Cursor, encode_bytes, encode_int, encode_string, encode_uint

__all__ = [
    "BOOL",
    "BYTES",
    "COMPLEX",
    "FLOAT",
    "INT",
    "INTERFACE",
    "MAX_DEPTH",
    "STRING",
    "UINT",
    "UINT8",
    "UINT16",
    "UINT32",
    "Basic",
    "Cursor",
    "Decoder",
    "Encoder",
    "GobError",
    "Kind",
    "ListOf",
    "MapOf",
    "Opaque",
    "Struct",
    "StructField",
    "decode",
    "encode",
    "encode_bytes",
    "encode_int",
    "encode_string",
    "encode_uint",
    "is_definition",
    "struct_of",
]
