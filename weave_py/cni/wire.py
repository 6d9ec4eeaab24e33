"""Messages between the CNI plugin and the router, on the unix socket and in the files of stored releases.

A request is a header, the variables CNI_* with a zero byte after each, and the network configuration. The descriptor of
the pod's namespace is attached to its first byte. An answer is a header, standard output, and text for standard error.
Numbers are in host byte order, as both sides run on one machine. The plugin's side is `courier.c`.
"""

import os
import struct
from collections.abc import Mapping
from enum import IntEnum
from typing import NamedTuple

# No HTTP request begins with a zero byte, so one socket serves both.
MAGIC = b"\0CNI"
_VERSION = 1
_HEADER = struct.Struct("=4sHHiII")
_ANSWER = struct.Struct("=III")
HEADER_SIZE = _HEADER.size
MAX_ENVIRONMENT_BYTES = 64 << 10
MAX_INPUT_BYTES = 1 << 20
MAX_REQUEST = HEADER_SIZE + MAX_ENVIRONMENT_BYTES + MAX_INPUT_BYTES
MAX_ANSWER_BYTES = 1 << 20
_NO_NAMESPACE = -1
_FNV_OFFSET, _FNV_PRIME = 0xCBF29CE484222325, 0x100000001B3


class WireError(Exception):
    """Malformed bytes."""


class Role(IntEnum):
    """The name under which the plugin was called."""

    NET = 0
    IPAM = 1


class Request(NamedTuple):
    """One call of the plugin. `namespace`: the attached descriptor, or None.

    `obstacle`: why the pod's namespace could not be opened; empty if it was, or if none was named.
    """

    role: Role
    environment: Mapping[str, str]
    configuration: bytes
    namespace: int | None = None
    obstacle: str = ""

    def variable(self, name: str) -> str:
        """The value of a variable; empty if it is not set."""
        return self.environment.get(f"CNI_{name}", "")


class Answer(NamedTuple):
    """The plugin's output and exit code."""

    output: bytes = b""
    notes: tuple[str, ...] = ()
    status: int = 0

    def encode(self) -> bytes:
        """Encode the answer, cut to the plugin's limit."""
        output = self.output[:MAX_ANSWER_BYTES]
        notes = "".join(f"weave-cni: {note}\n" for note in self.notes).encode()[:MAX_ANSWER_BYTES]
        return _ANSWER.pack(self.status, len(output), len(notes)) + output + notes


def decode_answer(data: bytes) -> tuple[int, bytes, bytes]:
    """Decode an answer: exit code, output and notes. Raises WireError."""
    if len(data) < _ANSWER.size:
        raise WireError("the answer is truncated")
    status, output, notes = _ANSWER.unpack_from(data)
    body = data[_ANSWER.size :]
    if len(body) != output + notes:
        raise WireError("an answer has another size than it says")
    return status, body[:output], body[output:]


def request_size(header: bytes) -> int:
    """The size of the whole request with this header. Raises WireError."""
    magic, version, role, _, environment, configuration = _HEADER.unpack(header)
    if magic != MAGIC or version != _VERSION:
        raise WireError(f"not a request of the CNI plugin, or not of version {_VERSION}")
    if role not in (Role.NET, Role.IPAM):
        raise WireError(f"no role {role}")
    if environment > MAX_ENVIRONMENT_BYTES or configuration > MAX_INPUT_BYTES:
        raise WireError("a request is too long")
    return int(HEADER_SIZE + environment + configuration)


def decode_request(data: bytes, namespace: int | None = None) -> Request:
    """Decode a whole request. Raises WireError."""
    if len(data) < HEADER_SIZE or len(data) != request_size(data[:HEADER_SIZE]):
        raise WireError("a request has another size than it says")
    _, _, role, error, size, _ = _HEADER.unpack_from(data)
    body = data[HEADER_SIZE : HEADER_SIZE + size]
    if body and not body.endswith(b"\0"):
        raise WireError("the request's variables are truncated")
    environment = {}
    for entry in body.split(b"\0")[:-1]:
        name, equals, value = entry.decode(errors="replace").partition("=")
        if not equals:
            raise WireError("a variable without a value")
        environment[name] = value
    obstacle = os.strerror(error).lower() if error > 0 else ""
    return Request(Role(role), environment, data[HEADER_SIZE + size :], namespace, obstacle)


def encode_request(request: Request) -> bytes:
    """Encode a request like the plugin, without a namespace."""
    body = b"".join(f"{name}={value}\0".encode() for name, value in request.environment.items())
    sizes = (len(body), len(request.configuration))
    return _HEADER.pack(MAGIC, _VERSION, request.role, _NO_NAMESPACE, *sizes) + body + request.configuration


def spool_name(role: Role, container: str, interface: str) -> str:
    """The file name for the release of an interface: FNV-1a of 64 bits, as the plugin computes it."""
    value = _FNV_OFFSET
    for part in (f"weave-{role.name.lower()}", container, interface):
        for byte in part.encode() + b"\0":
            value = (value ^ byte) * _FNV_PRIME & 0xFFFFFFFFFFFFFFFF
    return f"{value:016x}"
