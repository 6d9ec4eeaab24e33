"""Stores the states of all nodes, and decides when to send this node's state to which nodes. Pure functions of time.

A node broadcasts changes: important ones soon, figures seldom. At intervals it broadcasts the number of its version. A
node that missed a change asks for the whole state. All intervals grow with the mesh, so the number of messages that a
node receives does not. Times are seconds since the epoch.
"""

from collections.abc import Collection, Iterator

from mesh.names import PeerName
from mesh.scheduler import stretch
from weave_py.view.entry import Entry
from weave_py.view.wire import News, PackedNews, Parts, Value, Want

# Parts whose names begin like this are figures, which are sent less often.
FIGURES = "rate:"
# Of a link that was not measured yet: round-trip time, loss, rates.
NO_FIGURES: Value = (0.0, 0, 0.0, 0.0)
_PROMPT_S, _PROMPT_S_PER_PEER = 0.5, 1 / 50
_FIGURES_S, _FIGURES_S_PER_PEER = 5.0, 1.0
# Round-trip times vary always, and are not measured more often.
_TRIPS_S_PER_PEER = 4.0
_ALIVE_S, _ALIVE_S_PER_PEER = 30.0, 3.0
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
# Beyond so many, news is unpacked as it comes: the first reader must not hold up the router for long.
_MAX_PACKED_PARTS = 50_000
# Seconds between two requests for the whole state of one node.
_ASK_AGAIN_S = 10.0


class Entries:
    """The state of all nodes that use the channel. `run` is this node's."""

    def __init__(self, run: int) -> None:
        self._run = run
        self._version = 0
        self._said = 0.0
        self._doublings = 0
        # Whether a broadcast has followed the last important change, so that nodes that missed it have asked.
        self._repeated = False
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
        self._asked: dict[PeerName, float] = {}
        # Nodes that joined and may not have this node's state yet, and since when.
        self._newcomers: dict[PeerName, float] = {}
        # When this node's whole state was broadcast, and the nodes that were in the mesh then.
        self._whole_at = 0.0
        self._reached: set[PeerName] = set()
        self._names: Collection[PeerName] = ()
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

    def news(self, now: float) -> News | None:
        """The broadcast that is due now, if any."""
        peers = len(self.others)
        since = now - self._said
        if since < _PROMPT_S + peers * _PROMPT_S_PER_PEER * 2**self._doublings:
            return None
        # Most nodes lack the earlier changes, and would ask for them.
        unknown = 2 * len(self._reached) < len(self._names)
        if (self._doublings or unknown or not self._version) and self._gets_links(now):
            return None
        gone, changed = self._unsaid()
        matters = any(not key.startswith(FIGURES) for key in (*changed, *gone))
        trips_alone = not gone and not any(map(self._differs, changed))
        calm = stretch(peers) if self._repeated else 1
        pause = _FIGURES_S + peers * _TRIPS_S_PER_PEER * calm if trips_alone else self.figures_pause
        news = matters or (bool(changed or gone) and since >= pause)
        if not news and since < _ALIVE_S + peers * _ALIVE_S_PER_PEER * calm:
            return None
        self._repeated = not matters
        news = news or bool(changed)
        self._said = now
        self._doublings = min(self._doublings + 1, _MOST_DOUBLINGS) if matters and since < _BURST_S else 0
        if not news:
            return News(self._run, self._version, self._version, now)
        base, self._version = self._version, self._version + 1
        self._told = dict(self.own)
        if unknown:
            base, changed, gone = 0, self._told, ()
        if not base:
            self._whole_at, self._reached = now, set(self._names)
        return News(self._run, base, self._version, now, changed, gone)

    def _gets_links(self, now: float) -> bool:
        """Whether this node's state is still changing, and the last broadcast was not long ago."""
        self._said = self._said or now
        if self._changed[1] != self.changes:
            self._changed = now, self.changes
        peers = len(self._names)
        longest = _LONGEST_S + peers * _LONGEST_S_PER_PEER
        return now - self._changed[0] < peers * _STILL_S_PER_PEER and now - self._said < longest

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

    def whole(self, now: float) -> News | None:
        """The whole state as broadcast so far; None before the first broadcast."""
        return News(self._run, 0, self._version, now, dict(self._told)) if self._version else None

    def welcome(self, now: float) -> list[PeerName]:
        """Nodes that joined after the last complete broadcast, and get the whole state now."""
        if not self._version:
            return []
        # In a large mesh, nodes send their states to a new one at different times.
        wait = len(self.others) * _PROMPT_S_PER_PEER
        due = [name for name, came in self._newcomers.items() if now - came >= wait]
        return [name for name in due if self._newcomers.pop(name) > self._whole_at and name not in self._reached]

    # --- other nodes' states ---

    def heard(self, source: PeerName, news: News | PackedNews, now: float, *, by_all: bool) -> Want | None:
        """Process a node's news. Returns the request to send it, if earlier changes are missing."""
        entry = self.others.get(source)
        ahead = news.clock - now
        if entry is not None and entry.run != news.run:
            # A restarted node has forgotten the others.
            self._reached.discard(source)
            entry = None
        if news.base == 0:
            if by_all:
                self._newcomers[source] = now
            if entry is None or news.version >= entry.version:
                self._forget(source)
                self.others[source] = Entry(news.run, news.version, now, ahead)
                self._store(source, news)
            return None
        if entry is None or news.base > entry.version:
            if now - self._asked.get(source, -_ASK_AGAIN_S) < _ASK_AGAIN_S:
                return None
            self._asked[source] = now
            return Want()
        entry.heard = now
        # Transmission time can only make a clock look late.
        entry.ahead = max(entry.ahead, ahead)
        if news.version > entry.version:
            entry.version = news.version
            self._store(source, news)
        return None

    def _store(self, source: PeerName, news: News | PackedNews) -> None:
        """Add a node's news. Beyond the limit of all nodes together, nothing of this one is kept."""
        entry = self.others[source]
        self._weight -= entry.weight
        room = min(MAX_PARTS, _MAX_PACKED_PARTS - self._weight) - entry.weight
        entry.add(news, unpack=isinstance(news, News) or news.weight > room)
        if self._weight + entry.weight > MAX_ALL_PARTS:
            self.dropped += 1
            entry.clear()
        self._weight += entry.weight
        if entry.weight > MAX_PARTS:
            self._forget(source)

    def _forget(self, name: PeerName) -> None:
        if name in self.others:
            self._weight -= self.others.pop(name).weight

    def keep(self, names: Collection[PeerName]) -> None:
        """Forget nodes that are no longer in the mesh."""
        self._names = names
        self._reached.intersection_update(names)
        for name in self.others.keys() - names:
            self._forget(name)
        for held in (self._asked, self._newcomers):
            for name in held.keys() - names:
                del held[name]


def under(prefix: str, parts: Parts) -> Iterator[tuple[str, Value]]:
    """Parts of one kind, by the part of their name after the prefix."""
    for key, value in parts.items():
        if key.startswith(prefix):
            yield key[len(prefix) :], value
