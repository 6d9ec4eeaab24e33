"""Stores the states of all nodes (`mesh.gossip.replication.ReplicaStore`), and decides when to publish this node's
changes.

Changes of state are published promptly, and statistics seldom. All times are Unix times in seconds.
"""

from collections.abc import Callable, Iterator

from mesh.base.names import PeerName
from mesh.base.timers import ScaledWait, interval_scale
from mesh.gossip.replication import Update
from weave_py.monitor.node_state import NodeState
from weave_py.monitor.timing import TIMING
from weave_py.monitor.wire import AnyUpdate, Fields, FieldValue, StateUpdate

# The minimum between two updates. Its part per peer doubles while updates follow within `_BURST_S`, because a node
# that joins a large mesh gets its links one by one.
_UPDATE = ScaledWait(0.5, 1 / 50)
_BURST_S = 15.0
# The first update, and those of a burst, wait until the state has been stable so long, but at most `_MAX_DEBOUNCE`.
_DEBOUNCE = ScaledWait(0.0, 1 / 20)
_MAX_DEBOUNCE = ScaledWait(10.0, 1.0)
# The key prefix of the fields that hold a link's statistics.
_STATISTICS = "rate:"
# The statistics of a link that was not measured yet: round-trip time, loss, and two rates.
NO_STATISTICS: FieldValue = (0.0, 0, 0.0, 0.0)
_MAX_DOUBLINGS = 4
# The limit on the fields of one node. A node with a thousand links and pods has far fewer.
MAX_FIELDS = 8000
# The limit on the fields of all nodes together. A thousand nodes with thirty pods each have 360,000.
MAX_ALL_FIELDS = 500_000
# The memory limits for decoded fields, of one node and of all. A typical field takes 300 to 500 bytes.
MAX_BYTES, MAX_ALL_BYTES = 4 << 20, 160 << 20
# Above this many fields, decode updates on arrival, so that the first read does not block the event loop.
_MAX_PACKED_FIELDS = 50_000


