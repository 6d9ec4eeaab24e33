"""The messages of `mesh.replication` on the channel `view` (`mesh.replication.Codec`).

A node's own updates and requests are the `News` and `Want` of `wire`, which a41a6b5 reads. Digests and the states of
other nodes have formats that it ignores. Source: docs/protocol/extensions.md, "View".
"""

import struct
from collections.abc import Iterator

from mesh.errors import ProtocolError
from mesh.names import PeerName
from mesh.replication import UPDATES_PER_MESSAGE, Digest, Request, Update, Updates, Version
from weave_py.view import wire
from weave_py.view.wire import AnyNews, News, PackedNews, Want

_DIGEST_FORMAT, _STATES_FORMAT = b"\2", b"\3"
_DIGEST = struct.Struct(">QQ")
# The origin, and the length of its news.
_STATE = struct.Struct(">QI")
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
                return _encode_news(update.content)
        states = ((update.version.origin, _encode_news(update.content)) for update in message.updates)
        return _STATES_FORMAT + b"".join(_STATE.pack(origin, len(news)) + news for origin, news in states)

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


def _encode_news(news: AnyNews) -> bytes:
    return news.message if isinstance(news, PackedNews) else wire.encode(news)


def _decode_states(message: bytes) -> Iterator[Update[AnyNews]]:
    at = len(_STATES_FORMAT)
    bodies: list[tuple[PeerName, bytes]] = []
    while at < len(message):
        if len(bodies) == UPDATES_PER_MESSAGE:
            raise ProtocolError(f"a message has the states of more than {UPDATES_PER_MESSAGE} nodes")
        origin, length = _STATE.unpack_from(message, at)
        (body,) = struct.unpack_from(f"{length}s", message, at + _STATE.size)
        at += _STATE.size + length
        bodies.append((origin, body))
    for origin, body in bodies:
        news = wire.skim(body) or wire.decode(body)
        if isinstance(news, News | PackedNews):
            yield from _as_updates(origin, news)


def _as_updates(origin: PeerName, news: AnyNews) -> list[Update[AnyNews]]:
    """The update in news; none if its number does not fit into a version."""
    return [Update(Version(origin, news.run, news.version), news.base, news)] if news.version <= _MAX_NUMBER else []
