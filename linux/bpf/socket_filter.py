"""Socket filters: a socket receives only what a small program accepts. Source: linux/filter.h."""

import ctypes
import socket
import struct
from collections.abc import Sequence

_SO_ATTACH_FILTER, _SO_ATTACH_BPF = 26, 50
# A classic BPF instruction: code, jump if true, jump if false, operand.
Instruction = tuple[int, int, int, int]


def attach(sock: socket.socket, program: Sequence[Instruction]) -> None:
    """Attach a classic BPF program to a socket. Raises OSError."""
    code = ctypes.create_string_buffer(b"".join(struct.pack("=HBBI", *instruction) for instruction in program))
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_FILTER, struct.pack("@HP", len(program), ctypes.addressof(code)))


def attach_ebpf(sock: socket.socket, program: int) -> None:
    """Attach a loaded eBPF program, given by its descriptor. Raises OSError."""
    sock.setsockopt(socket.SOL_SOCKET, _SO_ATTACH_BPF, program)
