"""The bpf(2) system call: creates eBPF maps, loads programs, and opens other processes' maps and programs by ID.

Only this module encodes `union bpf_attr`. All descriptors are close-on-exec. Source: bpf(2), linux/bpf.h.
"""

import ctypes
import errno
import os
import struct
from collections.abc import Iterator
from enum import IntEnum
from typing import NamedTuple

_MACHINE = os.uname().machine
_SYS_BPF = {"x86_64": 321, "aarch64": 280}.get(_MACHINE)
_LOG_SIZE = 1 << 18
_NAME_SIZE = 15
_U32 = struct.Struct("=I")
_MAP_CREATE = struct.Struct("=IIIII II 16s")
_ELEMENT = struct.Struct("=I4xQQQ")
_BATCH = struct.Struct("=QQQQIIQQ")
_PROG_LOAD = struct.Struct("=IIQQIIQII 16s IIIIQI4x")
_TEST_RUN = struct.Struct("=IIIIQQII")
_BTF_LOAD = struct.Struct("=QQIII4x")
_FUNCTION = struct.Struct("=II")
_INFO_BY_FD = struct.Struct("=IIQ")
_MAP_INFO = struct.Struct("=IIIIII16s")
_PROG_INFO = struct.Struct("=II8sIIQQQIIQ16s")
_ATTACH = struct.Struct("=5I")
# The kernel also writes to the fields after the count.
_QUERY = struct.Struct("=II8xQI36x")
_MAX_MAPS = _MAX_ATTACHED = 64
_F_BEFORE = 8
_F_REPLACE = 4
_BATCH_SIZE = 1024


class MapType(IntEnum):
    HASH = 1
    ARRAY = 2
    PERCPU_ARRAY = 6


class _Command(IntEnum):
    MAP_CREATE = 0
    LOOKUP = 1
    UPDATE = 2
    DELETE = 3
    NEXT_KEY = 4
    PROG_LOAD = 5
    PROG_ATTACH = 8
    PROG_DETACH = 9
    PROG_TEST_RUN = 10
    PROG_FD_BY_ID = 13
    MAP_FD_BY_ID = 14
    INFO_BY_FD = 15
    PROG_QUERY = 16
    BTF_LOAD = 18
    LOOKUP_AND_DELETE = 21
    LOOKUP_BATCH = 24


class BpfError(OSError):
    """The kernel refused a call. For a program, the message ends with the last lines of the verifier's log."""


class MapInfo(NamedTuple):
    """The parameters of a map. Sizes are in bytes."""

    kind: int
    key_size: int
    value_size: int
    max_entries: int
    flags: int
    name: str


class ProgramInfo(NamedTuple):
    """A loaded program."""

    name: str
    tag: bytes  # a hash of its instructions
    map_ids: tuple[int, ...]  # the maps that it uses
    id: int


_libc = ctypes.CDLL(None, use_errno=True)


def _call(command: _Command, attributes: ctypes.Array[ctypes.c_char] | bytes) -> int:
    if _SYS_BPF is None:
        raise BpfError(errno.ENOSYS, f"no bpf(2) known for {_MACHINE}")
    buffer = ctypes.create_string_buffer(attributes, len(attributes)) if isinstance(attributes, bytes) else attributes
    result = int(_libc.syscall(_SYS_BPF, int(command), buffer, len(buffer)))
    if result < 0:
        code = ctypes.get_errno()
        raise BpfError(code, os.strerror(code))
    return result


def _call_on_element(command: _Command, attributes: ctypes.Array[ctypes.c_char] | bytes) -> bool:
    """Run a map's command. Return False if the map has no such element, or no further one."""
    try:
        _call(command, attributes)
    except BpfError as error:
        if error.errno != errno.ENOENT:
            raise
        return False
    return True


def _encode_name(text: str) -> bytes:
    return text.encode()[:_NAME_SIZE]


