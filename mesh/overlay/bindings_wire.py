"""Encodes the replication messages of the channel `bindings`. Source: docs/protocol/extensions.md, "Bindings"."""

import struct
from collections.abc import Iterator, Mapping
from enum import IntEnum

from mesh.base.config import LIMITS
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip.replication import VERSION, RepairRequest, Update, Updates, Version, VersionDigest

CHANNEL = "bindings"
# MAC addresses by packed IP address.
Macs = Mapping[bytes, bytes]
# This takes the place of a MAC address when the host no longer has the IP address.
WITHDRAWN = bytes(6)
# The limits for the bindings of one host, and of all hosts.
MAX_PER_HOST, MAX_BINDINGS = 4096, 262144
_FORMAT = 1
_DIGEST = struct.Struct(">QQ")
_UPDATE = struct.Struct(">QQIIH")
_ADDRESS_SIZES = (4, 16)
# The format allows the states of all hosts in one message.
_MAX_MESSAGE_BYTES = 2 + LIMITS.peers * _UPDATE.size + MAX_BINDINGS * (1 + 16 + len(WITHDRAWN))


class _MessageKind(IntEnum):
    DIGEST = 1
    REQUEST = 2
    UPDATES = 3


class BindingCodec:
    """The wire format of the bindings (`mesh.gossip.replication.Codec`)."""

    def encode(self, message: VersionDigest | RepairRequest | Updates[Macs]) -> bytes:
        match message:
            case VersionDigest():
                kind, body = _MessageKind.DIGEST, _DIGEST.pack(*message)
            case RepairRequest(versions):
                kind, body = _MessageKind.REQUEST, b"".join(map(Version.pack, versions or ()))
            case Updates(updates):
                kind, body = _MessageKind.UPDATES, b"".join(map(_pack_update, updates))
        return bytes((_FORMAT, kind)) + body

    def decode(self, sender: PeerName, message: bytes) -> VersionDigest | RepairRequest | Updates[Macs] | None:
        try:
            wire_format, kind = struct.unpack_from("BB", message)
            if wire_format == _FORMAT and len(message) > _MAX_MESSAGE_BYTES:
                raise ProtocolError(f"a message of {len(message)} bytes is larger than all bindings")
            match kind if wire_format == _FORMAT else None:
                case _MessageKind.DIGEST:
                    return VersionDigest(*_DIGEST.unpack(message[2:]))
                case _MessageKind.REQUEST:
                    if len(message) - 2 > LIMITS.peers * VERSION.size:
                        raise ProtocolError(f"a request has more than {LIMITS.peers} versions")
                    return RepairRequest(list(map(Version._make, VERSION.iter_unpack(message[2:]))))
                case _MessageKind.UPDATES:
                    return Updates(list(_parse_updates(message, 2)))
        except struct.error:
            raise ProtocolError(f"a message of {len(message)} bytes is truncated") from None
        return None


def _pack_update(update: Update[Macs]) -> bytes:
    rows = (bytes((len(address),)) + address + mac for address, mac in update.content.items())
    return _UPDATE.pack(*update.version, update.base, len(update.content)) + b"".join(rows)


def _parse_updates(message: bytes, offset: int) -> Iterator[Update[Macs]]:
    hosts = bindings = 0
    while offset < len(message):
        host, uid, number, base, count = _UPDATE.unpack_from(message, offset)
        offset += _UPDATE.size
        hosts, bindings = hosts + 1, bindings + count
        # One update may withdraw all bindings of its host and add as many.
        if count > 2 * MAX_PER_HOST or bindings > MAX_BINDINGS or hosts > LIMITS.peers:
            raise ProtocolError(f"{bindings} bindings of {hosts} hosts in one message exceed the limits")
        macs = {}
        for _ in range(count):
            (size,) = struct.unpack_from("B", message, offset)
            address, mac = struct.unpack_from(f"{size}s6s", message, offset + 1)
            if size not in _ADDRESS_SIZES or mac[0] & 1:
                raise ProtocolError(f"{address[:16].hex()} at {mac.hex(':')} is not a valid binding")
            macs[address] = mac
            offset += 1 + size + len(mac)
        yield Update(Version(host, uid, number), base, macs)