class StateStore:
    """The states of all nodes that use the channel. `on_change` is called after each update from another node."""

    def __init__(
        self,
        ourself: PeerName,
        incarnation: int,
        clock: Callable[[], float],
        on_change: Callable[[], None] = lambda: None,
    ) -> None:
        self._ourself = ourself
        self._incarnation = incarnation
        self._clock = clock
        self._on_change = on_change
        self._version = 0
        self._published_at = 0.0
        self._doublings = 0
        self._published: dict[str, FieldValue] = {}
        self.own: dict[str, FieldValue] = {}
        self.changes = 0
        # The number of other nodes' updates and removals.
        self.applied = 0
        # How `own` differs from `_published`, and the `changes` and version for which that was computed.
        self._difference: tuple[tuple[str, ...], dict[str, FieldValue]] = (), {}
        self._compared = 0, 0
        # How often a node's state was dropped because it exceeded a limit.
        self.dropped = 0
        self.others: dict[PeerName, NodeState] = {}
        # The total weight of `others`.
        self._weight = 0
        # The size of each node's state at its last update, and the sum of those sizes.
        self._sizes: dict[PeerName, int] = {}
        self._size = 0
        # When a change was last noticed, and the value of `changes` at that time.
        self._last_change = 0.0, -1

    # --- this node's state ---

    def set_own_fields(self, fields: Fields) -> None:
        """Replace this node's fields."""
        if fields != self.own:
            self.own = dict(fields)
            self.changes += 1

    @property
    def statistics_interval(self) -> float:
        """Seconds between two updates that change only statistics."""
        return TIMING.statistics.for_peers(len(self.others))

    def take_due_update(self, now: float, peers: int) -> StateUpdate | None:
        """The update to publish now, if one is due in a mesh with this many other nodes."""
        # The clock may have been set back.
        elapsed = abs(now - self._published_at)
        if elapsed < _UPDATE.for_peers(peers * 2**self._doublings):
            return None
        if (self._doublings or not self._version) and self._is_debouncing(now, peers):
            return None
        removed, changed = self._diff_unpublished()
        urgent = any(not key.startswith(_STATISTICS) for key in (*changed, *removed))
        only_rtt = not removed and not any(map(self._changed_beyond_rtt, changed))
        interval = TIMING.echo.for_peers(peers * interval_scale(peers)) if only_rtt else self.statistics_interval
        if not (urgent or ((changed or removed) and elapsed >= interval)):
            return None
        self._published_at = now
        self._doublings = min(self._doublings + 1, _MAX_DOUBLINGS) if urgent and elapsed < _BURST_S else 0
        self._version += 1
        self._published = dict(self.own)
        return StateUpdate(self._incarnation, self._version - 1, self._version, now, changed, removed)

    def _is_debouncing(self, now: float, peers: int) -> bool:
        """Whether to hold an update back, because the state is still changing and the last update is recent."""
        self._published_at = self._published_at or now
        if self._last_change[1] != self.changes:
            self._last_change = now, self.changes
        changing = abs(now - self._last_change[0]) < _DEBOUNCE.for_peers(peers)
        return changing and abs(now - self._published_at) < _MAX_DEBOUNCE.for_peers(peers)

    def _diff_unpublished(self) -> tuple[tuple[str, ...], dict[str, FieldValue]]:
        """The keys that were removed and the fields that changed since the last update."""
        revision = self.changes, self._version
        if self._compared != revision:
            removed = tuple(key for key in self._published if key not in self.own)
            changed = {key: value for key, value in self.own.items() if self._published.get(key) != value}
            self._compared, self._difference = revision, (removed, changed)
        return self._difference

    def _changed_beyond_rtt(self, key: str) -> bool:
        """Whether more than the round-trip time changed in a link's statistics."""
        return self.own[key][1:] != self._published.get(key, NO_STATISTICS)[1:]

    # --- mesh.gossip.replication.ReplicaStore ---

    def empty_update(self) -> AnyUpdate:
        return StateUpdate(self._incarnation, self._version, self._version, self._clock())

    def full_state(self, origin: PeerName) -> AnyUpdate | None:
        if origin == self._ourself:
            return StateUpdate(self._incarnation, 0, self._version, self._clock(), self._published)
        state = self.others.get(origin)
        return None if state is None else state.full_state(self._clock())

    def apply(self, update: Update[AnyUpdate]) -> None:
        """Apply a node's update. A state that exceeds a limit is dropped, until the full state arrives again."""
        origin, content = update.version.origin, update.content
        skew = content.clock - self._clock()
        if not update.base:
            self.drop(origin)
            self.others[origin] = NodeState(content.incarnation, content.version, skew)
        state = self.others.get(origin)
        if state is None:
            return
        # Transmission delay can only make a clock appear late, so the largest skew is the most accurate.
        state.version, state.skew = content.version, max(state.skew, skew)
        self._weight -= state.weight
        room = min(MAX_FIELDS, _MAX_PACKED_FIELDS - self._weight) - state.weight
        state.add(content, unpack=isinstance(content, StateUpdate) or content.weight > room)
        self._weight += state.weight
        self._size += state.size - self._sizes.get(origin, 0)
        self._sizes[origin] = state.size
        too_many = state.weight > MAX_FIELDS or self._weight > MAX_ALL_FIELDS
        if too_many or state.size > MAX_BYTES or self._size > MAX_ALL_BYTES:
            self.dropped += 1
            self.drop(origin)
        self.applied += 1
        self._on_change()

    def drop(self, origin: PeerName) -> None:
        if origin in self.others:
            self._weight -= self.others.pop(origin).weight
            self._size -= self._sizes.pop(origin, 0)
            self.applied += 1


def select_fields(prefix: str, fields: Fields) -> Iterator[tuple[str, FieldValue]]:
    """The fields whose keys have this prefix, with the prefix removed."""
    for key, value in fields.items():
        if key.startswith(prefix):
            yield key[len(prefix) :], value
