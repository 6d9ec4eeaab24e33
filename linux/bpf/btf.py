"""Reads from the type information (BTF) of a compiled object which type each function has.

With it the kernel verifies a function once by itself. No I/O. Source: Linux, Documentation/bpf/btf.rst.
"""

import struct

_MAGIC = 0xEB9F
_HEADER = struct.Struct("<HBBIIIII")
_TYPE = struct.Struct("<III")
_FUNCTION = 12
# Octets that follow a type, by its kind: fixed, and for each member.
_TAILS = {1: (4, 0), 3: (12, 0), 4: (0, 12), 5: (0, 12), 6: (0, 8), 13: (0, 8), 14: (4, 0), 15: (0, 12), 17: (4, 0)}
_TAILS |= {19: (0, 12)}


def functions(data: bytes) -> dict[str, int]:
    """The type number of each function. Raises struct.error or ValueError for damaged data."""
    magic, _, _, start, types_at, types_size, texts_at, texts_size = _HEADER.unpack_from(data)
    if magic != _MAGIC:
        raise ValueError("this is no type information of a little-endian object")
    types = data[start + types_at : start + types_at + types_size]
    texts = data[start + texts_at : start + texts_at + texts_size]
    found: dict[str, int] = {}
    at, number = 0, 1
    while at < len(types):
        name, info, _ = _TYPE.unpack_from(types, at)
        kind, members = info >> 24 & 0x1F, info & 0xFFFF
        if kind == _FUNCTION:
            found[texts[name : texts.index(b"\0", name)].decode()] = number
        always, each = _TAILS.get(kind, (0, 0))
        at += _TYPE.size + always + each * members
        number += 1
    return found
