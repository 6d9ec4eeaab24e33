"""Reads the programs, maps and licence from a compiled eBPF object, and links its programs. Sans-IO.

It supports what clang produces: sections, symbols and relocations. A map is a symbol in the section `maps` with five
numbers (type, key size, value size, entries, flags). Each program is a section of its own. The functions that it calls
(BPF-to-BPF calls) are in `.text`, which is appended to the program. Source: elf(5); LLVM, "BPF ELF relocations"; Linux,
Documentation/bpf/btf.rst.
"""

import struct
from typing import NamedTuple

_MAGIC = b"\x7fELF\x02\x01"
_MACHINE_BPF = 247
_HEADER = struct.Struct("<16sHHIQQQIHHHHHH")
_SECTION = struct.Struct("<IIQQQQIIQQ")
_SYMBOL = struct.Struct("<IBBHQQ")
_RELOCATION = struct.Struct("<QQ")
_MAP = struct.Struct("<5I")
_PROGBITS, _SYMTAB, _REL, _NOBITS = 1, 2, 9, 8
_SHF_EXECINSTR = 4
_LD_IMM64 = 0x18
_PSEUDO_MAP_FD = 1
_CALL, _PSEUDO_CALL = 0x85, 1
_STT_FUNC = 2
_LOCAL_LABEL = 0  # STB_LOCAL and STT_NOTYPE
_TEXT_SECTION, _BTF_SECTION = ".text", ".BTF"
_BTF_MAGIC = 0xEB9F
_BTF_HEADER = struct.Struct("<HBBIIIII")
_BTF_TYPE = struct.Struct("<III")
_BTF_KIND_FUNC = 12
# The bytes that follow a type record, by its kind: a fixed number, and a number for each member.
_TRAILERS = {1: (4, 0), 3: (12, 0), 4: (0, 12), 5: (0, 12), 6: (0, 8), 13: (0, 8), 14: (4, 0), 15: (0, 12), 17: (4, 0)}
_TRAILERS |= {19: (0, 12)}


class ObjectError(Exception):
    """The object is damaged, or uses a feature that is not supported."""


class MapSpec(NamedTuple):
    """A map as the object declares it. Sizes are in bytes."""

    name: str
    kind: int
    key_size: int
    value_size: int
    max_entries: int
    flags: int


class BpfProgram(NamedTuple):
    """A program's instructions, 8 bytes each."""

    name: str
    instructions: bytes
    references: tuple[tuple[int, str], ...]  # the index of each instruction that loads a map
    # The first instruction and the BTF type ID of the program and its callees, if the object has BTF.
    functions: tuple[tuple[int, int], ...] = ()

    def link_maps(self, descriptors: dict[str, int]) -> bytes:
        """Return the instructions with the file descriptors of the maps filled in."""
        code = bytearray(self.instructions)
        for index, name in self.references:
            offset = index * 8
            # This value of the source register marks the immediate as a map's descriptor.
            code[offset + 1] = (code[offset + 1] & 0x0F) | _PSEUDO_MAP_FD << 4
            struct.pack_into("<i", code, offset + 4, descriptors[name])
        return bytes(code)


class BpfObject(NamedTuple):
    """The contents of an object."""

    programs: dict[str, BpfProgram]
    maps: dict[str, MapSpec]
    licence: str
    types: bytes = b""  # its BTF data, or empty


class _Section(NamedTuple):
    name: str
    kind: int
    flags: int
    content: bytes
    link: int
    info: int


class _Symbol(NamedTuple):
    name: str
    section: int
    offset: int
    function: bool


class _Code(NamedTuple):
    """The instructions of a section, with its references to maps, its calls, and the start of each function."""

    instructions: bytes
    references: tuple[tuple[int, str], ...]
    calls: tuple[tuple[int, str], ...]
    functions: dict[str, int]


def parse_object(image: bytes) -> BpfObject:
    """Parse an ELF object. Raises ObjectError."""
    try:
        return _parse_object(image)
    except (struct.error, IndexError, KeyError, ValueError) as error:
        raise ObjectError(f"the object is damaged: {error}") from error


def _parse_object(image: bytes) -> BpfObject:
    if image[:6] != _MAGIC:
        raise ObjectError("this is not a 64-bit little-endian ELF object")
    sections = _parse_sections(image)
    table = next((section for section in sections if section.kind == _SYMTAB), None)
    if table is None:
        raise ObjectError("the object has no symbols")
    symbols = _parse_symbols(table, sections[table.link].content)
    maps: dict[str, MapSpec] = {}
    for symbol in symbols.values():
        if symbol.section < len(sections) and sections[symbol.section].name == "maps" and symbol.name:
            maps[symbol.name] = MapSpec(symbol.name, *_MAP.unpack_from(sections[symbol.section].content, symbol.offset))
    code = {
        section.name: _parse_code(number, sections, symbols, maps)
        for number, section in enumerate(sections)
        if section.kind == _PROGBITS and section.flags & _SHF_EXECINSTR and section.content
    }
    callees = code.pop(_TEXT_SECTION, None)
    contents = {section.name: section.content for section in sections}
    types = contents.get(_BTF_SECTION, b"")
    type_ids = _parse_function_types(types) if types else {}
    programs = {name: _link_program(name, own, callees, type_ids) for name, own in code.items()}
    return BpfObject(programs, maps, contents.get("license", b"").rstrip(b"\0").decode(), types)


