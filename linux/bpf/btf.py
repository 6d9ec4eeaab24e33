"""Reads the type IDs of functions from the BPF Type Format (BTF) data of a compiled object. Sans-IO.

With them, the verifier checks a function once instead of at every call. Source: Linux, Documentation/bpf/btf.rst.
"""

import struct

_MAGIC = 0xEB9F
_HEADER = struct.Struct("<HBBIIIII")
_TYPE = struct.Struct("<III")
_BTF_KIND_FUNC = 12
# The bytes that follow a type record, by its kind: a fixed number, and a number for each member.
_TRAILERS = {1: (4, 0), 3: (12, 0), 4: (0, 12), 5: (0, 12), 6: (0, 8), 13: (0, 8), 14: (4, 0), 15: (0, 12), 17: (4, 0)}
_TRAILERS |= {19: (0, 12)}


def parse_function_types(btf: bytes) -> dict[str, int]:
    """Return the type ID of each function. Raises struct.error or ValueError for damaged data."""
    magic, _, _, header_size, types_offset, types_size, strings_offset, strings_size = _HEADER.unpack_from(btf)
    if magic != _MAGIC:
        raise ValueError("this is not the BTF data of a little-endian object")
    types = btf[header_size + types_offset : header_size + types_offset + types_size]
    strings = btf[header_size + strings_offset : header_size + strings_offset + strings_size]
    type_ids: dict[str, int] = {}
    offset, type_id = 0, 1
    while offset < len(types):
        name, info, _ = _TYPE.unpack_from(types, offset)
        kind, members = info >> 24 & 0x1F, info & 0xFFFF
        if kind == _BTF_KIND_FUNC:
            type_ids[strings[name : strings.index(b"\0", name)].decode()] = type_id
        fixed, per_member = _TRAILERS.get(kind, (0, 0))
        offset += _TYPE.size + fixed + per_member * members
        type_id += 1
    return type_ids
