"""Messages of the gossip channel `bindings`. Source: docs/protocol/extensions.md, "Bindings"."""

import struct
from collections.abc import Iterator, Mapping
from enum import IntEnum
from typing import NamedTuple

from mesh.errors import ProtocolError
from mesh.names import PeerName

# In place of a MAC address: the host no longer has the IP address.
WITHDRAWN = bytes(6)
_FORMAT = 1
_DIGEST = struct.Struct(">QQ")
_VERSION = struct.Struct(">QQI")
_UPDATE = struct.Struct(">QQIIH")
_ADDRESS_SIZES = (4, 16)


class _Kind(IntEnum):
    DIGEST = 1
    REQUEST = 2
    UPDATES = 3


class Version(NamedTuple):
    """A state of a host's bindings: the UID of its router's run, and the number of changes in that run."""

    host: PeerName
    uid: int
    number: int

    def pack(self) -> bytes:
        return _VERSION.pack(*self)


class Update(NamedTuple):
    """What leads from the version with the number `base` to `version`; base 0 is no binding at all.

    `macs`: MAC addresses by packed IP address.
    """

    version: Version
    base: int
    macs: Mapping[bytes, bytes]


class Digest(NamedTuple):
    """64 bits that stand for all versions that the sender has."""

    sender: PeerName
    value: int


class Request(NamedTuple):
    """Asks for all bindings that are newer than these."""

    versions: list[Version]


class Updates(NamedTuple):
    """A host's change, or the answer to a request."""

    updates: list[Update]


Message = Digest | Request | Updates


def encode(message: Message) -> bytes:
    match message:
        case Digest():
            kind, body = _Kind.DIGEST, _DIGEST.pack(*message)
        case Request(versions):
            kind, body = _Kind.REQUEST, b"".join(map(Version.pack, versions))
        case Updates(updates):
            kind, body = _Kind.UPDATES, b"".join(map(_packed, updates))
    return bytes((_FORMAT, kind)) + body


def _packed(update: Update) -> bytes:
    rows = (bytes((len(address),)) + address + mac for address, mac in update.macs.items())
    return _UPDATE.pack(*update.version, update.base, len(update.macs)) + b"".join(rows)


def decode(data: bytes) -> Message | None:
    """A message; None if it is of a later format or kind. Raises ProtocolError."""
    try:
        form, kind = struct.unpack_from("BB", data)
        match kind if form == _FORMAT else None:
            case _Kind.DIGEST:
                return Digest(*_DIGEST.unpack(data[2:]))
            case _Kind.REQUEST:
                return Request(list(map(Version._make, _VERSION.iter_unpack(data[2:]))))
            case _Kind.UPDATES:
                return Updates(list(_updates(data, 2)))
    except struct.error:
        raise ProtocolError(f"a message of {len(data)} bytes is cut short") from None
    return None


def _updates(data: bytes, at: int) -> Iterator[Update]:
    while at < len(data):
        host, uid, number, base, count = _UPDATE.unpack_from(data, at)
        at += _UPDATE.size
        macs = {}
        for _ in range(count):
            (size,) = struct.unpack_from("B", data, at)
            address, mac = struct.unpack_from(f"{size}s6s", data, at + 1)
            if size not in _ADDRESS_SIZES or mac[0] & 1:
                raise ProtocolError(f"{address[:16].hex()} at {mac.hex(':')} is no address of an interface")
            macs[address] = mac
            at += 1 + size + len(mac)
        yield Update(Version(host, uid, number), base, macs)
