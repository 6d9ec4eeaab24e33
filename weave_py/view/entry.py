"""The state of another node. Most routers are never asked for the view, so news stays packed until somebody reads."""

from collections.abc import Iterator
from dataclasses import dataclass, field
from functools import reduce

from weave_py.view import wire
from weave_py.view.wire import AnyNews, News, Parts

# So many packed messages are merged into one.
_MAX_UNREAD = 8


@dataclass(slots=True)
class Entry:
    """A node during one run. `ahead`: how many seconds its clock is ahead of this node's.

    `weight`: at least the number of its parts. `size`: the bytes of memory of those that are unpacked.
    """

    run: int
    version: int
    ahead: float
    weight: int = 0
    size: int = 0
    _parts: Parts = field(default_factory=dict)
    _unread: list[bytes] = field(default_factory=list)

    @property
    def parts(self) -> Parts:
        """The node's parts. Messages that turn out to be malformed change nothing."""
        unread, self._unread = self._unread, []
        for news in _decode_all(unread):
            self._apply(news)
        return self._parts

    def _apply(self, news: News) -> None:
        before, self._parts = self._parts, _applied(self._parts, news)
        touched = {*news.changed, *news.gone}
        self.size += wire.measure_parts(self._parts, touched) - wire.measure_parts(before, touched)

    def add(self, news: AnyNews, *, unpack: bool) -> None:
        """Take changes. With `unpack`, `weight` becomes exact."""
        if isinstance(news, News):
            self._parts = self.parts
            self._apply(news)
        else:
            self._unread.append(news.message)
            self.weight += news.weight
        if unpack or self._parts:
            self.weight = len(self.parts)
        elif len(self._unread) >= _MAX_UNREAD:
            self._repack()

    def _repack(self) -> None:
        self.weight = len(self.parts)
        whole = wire.skim(wire.encode(News(self.run, 0, self.version, 0.0, self.parts)))
        if whole is not None:
            self._parts, self._unread, self.weight, self.size = {}, [whole.message], whole.weight, 0

    def whole(self, now: float) -> News:
        """The whole state, with the node's clock at our time `now`. The stored messages stay packed."""
        parts = reduce(_applied, _decode_all(self._unread), self._parts)
        return News(self.run, 0, self.version, max(0.0, now + self.ahead), parts)


def _decode_all(messages: list[bytes]) -> Iterator[News]:
    return (news for news in map(wire.decode, messages) if isinstance(news, News))


def _applied(parts: Parts, news: News) -> Parts:
    """A new map, since a thread may be reading the old one."""
    if not news.gone:
        return {**parts, **news.changed}
    # A copy would keep the slots of the parts that are gone.
    gone = set(news.gone)
    return {**{key: value for key, value in parts.items() if key not in gone}, **news.changed}
