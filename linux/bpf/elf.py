"""Reads programs, maps and licence from a compiled BPF object.

It supports what clang produces: sections, symbols and relocations. A map is a symbol in the section `maps` with five
numbers (type, sizes of key and value, entries, flags). A program is a section of its own; the functions that it calls
are in `.text` and are appended to it. No I/O. Source: elf(5); LLVM, "BPF ELF relocations"; Linux,
Documentation/bpf/btf.rst.
"""

import struct
from typing import NamedTuple

from linux.bpf import btf

_MAGIC = b"\x7fELF\x02\x01"
_MACHINE_BPF = 247
_HEADER = struct.Struct("<16sHHIQQQIHHHHHH")
_SECTION = struct.Struct("<IIQQQQIIQQ")
_SYMBOL = struct.Struct("<IBBHQQ")
_RELOCATION = struct.Struct("<QQ")
_MAP = struct.Struct("<5I")
_PROGBITS, _SYMTAB, _REL, _NOBITS = 1, 2, 9, 8
_EXECUTABLE = 4
_LOAD_64 = 0x18
_MAP_REFERENCE = 1
_CALL, _CALL_OF_OURS = 0x85, 1
_FUNCTION = 2
_CALLED, _TYPES = ".text", ".BTF"


class ObjectError(Exception):
    """The object is damaged or of an unsupported form."""


class MapSpec(NamedTuple):
    """A map as the object declares it. Sizes in bytes."""

    name: str
    kind: int
    key_size: int
    value_size: int
    max_entries: int
    flags: int


class Program(NamedTuple):
    """A program's instructions, 8 bytes each. `references`: (instruction, name of the map).

    `functions`: (first instruction, type) of the program itself and of the functions it calls, if the object has types.
    """

    name: str
    instructions: bytes
    references: tuple[tuple[int, str], ...]
    functions: tuple[tuple[int, int], ...] = ()

    def linked(self, descriptors: dict[str, int]) -> bytes:
        """The instructions with the descriptors of the maps inserted."""
        code = bytearray(self.instructions)
        for index, name in self.references:
            at = index * 8
            # This source register marks the number as a map's descriptor.
            code[at + 1] = (code[at + 1] & 0x0F) | _MAP_REFERENCE << 4
            struct.pack_into("<i", code, at + 4, descriptors[name])
        return bytes(code)


class Object(NamedTuple):
    """The content of an object. `types`: its type information in the kernel's format, or empty."""

    programs: dict[str, Program]
    maps: dict[str, MapSpec]
    licence: str
    types: bytes = b""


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
    """The instructions of a section, with references to maps, calls, and the start of each function by name."""

    instructions: bytes
    references: tuple[tuple[int, str], ...]
    calls: tuple[tuple[int, str], ...]
    functions: dict[str, int]


def parse(data: bytes) -> Object:
    """Parse an object. Raises ObjectError."""
    try:
        return _parse(data)
    except (struct.error, IndexError, KeyError, ValueError) as error:
        raise ObjectError(f"the object is damaged: {error}") from error


def _parse(data: bytes) -> Object:
    if data[:6] != _MAGIC:
        raise ObjectError("this is no 64-bit little-endian ELF object")
    sections = _sections(data)
    table = next((section for section in sections if section.kind == _SYMTAB), None)
    if table is None:
        raise ObjectError("the object has no symbols")
    symbols = _symbols(table, sections[table.link].content)
    maps: dict[str, MapSpec] = {}
    for one in symbols:
        if one.section < len(sections) and sections[one.section].name == "maps" and one.name:
            maps[one.name] = MapSpec(one.name, *_MAP.unpack_from(sections[one.section].content, one.offset))
    code = {
        section.name: _code(number, sections, symbols, maps)
        for number, section in enumerate(sections)
        if section.kind == _PROGBITS and section.flags & _EXECUTABLE and section.content
    }
    called = code.pop(_CALLED, None)
    contents = {section.name: section.content for section in sections}
    types = contents.get(_TYPES, b"")
    numbers = btf.functions(types) if types else {}
    programs = {name: _program(name, one, called, numbers) for name, one in code.items()}
    return Object(programs, maps, contents.get("license", b"").rstrip(b"\0").decode(), types)


def _sections(data: bytes) -> list[_Section]:
    header = _HEADER.unpack_from(data)
    machine, offset, size, count, names = header[2], header[6], header[11], header[12], header[13]
    if machine != _MACHINE_BPF:
        raise ObjectError(f"the object is for machine {machine}, not for BPF")
    rows = [_SECTION.unpack_from(data, offset + size * number) for number in range(count)]
    texts = data[rows[names][4] : rows[names][4] + rows[names][5]]
    return [
        _Section(
            _text(texts, row[0]),
            row[1],
            row[2],
            b"" if row[1] == _NOBITS else data[row[4] : row[4] + row[5]],
            row[6],
            row[7],
        )
        for row in rows
    ]


def _symbols(table: _Section, texts: bytes) -> list[_Symbol]:
    rows = _SYMBOL.iter_unpack(table.content)
    return [_Symbol(_text(texts, row[0]), row[3], row[4], row[1] & 0xF == _FUNCTION) for row in rows]


def _text(texts: bytes, at: int) -> str:
    return texts[at : texts.index(b"\0", at)].decode()


def _code(number: int, sections: list[_Section], symbols: list[_Symbol], maps: dict[str, MapSpec]) -> _Code:
    section = sections[number]
    relocations = next((other for other in sections if other.kind == _REL and other.info == number), None)
    references, calls = [], []
    for offset, info in _RELOCATION.iter_unpack(b"" if relocations is None else relocations.content):
        symbol = symbols[info >> 32]
        if symbol.name in maps and section.content[offset] == _LOAD_64:
            references.append((offset // 8, symbol.name))
        elif symbol.function and section.content[offset] == _CALL and sections[symbol.section].name == _CALLED:
            calls.append((offset // 8, symbol.name))
        else:
            what = symbol.name or "something without a name"
            raise ObjectError(f"program {section.name} refers to {what}, which is no map and no function of {_CALLED}")
    functions = {one.name: one.offset // 8 for one in symbols if one.function and one.section == number}
    return _Code(section.content, tuple(references), tuple(calls), functions)


def _program(name: str, own: _Code, called: _Code | None, types: dict[str, int]) -> Program:
    """A program followed by the functions that it calls."""
    parts = [(0, own)]
    if own.calls and called is not None:
        parts.append((len(own.instructions) // 8, called))
    code = bytearray(b"".join(part.instructions for _, part in parts))
    places = {function: start + at for start, part in parts for function, at in part.functions.items()}
    for start, part in parts:
        for at, function in part.calls:
            # A call contains the distance to the function from the next instruction.
            code[(start + at) * 8 + 1] = code[(start + at) * 8 + 1] & 0x0F | _CALL_OF_OURS << 4
            struct.pack_into("<i", code, (start + at) * 8 + 4, places[function] - (start + at) - 1)
    references = tuple((start + at, wanted) for start, part in parts for at, wanted in part.references)
    typed = sorted((place, types[function]) for function, place in places.items()) if types else ()
    return Program(name, bytes(code), references, tuple(typed))