def _parse_sections(image: bytes) -> list[_Section]:
    header = _HEADER.unpack_from(image)
    machine, offset, size, count, names_index = header[2], header[6], header[11], header[12], header[13]
    if machine != _MACHINE_BPF:
        raise ObjectError(f"the object is for machine {machine}, not for BPF")
    headers = [_SECTION.unpack_from(image, offset + size * number) for number in range(count)]
    strings = image[headers[names_index][4] : headers[names_index][4] + headers[names_index][5]]
    return [
        _Section(
            _read_string(strings, fields[0]),
            fields[1],
            fields[2],
            b"" if fields[1] == _NOBITS else image[fields[4] : fields[4] + fields[5]],
            fields[6],
            fields[7],
        )
        for fields in headers
    ]


def _parse_symbols(table: _Section, strings: bytes) -> dict[int, _Symbol]:
    """Return the symbols by index. The labels of jumps, which are most of them, are left out."""
    return {
        index: _Symbol(_read_string(strings, name), section, offset, kind & 0xF == _STT_FUNC)
        for index, (name, kind, _, section, offset, _) in enumerate(_SYMBOL.iter_unpack(table.content))
        if kind != _LOCAL_LABEL
    }


def _read_string(strings: bytes, offset: int) -> str:
    return strings[offset : strings.index(b"\0", offset)].decode()


def _parse_code(number: int, sections: list[_Section], symbols: dict[int, _Symbol], maps: dict[str, MapSpec]) -> _Code:
    section = sections[number]
    relocations = next((other for other in sections if other.kind == _REL and other.info == number), None)
    references, calls = [], []
    for offset, info in _RELOCATION.iter_unpack(b"" if relocations is None else relocations.content):
        symbol = symbols[info >> 32]
        if symbol.name in maps and section.content[offset] == _LD_IMM64:
            references.append((offset // 8, symbol.name))
        elif symbol.function and section.content[offset] == _CALL and sections[symbol.section].name == _TEXT_SECTION:
            calls.append((offset // 8, symbol.name))
        else:
            target = symbol.name or "something without a name"
            raise ObjectError(
                f"program {section.name} refers to {target}, which is neither a map nor a function in {_TEXT_SECTION}"
            )
    functions = {each.name: each.offset // 8 for each in symbols.values() if each.function and each.section == number}
    return _Code(section.content, tuple(references), tuple(calls), functions)


def _link_program(name: str, own: _Code, callees: _Code | None, types: dict[str, int]) -> BpfProgram:
    """Append the functions that a program calls to it, and relocate the calls."""
    parts = [(0, own)]
    if own.calls and callees is not None:
        parts.append((len(own.instructions) // 8, callees))
    code = bytearray(b"".join(part.instructions for _, part in parts))
    starts = {function: start + index for start, part in parts for function, index in part.functions.items()}
    for start, part in parts:
        for index, function in part.calls:
            # The immediate of a call is the distance from the next instruction to the function.
            code[(start + index) * 8 + 1] = code[(start + index) * 8 + 1] & 0x0F | _PSEUDO_CALL << 4
            struct.pack_into("<i", code, (start + index) * 8 + 4, starts[function] - (start + index) - 1)
    references = tuple((start + index, map_name) for start, part in parts for index, map_name in part.references)
    typed = sorted((first, types[function]) for function, first in starts.items()) if types else ()
    return BpfProgram(name, bytes(code), references, tuple(typed))


# --- BPF Type Format (BTF) ---


def _parse_function_types(btf: bytes) -> dict[str, int]:
    """Return the type ID of each function, with which the verifier checks it once instead of at every call.

    Raises struct.error or ValueError for damaged data.
    """
    magic, _, _, header_size, types_offset, types_size, strings_offset, strings_size = _BTF_HEADER.unpack_from(btf)
    if magic != _BTF_MAGIC:
        raise ValueError("this is not the BTF data of a little-endian object")
    types = btf[header_size + types_offset : header_size + types_offset + types_size]
    strings = btf[header_size + strings_offset : header_size + strings_offset + strings_size]
    type_ids: dict[str, int] = {}
    offset, type_id = 0, 1
    while offset < len(types):
        name, info, _ = _BTF_TYPE.unpack_from(types, offset)
        kind, members = info >> 24 & 0x1F, info & 0xFFFF
        if kind == _BTF_KIND_FUNC:
            type_ids[strings[name : strings.index(b"\0", name)].decode()] = type_id
        fixed, per_member = _TRAILERS.get(kind, (0, 0))
        offset += _BTF_TYPE.size + fixed + per_member * members
        type_id += 1
    return type_ids
