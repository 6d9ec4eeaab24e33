"""Stores the states of all nodes (`mesh.gossip.replication.Store`), and decides when this node's changes are published.

Important changes are published soon, figures seldom. All intervals grow with the mesh, so the number of messages that a
node receives does not. Times are seconds since the epoch.
"""

from collections.abc import Callable, Iterator

from mesh.base.names import PeerName
from mesh.base.scheduler import stretch
from mesh.gossip.replication import Update
from weave_py.monitor.entry import Entry
from weave_py.monitor.wire import AnyNews, News, Parts, Value

# Parts whose names begin like this are figures, which are sent less often.
FIGURES = "rate:"
# Of a link that was not measured yet: round-trip time, loss, rates.
NO_FIGURES: Value = (0.0, 0, 0.0, 0.0)
_PROMPT_S, _PROMPT_S_PER_PEER = 0.5, 1 / 50
_FIGURES_S, _FIGURES_S_PER_PEER = 5.0, 1.0
# Round-trip times vary always, and are not measured more often.
_TRIPS_S_PER_PEER = 4.0
# While changes follow each other within this time, the wait that grows with the mesh doubles, this many times at most:
# a node that joins a large mesh gets its links one by one.
_BURST_S, _MOST_DOUBLINGS = 15.0, 4
# The first broadcast, and further ones during a burst, wait for a time without changes, but not for ever.
_STILL_S_PER_PEER = 1 / 20
_LONGEST_S, _LONGEST_S_PER_PEER = 10.0, 1.0
# The greatest number of parts of a node; a node with a thousand links and pods has far fewer.
MAX_PARTS = 8000
# The greatest number of all nodes together; a thousand nodes with thirty pods each have 360,000.
MAX_ALL_PARTS = 500_000
# The memory of unpacked parts, of one node and of all. A usual part takes 300 to 500 bytes.
MAX_BYTES, MAX_ALL_BYTES = 4 << 20, 160 << 20
# Beyond so many, news is unpacked as it comes: the first reader must not hold up the router for long.
_MAX_PACKED_PARTS = 50_000


class Entries:
    """The state of all nodes that use the channel. `run` is this node's. `changed` is called after each update."""

    def __init__(
        self, ourself: PeerName, run: int, clock: Callable[[], float], changed: Callable[[], None] = lambda: None
    ) -> None:
        self._ourself = ourself
        self._run = run
        self._clock = clock
        self._notify = changed
        self._version = 0
        self._said = 0.0
        self._doublings = 0
        self._told: dict[str, Value] = {}
        self.own: dict[str, Value] = {}
        self.changes = 0
        # How `own` differs from `_told`, and the `changes` and version for which this was found.
        self._difference: tuple[tuple[str, ...], dict[str, Value]] = (), {}
        self._compared = 0, 0
        # How often a node's state did not fit.
        self.dropped = 0
        self.others: dict[PeerName, Entry] = {}
        # The weight of them all.
        self._weight = 0
        # The sizes at each node's last update, and their sum.
        self._sizes: dict[PeerName, int] = {}
        self._size = 0
        # When a change was last seen, and the number of changes by then.
        self._changed = 0.0, -1

    # --- this node's state ---

    def renew(self, parts: Parts) -> None:
        """Store this node's current parts."""
        if parts != self.own:
            self.own = dict(parts)
            self.changes += 1

    @property
    def figures_pause(self) -> float:
        """Seconds between two broadcasts of figures alone."""
        return _FIGURES_S + len(self.others) * _FIGURES_S_PER_PEER

    def news(self, now: float, peers: int) -> News | None:
        """The changes to publish now, if any, in a mesh with so many other nodes."""
        # The clock may have been set back.
        since = abs(now - self._said)
        if since < _PROMPT_S + peers * _PROMPT_S_PER_PEER * 2**self._doublings:
            return None
        if (self._doublings or not self._version) and self._gets_links(now, peers):
            return None
        gone, changed = self._unsaid()
        matters = any(not key.startswith(FIGURES) for key in (*changed, *gone))
        trips_alone = not gone and not any(map(self._differs, changed))
        pause = _FIGURES_S + peers * _TRIPS_S_PER_PEER * stretch(peers) if trips_alone else self.figures_pause
        if not (matters or ((changed or gone) and since >= pause)):
            return None
        self._said = now
        self._doublings = min(self._doublings + 1, _MOST_DOUBLINGS) if matters and since < _BURST_S else 0
        self._version += 1
        self._told = dict(self.own)
        return News(self._run, self._version - 1, self._version, now, changed, gone)

    def _gets_links(self, now: float, peers: int) -> bool:
        """Whether this node's state is still changing, and the last broadcast was not long ago."""
        self._said = self._said or now
        if self._changed[1] != self.changes:
            self._changed = now, self.changes
        longest = _LONGEST_S + peers * _LONGEST_S_PER_PEER
        return abs(now - self._changed[0]) < peers * _STILL_S_PER_PEER and abs(now - self._said) < longest

    def _unsaid(self) -> tuple[tuple[str, ...], dict[str, Value]]:
        """The parts that went, and those that changed, since the last broadcast of changes."""
        state = self.changes, self._version
        if self._compared != state:
            gone = tuple(key for key in self._told if key not in self.own)
            changed = {key: value for key, value in self.own.items() if self._told.get(key) != value}
            self._compared, self._difference = state, (gone, changed)
        return self._difference

    def _differs(self, key: str) -> bool:
        """Whether more than the round-trip time of these figures changed."""
        return self.own[key][1:] != self._told.get(key, NO_FIGURES)[1:]

    # --- the store ---

    def unchanged(self) -> AnyNews:
        return News(self._run, self._version, self._version, self._clock())

    def whole(self, origin: PeerName) -> AnyNews | None:
        if origin == self._ourself:
            return News(self._run, 0, self._version, self._clock(), self._told)
        entry = self.others.get(origin)
        return None if entry is None else entry.whole(self._clock())

    def apply(self, update: Update[AnyNews]) -> None:
        """Add a node's news. Beyond the limits nothing of the node is kept, until its whole state arrives again."""
        origin, news = update.version.origin, update.content
        ahead = news.clock - self._clock()
        if not update.base:
            self.drop(origin)
            self.others[origin] = Entry(news.run, news.version, ahead)
        entry = self.others.get(origin)
        if entry is None:
            return
        # Transmission time can only make a clock appear late.
        entry.version, entry.ahead = news.version, max(entry.ahead, ahead)
        self._weight -= entry.weight
        room = min(MAX_PARTS, _MAX_PACKED_PARTS - self._weight) - entry.weight
        entry.add(news, unpack=isinstance(news, News) or news.weight > room)
        self._weight += entry.weight
        self._size += entry.size - self._sizes.get(origin, 0)
        self._sizes[origin] = entry.size
        too_many = entry.weight > MAX_PARTS or self._weight > MAX_ALL_PARTS
        if too_many or entry.size > MAX_BYTES or self._size > MAX_ALL_BYTES:
            self.dropped += 1
            self.drop(origin)
        self._notify()

    def drop(self, origin: PeerName) -> None:
        if origin in self.others:
            self._weight -= self.others.pop(origin).weight
            self._size -= self._sizes.pop(origin, 0)


def under(prefix: str, parts: Parts) -> Iterator[tuple[str, Value]]:
    """Parts of one kind, by the part of their name after the prefix."""
    for key, value in parts.items():
        if key.startswith(prefix):
            yield key[len(prefix) :], value
