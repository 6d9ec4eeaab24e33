"""The messages of `mesh.gossip.replication` on the channel `view` (`mesh.gossip.replication.Codec`).

A node's own updates and requests are the `News` and `Want` of `wire`, which a41a6b5 reads. Digests and the states of
other nodes have formats that it ignores. Source: docs/protocol/extensions.md, "View".
"""

import struct
from collections.abc import Iterator
from dataclasses import replace

from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.gossip.replication import UPDATES_PER_MESSAGE, Digest, Request, Update, Updates, Version
from weave_py.monitor import wire
from weave_py.monitor.entries import MAX_PARTS
from weave_py.monitor.entry import MAX_MESSAGES
from weave_py.monitor.wire import AnyNews, News, PackedNews, Want

_DIGEST_FORMAT, _STATES_FORMAT = b"\2", b"\3"
_DIGEST = struct.Struct(">QQ")
# The origin, its clock in milliseconds, and the length of its message.
_RECORD = struct.Struct(">QQI")
_MAX_RECORDS = UPDATES_PER_MESSAGE * MAX_MESSAGES
# Further records are ignored, since a few bytes can take long to decompress. The next answer has them again.
_MAX_WEIGHT = UPDATES_PER_MESSAGE * MAX_PARTS
_MAX_NUMBER = (1 << 32) - 1


class ViewCodec:
    """The codec of the node `ourself`."""

    def __init__(self, ourself: PeerName) -> None:
        self._ourself = ourself

    def encode(self, message: Digest | Request | Updates[AnyNews]) -> bytes:
        match message:
            case Digest():
                return _DIGEST_FORMAT + _DIGEST.pack(*message)
            case Request(versions):
                return wire.encode(Want(None if versions is None else tuple(versions)))
            case Updates([update]) if update.version.origin == self._ourself:
                return _encode_news(update.content)[-1]
        records = (
            _RECORD.pack(update.version.origin, round(update.content.clock * 1000), len(body)) + body
            for update in message.updates
            for body in _encode_news(update.content)
        )
        return _STATES_FORMAT + b"".join(records)

    def decode(self, sender: PeerName, message: bytes) -> Digest | Request | Updates[AnyNews] | None:
        try:
            if message[:1] == _DIGEST_FORMAT:
                return Digest(*_DIGEST.unpack(message[1:]))
            if message[:1] == _STATES_FORMAT:
                return Updates(list(_decode_states(message)))
        except struct.error:
            raise ProtocolError(f"a message of {len(message)} bytes is truncated") from None
        match wire.skim(message) or wire.decode(message):
            case News() | PackedNews() as news:
                return Updates(_as_updates(sender, news))
            case Want(None):
                return Request(None)
            case Want(versions):
                return Request([Version(PeerName(origin), run, number) for origin, run, number in versions or ()])
        return None


def _encode_news(news: AnyNews) -> tuple[bytes, ...]:
    return (*news.earlier, news.message) if isinstance(news, PackedNews) else (wire.encode(news),)


def _decode_states(message: bytes) -> Iterator[Update[AnyNews]]:
    records: list[tuple[PeerName, float, bytes]] = []
    at, weight = len(_STATES_FORMAT), 0
    while at < len(message):
        if len(records) == _MAX_RECORDS:
            raise ProtocolError(f"an answer has more than {_MAX_RECORDS} records")
        origin, clock_ms, length = _RECORD.unpack_from(message, at)
        records.append((origin, clock_ms / 1000, struct.unpack_from(f"{length}s", message, at + _RECORD.size)[0]))
        at += _RECORD.size + length
    for origin, clock, body in records:
        news = wire.skim(body)
        weight += MAX_PARTS if news is None else news.weight
        if weight > _MAX_WEIGHT:
            return
        if news is not None and clock < wire.MAX_SECONDS:
            yield from _as_updates(origin, replace(news, clock=clock))


def _as_updates(origin: PeerName, news: AnyNews) -> list[Update[AnyNews]]:
    """The update in news; none if its number does not fit into a version."""
    return [Update(Version(origin, news.run, news.version), news.base, news)] if news.version <= _MAX_NUMBER else []
