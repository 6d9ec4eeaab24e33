"""The state of another node, as the messages that it sent.

Most routers are never asked for the view, so the messages are unpacked only when somebody reads the state. Peers that
request the state get the same messages.
"""

from dataclasses import dataclass, field

from weave_py.monitor import wire
from weave_py.monitor.wire import AnyNews, News, PackedNews, Parts

# So many packed messages are merged into one.
MAX_MESSAGES = 8


@dataclass(slots=True)
class Entry:
    """A node during one run. `ahead`: how many seconds its clock is ahead of this node's.

    `weight`: at least the number of its parts.
    """

    run: int
    version: int
    ahead: float
    weight: int = 0
    _parts: Parts = field(default_factory=dict)
    _parts_bytes: int = 0
    # The messages that are not in `_parts` yet.
    _unread: list[bytes] = field(default_factory=list)
    # A whole state and all later changes; None if they must be made anew from `_parts`.
    _messages: list[bytes] | None = field(default_factory=list)

    @property
    def size(self) -> int:
        """The bytes of memory of the messages, and of the parts that are unpacked."""
        return self._parts_bytes + sum(map(len, self._messages or ()))

    @property
    def parts(self) -> Parts:
        """The node's parts. Messages that turn out to be malformed change nothing."""
        unread, self._unread = self._unread, []
        for news in map(wire.decode, unread):
            if isinstance(news, News):
                self._apply(news)
        return self._parts

    def _apply(self, news: News) -> None:
        before, self._parts = self._parts, _applied(self._parts, news)
        touched = {*news.changed, *news.gone}
        self._parts_bytes += wire.measure_parts(self._parts, touched) - wire.measure_parts(before, touched)

    def add(self, news: AnyNews, *, unpack: bool) -> None:
        """Take changes. With `unpack`, `weight` becomes exact."""
        if isinstance(news, News):
            self._parts, self._messages = self.parts, None
            self._apply(news)
        else:
            self._unread.append(news.message)
            self.weight += news.weight
            fits = self._messages is not None and len(self._messages) < MAX_MESSAGES - 1
            self._messages = [*(self._messages or ()), news.message] if fits else None
        if unpack or self._parts:
            self.weight = len(self.parts)
        elif self._messages is None:
            self.weight = len(self.parts)
            whole = wire.skim(self._repack()[0])
            if whole is not None:
                self._parts, self._parts_bytes, self._unread, self.weight = {}, 0, [whole.message], whole.weight

    def _repack(self) -> list[bytes]:
        self._messages = [wire.encode(News(self.run, 0, self.version, 0.0, self.parts))]
        return self._messages

    def whole(self, now: float) -> PackedNews:
        """The whole state, with the node's clock at our time `now`."""
        *earlier, last = self._messages or self._repack()
        return PackedNews(self.run, 0, self.version, max(0.0, now + self.ahead), last, self.weight, tuple(earlier))


def _applied(parts: Parts, news: News) -> Parts:
    """A new map, since a thread may be reading the old one."""
    if not news.gone:
        return {**parts, **news.changed}
    gone = set(news.gone)
    return {**{key: value for key, value in parts.items() if key not in gone}, **news.changed}
