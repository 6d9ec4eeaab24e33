"""Encodes the messages of `mesh.gossip.replication` for the channel `view`. Sans-IO.

A node's own updates and requests use the messages of `wire`. Digests and relayed states of other nodes have
format bytes of their own. Source: docs/protocol/extensions.md, "View".
"""

import struct
from collections.abc import Iterator

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip.replication import UPDATES_PER_MESSAGE, RepairRequest, Update, Updates, Version, VersionDigest
from weave_py.router.monitor import wire
from weave_py.router.monitor.store import MAX_FIELDS, MAX_MESSAGES
from weave_py.router.monitor.wire import AnyUpdate, PackedUpdate, StateRequest, StateUpdate

_DIGEST_FORMAT, _STATES_FORMAT = b"\2", b"\3"
_DIGEST = struct.Struct(">QQ")
# The header of a relayed state: the origin, its clock in milliseconds, and the length of its message.
_RECORD = struct.Struct(">QQI")
_MAX_RECORDS = UPDATES_PER_MESSAGE * MAX_MESSAGES
# Records beyond this weight are ignored, since a few bytes can take long to decompress. The next answer repeats them.
_MAX_WEIGHT = UPDATES_PER_MESSAGE * MAX_FIELDS
_MAX_NUMBER = (1 << 32) - 1


class MonitorCodec:
    """The `mesh.gossip.replication.Codec` of the node `ourself`."""

    def __init__(self, ourself: PeerName) -> None:
        self._ourself = ourself

    def encode(self, message: VersionDigest | RepairRequest | Updates[AnyUpdate]) -> bytes:
        match message:
            case VersionDigest():
                return _DIGEST_FORMAT + _DIGEST.pack(*message)
            case RepairRequest(versions):
                return wire.encode(StateRequest(None if versions is None else tuple(versions)))
            case Updates([update]) if update.version.origin == self._ourself:
                return _encode_update(update.content)[-1]
        records = (
            _RECORD.pack(update.version.origin, round(update.content.clock * 1000), len(body)) + body
            for update in message.updates
            for body in _encode_update(update.content)
        )
        return _STATES_FORMAT + b"".join(records)

    def decode(self, sender: PeerName, message: bytes) -> VersionDigest | RepairRequest | Updates[AnyUpdate] | None:
        try:
            if message[:1] == _DIGEST_FORMAT:
                return VersionDigest(*_DIGEST.unpack(message[1:]))
            if message[:1] == _STATES_FORMAT:
                return Updates(list(_decode_states(message)))
        except struct.error:
            raise ProtocolError(f"a message of {len(message)} bytes is truncated") from None
        match wire.peek_update(message) or wire.decode(message):
            case StateUpdate() | PackedUpdate() as content:
                return Updates(_as_updates(sender, content))
            case StateRequest(None):
                return RepairRequest(None)
            case StateRequest(versions):
                return RepairRequest([Version._make(version) for version in versions or ()])
        return None


def _encode_update(content: AnyUpdate) -> tuple[bytes, ...]:
    return (*content.earlier, content.message) if isinstance(content, PackedUpdate) else (wire.encode(content),)


def _decode_states(message: bytes) -> Iterator[Update[AnyUpdate]]:
    records: list[tuple[PeerName, float, bytes]] = []
    offset, weight = len(_STATES_FORMAT), 0
    while offset < len(message):
        if len(records) == _MAX_RECORDS:
            raise ProtocolError(f"an answer has more than {_MAX_RECORDS} records")
        origin, clock_ms, length = _RECORD.unpack_from(message, offset)
        records.append((origin, clock_ms / 1000, struct.unpack_from(f"{length}s", message, offset + _RECORD.size)[0]))
        offset += _RECORD.size + length
    for origin, clock, body in records:
        content = wire.peek_update(body)
        weight += MAX_FIELDS if content is None else content.weight
        if weight > _MAX_WEIGHT:
            return
        if content is not None and clock < wire.MAX_SECONDS:
            yield from _as_updates(origin, content._replace(clock=clock))


def _as_updates(origin: PeerName, content: AnyUpdate) -> list[Update[AnyUpdate]]:
    """Wrap an update for replication. It is dropped if its version number does not fit into 32 bits."""
    version = Version(origin, content.incarnation, content.version)
    return [Update(version, content.base, content)] if content.version <= _MAX_NUMBER else []
