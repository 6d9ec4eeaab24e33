"""The part of Go's gob encoding that Weave Net uses: a tolerant decoder, a minimal encoder.

Kinds and declared records are in `types`, reading in `decoder`, writing in `encoder`, and integers and lengths in
`wire`; users need only this module. A stream carries its own type descriptors, with any ids and in any
order; fields are matched by name, and unknown ones are skipped. Malformed input raises GobError, and time and memory
are bounded by the size of the data. Source: docs/protocol/gob.md.
"""

from mesh.gob.decoder import Decoder, decode, is_definition
from mesh.gob.encoder import Encoder, encode
from mesh.gob.types import (
    BOOL,
    BYTES,
    INT,
    STRING,
    UINT,
    UINT16,
    UINT32,
    Basic,
    GobError,
    Kind,
    ListOf,
    MapOf,
    Struct,
    StructField,
    struct_of,
)
from mesh.gob.wire import MAX_DEPTH, Cursor, encode_bytes, encode_int, encode_string, encode_uint

__all__ = [
    "BOOL", "BYTES", "INT", "MAX_DEPTH", "STRING", "UINT", "UINT16", "UINT32",
    "Basic", "Cursor", "Decoder", "Encoder", "GobError", "Kind", "ListOf", "MapOf", "Struct", "StructField",
    "decode", "encode", "encode_bytes", "encode_int", "encode_string", "encode_uint", "is_definition", "struct_of",
]  # fmt: skip
