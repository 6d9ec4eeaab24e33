"""Attaches programs to an interface by clsact: `ingress` for arriving packets, `egress` for leaving ones.

A program is replaced in one step, so no packet passes without. It stays when its owner ends and is found again by its
id. Each direction has places for two programs; the first may pass a packet on to the second. This is written without a
netlink library, since importing one takes longer than the rest of a router's start.
Source: tc-bpf(8), <linux/pkt_cls.h>, rtnetlink(7).
"""

import contextlib
import os
import socket
import struct
import sys
from collections.abc import Iterator, Mapping

PARENTS = {"ingress": 0xFFFFFFF2, "egress": 0xFFFFFFF3}
_CLSACT, _CLSACT_HANDLE = 0xFFFFFFF1, 0xFFFF0000
FIRST, SECOND = 1, 2
_EVERY_PROTOCOL = 0x0003
_SET_LINK, _NEW_DISCIPLINE, _NEW_FILTER, _DEL_FILTER, _GET_FILTER, _ERROR, _DONE = 19, 36, 44, 45, 46, 2, 3
_GET_LINK, _DEL_DISCIPLINE = 18, 37
_REQUEST, _ACK, _DUMP, _REPLACE, _EXCL, _CREATE = 0x1, 0x4, 0x300, 0x100, 0x200, 0x400
_HEADER = struct.Struct("=IHHII")
_MESSAGE = struct.Struct("=B3xiIII")
_LINK = struct.Struct("=BxHiII")
_ATTRIBUTE = struct.Struct("=HH")
_U32 = struct.Struct("=I")
_UP = 0x1
_KIND, _OPTIONS = 1, 2
_CLASS, _DESCRIPTOR, _NAME, _FLAGS, _PROGRAM = 3, 6, 7, 8, 11
_DIRECT_ACTION = 1
_TYPE_MASK = 0x3FFF
_TIMEOUT_S = 5


class AttachError(OSError):
    """The kernel does not accept a program on an interface."""


def attach(index: int, programs: Mapping[str, int], place: int = FIRST, name: str = "") -> None:
    """Run these programs (by direction: descriptors) on an interface, replacing those at this place.

    Raises AttachError.

    `name`: shown by `tc filter show`, by default the direction.
    """
    try:
        body = _MESSAGE.pack(0, index, _CLSACT_HANDLE, _CLSACT, 0) + _attribute(_KIND, b"clsact\0")
        with contextlib.suppress(FileExistsError):
            _ask(_NEW_DISCIPLINE, _ACK | _CREATE | _EXCL, body)
        for direction, descriptor in programs.items():
            info = place << 16 | socket.htons(_EVERY_PROTOCOL)
            options = _attribute(_CLASS, _U32.pack(1)) + _attribute(_DESCRIPTOR, _U32.pack(descriptor))
            options += _attribute(_NAME, (name or direction).encode() + b"\0")
            options += _attribute(_FLAGS, _U32.pack(_DIRECT_ACTION))
            body = _MESSAGE.pack(0, index, 1, PARENTS[direction], info)
            body += _attribute(_KIND, b"bpf\0") + _attribute(_OPTIONS, options)
            _ask(_NEW_FILTER, _ACK | _CREATE | _REPLACE, body)
    except OSError as error:
        raise AttachError(error.errno, error.strerror) from error


def attached(index: int) -> list[int]:
    """The ids of the programs on an interface. Raises OSError."""
    return [number for parent in PARENTS.values() for _, number in _programs(index, parent)]


def program_at(index: int, direction: str, place: int) -> int | None:
    """The id of the program at this place; None if there is none. Raises OSError."""
    return next((number for where, number in _programs(index, PARENTS[direction]) if where == place), None)


def detach(index: int, direction: str, place: int) -> None:
    """Remove the program at this place. Raises OSError."""
    _ask(_DEL_FILTER, _ACK, _MESSAGE.pack(0, index, 0, PARENTS[direction], place << 16))


def remove_discipline(index: int) -> None:
    """Remove the clsact or ingress discipline of an interface, with all its filters. Raises OSError."""
    _ask(_DEL_DISCIPLINE, _ACK, _MESSAGE.pack(0, index, 0, _CLSACT, 0))


def is_up(index: int) -> bool:
    """Whether the interface is set up. Raises OSError."""
    _, message = _ask(_GET_LINK, _ACK, _LINK.pack(0, 0, index, 0, 0))[0]
    return bool(_LINK.unpack_from(message)[3] & _UP)


def set_up(index: int) -> None:
    """Set the interface up, after its programs were attached. Raises OSError."""
    _ask(_SET_LINK, _ACK, _LINK.pack(0, 0, index, _UP, _UP))


def _programs(index: int, parent: int) -> Iterator[tuple[int, int]]:
    """(place, id) of each program."""
    for kind, message in _ask(_GET_FILTER, _DUMP, _MESSAGE.pack(0, index, 0, parent, 0)):
        attributes = _attributes(message[_MESSAGE.size :])
        if kind == _NEW_FILTER and attributes.get(_KIND, b"").rstrip(b"\0") == b"bpf":
            number = _attributes(attributes.get(_OPTIONS, b"")).get(_PROGRAM)
            if number is not None:
                yield _MESSAGE.unpack_from(message)[4] >> 16, int.from_bytes(number, sys.byteorder)


def _ask(kind: int, flags: int, body: bytes) -> list[tuple[int, bytes]]:
    """Send a request; yields (kind, message) of each answer."""
    found: list[tuple[int, bytes]] = []
    with socket.socket(socket.AF_NETLINK, socket.SOCK_RAW, socket.NETLINK_ROUTE) as sock:
        sock.settimeout(_TIMEOUT_S)
        sock.bind((0, 0))
        sock.send(_HEADER.pack(_HEADER.size + len(body), kind, flags | _REQUEST, 1, 0) + body)
        while True:
            data = sock.recv(1 << 16)
            while data:
                length, answer, *_ = _HEADER.unpack_from(data)
                message, data = data[_HEADER.size : length], data[(length + 3) & ~3 :]
                # The last message of a listing carries its error as well.
                if answer in (_ERROR, _DONE):
                    code = -int(struct.unpack_from("=i", message)[0])
                    if code > 0:
                        raise OSError(code, os.strerror(code))
                    return found
                found.append((answer, message))


def _attribute(kind: int, payload: bytes) -> bytes:
    size = _ATTRIBUTE.size + len(payload)
    return _ATTRIBUTE.pack(size, kind) + payload + bytes(-size % 4)


def _attributes(data: bytes) -> dict[int, bytes]:
    found: dict[int, bytes] = {}
    while len(data) >= _ATTRIBUTE.size:
        length, kind = _ATTRIBUTE.unpack_from(data)
        found[kind & _TYPE_MASK] = data[_ATTRIBUTE.size : length]
        data = data[(max(length, _ATTRIBUTE.size) + 3) & ~3 :]
    return found