class BpfMap:
    """An open eBPF map. Keys and values are bytes, and errors are raised as BpfError."""

    __slots__ = ("_element", "_key", "_value", "descriptor", "info")

    def __init__(self, descriptor: int) -> None:
        self.descriptor = descriptor
        self.info = _get_map_info(descriptor)
        size = self.info.value_size
        if self.info.kind == MapType.PERCPU_ARRAY:
            size = (size + 7) // 8 * 8 * count_possible_cpus()
        self._key = ctypes.create_string_buffer(max(self.info.key_size, 1))
        self._value = ctypes.create_string_buffer(size)
        key = ctypes.addressof(self._key) if self.info.key_size else 0
        # The attributes of a lookup or an update.
        self._element = ctypes.create_string_buffer(
            _ELEMENT.pack(descriptor, key, ctypes.addressof(self._value), 0), _ELEMENT.size
        )

    @classmethod
    def create(cls, info: MapInfo) -> BpfMap:
        """Create a map. Raises BpfError."""
        attributes = _MAP_CREATE.pack(
            info.kind, info.key_size, info.value_size, info.max_entries, info.flags, 0, 0, _encode_name(info.name)
        )
        return cls(_call(_Command.MAP_CREATE, attributes))

    def get(self, key: bytes) -> bytes | None:
        """Look up a key; None if it is missing. A per-CPU map returns the values of all CPUs, concatenated."""
        self._key.raw = key.ljust(len(self._key), b"\0")
        return self._read_value(_Command.LOOKUP)

    def read_nonzero(self) -> dict[int, bytes]:
        """Return the values of an array that are not all zeroes, by index."""
        size, count = self.info.value_size, self.info.max_entries
        content, empty = bytearray(size * count), bytes(size)
        keys, values = ctypes.create_string_buffer(4 * count), ctypes.c_char.from_buffer(content)
        pointers = (ctypes.addressof(buffer) for buffer in (self._key, keys, values))
        try:
            _call(_Command.LOOKUP_BATCH, _BATCH.pack(0, *pointers, count, self.descriptor, 0, 0))
        except BpfError as error:
            if error.errno != errno.EINVAL:
                raise
            # Kernels before 5.6 have no batch lookup.
            content[:] = b"".join(self.get(_U32.pack(number)) or empty for number in range(count))
        starts = (start for start in range(0, size * count, size) if not content.startswith(empty, start))
        return {start // size: bytes(content[start : start + size]) for start in starts}

    def items(self) -> Iterator[tuple[bytes, bytes]]:
        """Yield the keys and values of a hash map; those that change meanwhile may be missing."""
        key_size, size = self.info.key_size, self.info.value_size
        keys, values, cursor = map(ctypes.create_string_buffer, (key_size * _BATCH_SIZE, size * _BATCH_SIZE, 8))
        pointers, start, is_last = tuple(map(ctypes.addressof, (cursor, keys, values))), 0, False
        while not is_last:
            request = _BATCH.pack(start, *pointers, _BATCH_SIZE, self.descriptor, 0, 0)
            attributes = ctypes.create_string_buffer(request, len(request))
            is_last = not _call_on_element(_Command.LOOKUP_BATCH, attributes)
            start, all_keys, all_values = pointers[0], keys.raw, values.raw
            for row in range(_BATCH.unpack(attributes.raw)[4]):
                yield all_keys[row * key_size : (row + 1) * key_size], all_values[row * size : (row + 1) * size]

    def pop(self) -> bytes | None:
        """Remove and return the oldest value of a queue; None if it is empty."""
        return self._read_value(_Command.LOOKUP_AND_DELETE)

    def _read_value(self, command: _Command) -> bytes | None:
        return self._value.raw if _call_on_element(command, self._element) else None

    def set(self, key: bytes, value: bytes) -> None:
        """Write a value, replacing an existing one."""
        self._key.raw = key
        self._value.raw = value
        _call(_Command.UPDATE, self._element)

    def delete(self, key: bytes) -> None:
        """Delete a key, if it exists."""
        self._key.raw = key
        _call_on_element(_Command.DELETE, _ELEMENT.pack(self.descriptor, ctypes.addressof(self._key), 0, 0))

    def list_keys(self) -> list[bytes]:
        """Return all keys; those that change meanwhile may be missing."""
        return self.list_first_keys(self.info.max_entries)

    def list_first_keys(self, limit: int) -> list[bytes]:
        """Return at most `limit` keys."""
        keys: list[bytes] = []
        next_key = ctypes.create_string_buffer(self.info.key_size)
        current = 0
        while len(keys) < limit:
            attributes = _ELEMENT.pack(self.descriptor, current, ctypes.addressof(next_key), 0)
            if not _call_on_element(_Command.NEXT_KEY, attributes):
                break
            keys.append(next_key.raw)
            self._key.raw = next_key.raw
            current = ctypes.addressof(self._key)
        return keys

    def close(self) -> None:
        """Close the descriptor. The map exists as long as a program uses it."""
        os.close(self.descriptor)


def _get_map_info(descriptor: int) -> MapInfo:
    kind, _, key_size, value_size, max_entries, flags, name = _MAP_INFO.unpack_from(_get_object_info(descriptor, 88))
    return MapInfo(kind, key_size, value_size, max_entries, flags, name.rstrip(b"\0").decode())


def _get_object_info(descriptor: int, size: int, content: bytes = b"") -> bytes:
    buffer = ctypes.create_string_buffer(content, size)
    _call(_Command.INFO_BY_FD, _INFO_BY_FD.pack(descriptor, size, ctypes.addressof(buffer)))
    return buffer.raw


def open_map(map_id: int) -> BpfMap:
    """Open an existing map. Raises BpfError."""
    return BpfMap(_call(_Command.MAP_FD_BY_ID, _U32.pack(map_id) + bytes(8)))


def open_program(program_id: int) -> int:
    """Open a loaded program, and return its descriptor. Raises BpfError."""
    return _call(_Command.PROG_FD_BY_ID, _U32.pack(program_id) + bytes(8))


def get_program_info(descriptor: int) -> ProgramInfo:
    """Return the parameters of a loaded program. Raises BpfError."""
    ids = (ctypes.c_uint32 * _MAX_MAPS)()
    request = _PROG_INFO.pack(0, 0, bytes(8), 0, 0, 0, 0, 0, 0, _MAX_MAPS, ctypes.addressof(ids), bytes(16))
    fields = _PROG_INFO.unpack_from(_get_object_info(descriptor, 128, request))
    map_ids = tuple(ids[: min(fields[9], _MAX_MAPS)])
    return ProgramInfo(fields[11].rstrip(b"\0").decode(), fields[2], map_ids, fields[1])


class FunctionTypes(NamedTuple):
    """The descriptor of loaded BTF data, and the first instruction and the type ID of each function of a program."""

    descriptor: int
    functions: tuple[tuple[int, int], ...]


def load_btf(btf: bytes) -> int:
    """Load BTF data, and return its descriptor. Raises BpfError."""
    buffer = ctypes.create_string_buffer(btf, len(btf))
    return _call(_Command.BTF_LOAD, _BTF_LOAD.pack(ctypes.addressof(buffer), 0, len(btf), 0, 0))


def load_program(kind: int, name: str, instructions: bytes, licence: str, types: FunctionTypes | None = None) -> int:
    """Load a program (`kind` is BPF_PROG_TYPE_*); returns its descriptor. Raises BpfError."""
    code = ctypes.create_string_buffer(instructions, len(instructions))
    func_info = b"" if types is None else b"".join(_FUNCTION.pack(*function) for function in types.functions)
    functions = ctypes.create_string_buffer(func_info, len(func_info))
    licence_buffer = ctypes.create_string_buffer(licence.encode())

    btf_fields = (0, 0, 0, 0)
    if types is not None and types.functions:
        btf_fields = (types.descriptor, _FUNCTION.size, ctypes.addressof(functions), len(types.functions))

    def encode_attributes(log_address: int = 0) -> bytes:
        level, size = (1, _LOG_SIZE) if log_address else (0, 0)
        return _PROG_LOAD.pack(
            kind, len(instructions) // 8, ctypes.addressof(code), ctypes.addressof(licence_buffer), level, size,
            log_address, 0, 0, _encode_name(name), 0, 0, *btf_fields,
        )  # fmt: skip

    try:
        return _call(_Command.PROG_LOAD, encode_attributes())
    except BpfError as error:
        if error.errno == errno.EPERM:
            raise BpfError(
                error.errno, f"program {name}: {error.strerror}; loading needs CAP_BPF and CAP_NET_ADMIN"
            ) from error
        first_error = error
    log = ctypes.create_string_buffer(_LOG_SIZE)
    try:
        return _call(_Command.PROG_LOAD, encode_attributes(ctypes.addressof(log)))
    except BpfError:
        log_tail = log.value.decode(errors="replace").strip().splitlines()[-12:]
        raise BpfError(
            first_error.errno, f"program {name}: {first_error.strerror}; the verifier: {' | '.join(log_tail)}"
        ) from first_error


def query_programs(index: int, attach_type: int) -> list[int]:
    """Return the IDs of the programs at an attachment point of an interface, in order. Raises BpfError."""
    ids = (ctypes.c_uint32 * _MAX_ATTACHED)()
    request = _QUERY.pack(index, attach_type, ctypes.addressof(ids), _MAX_ATTACHED)
    attributes = ctypes.create_string_buffer(request, len(request))
    _call(_Command.PROG_QUERY, attributes)
    return list(ids[: _QUERY.unpack(attributes.raw)[3]])


def attach_program(index: int, attach_type: int, descriptor: int, replaced: int | None = None) -> None:
    """Attach a program to an interface, atomically in place of `replaced` if that is given. Raises BpfError."""
    flags = 0 if replaced is None else _F_REPLACE
    _call(_Command.PROG_ATTACH, _ATTACH.pack(index, descriptor, attach_type, flags, replaced or 0))


def attach_first_program(index: int, attach_type: int, descriptor: int) -> None:
    """Attach a program to an interface, before all others. Raises BpfError."""
    _call(_Command.PROG_ATTACH, _ATTACH.pack(index, descriptor, attach_type, _F_BEFORE, 0))


def detach_program(index: int, attach_type: int, descriptor: int) -> None:
    """Detach a program from an interface. Raises BpfError."""
    _call(_Command.PROG_DETACH, _ATTACH.pack(index, descriptor, attach_type, 0, 0))


class RunResult(NamedTuple):
    """What a program returned, and the frame as it left it."""

    verdict: int
    frame: bytes


def run_program(descriptor: int, frame: bytes) -> RunResult:
    """Run a program once on a frame that is not sent anywhere. Raises BpfError."""
    given, result = ctypes.create_string_buffer(frame, len(frame)), ctypes.create_string_buffer(len(frame) + 256)
    request = _TEST_RUN.pack(
        descriptor, 0, len(given), len(result), ctypes.addressof(given), ctypes.addressof(result), 1, 0
    )
    attributes = ctypes.create_string_buffer(request, len(request))
    _call(_Command.PROG_TEST_RUN, attributes)
    _, verdict, _, size, *_ = _TEST_RUN.unpack(attributes.raw)
    return RunResult(verdict, result.raw[:size])


def count_possible_cpus() -> int:
    """Return the number of values that a per-CPU map has for each key."""
    with open("/sys/devices/system/cpu/possible") as file:
        return int(file.read().strip().rpartition("-")[2].rpartition(",")[2]) + 1
