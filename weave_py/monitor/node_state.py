"""The replica of another node's state, stored as the messages that the node sent.

Nobody ever reads the mesh monitor of most routers, so messages are decoded lazily, when the state is first read. Peers
that request the state get the same messages.
"""

from dataclasses import dataclass, field

from weave_py.monitor import wire
from weave_py.monitor.wire import AnyUpdate, Fields, PackedUpdate, StateUpdate

# At this number, the stored messages are compacted into one.
MAX_MESSAGES = 8


@dataclass(slots=True)
class NodeState:
    """The state of one incarnation of a node.

    `skew`: the seconds by which its clock is ahead of ours. `weight`: an upper bound on the number of its fields.
    """

    incarnation: int
    version: int
    skew: float
    weight: int = 0
    _fields: Fields = field(default_factory=dict)
    _fields_bytes: int = 0
    # The messages that have not been applied to `_fields` yet.
    _undecoded: list[bytes] = field(default_factory=list)
    # A full state and all later updates, or None if they must be encoded again from `_fields`.
    _messages: list[bytes] | None = field(default_factory=list)

    @property
    def size(self) -> int:
        """The bytes of memory that the messages and the decoded fields take."""
        return self._fields_bytes + sum(map(len, self._messages or ()))

    @property
    def fields(self) -> Fields:
        """The node's fields. Messages that turn out to be malformed change nothing."""
        undecoded, self._undecoded = self._undecoded, []
        for update in map(wire.decode, undecoded):
            if isinstance(update, StateUpdate):
                self._apply_update(update)
        return self._fields

    def _apply_update(self, update: StateUpdate) -> None:
        before, self._fields = self._fields, _merge_fields(self._fields, update)
        touched = {*update.changed, *update.removed}
        self._fields_bytes += wire.measure_fields(self._fields, touched) - wire.measure_fields(before, touched)

    def add(self, update: AnyUpdate, *, unpack: bool) -> None:
        """Add an update. With `unpack`, it is decoded at once, which makes `weight` exact."""
        if isinstance(update, StateUpdate):
            self._fields, self._messages = self.fields, None
            self._apply_update(update)
        else:
            self._undecoded.append(update.message)
            self.weight += update.weight
            fits = self._messages is not None and len(self._messages) < MAX_MESSAGES - 1
            self._messages = [*(self._messages or ()), update.message] if fits else None
        if unpack or self._fields:
            self.weight = len(self.fields)
        elif self._messages is None:
            self.weight = len(self.fields)
            compacted = wire.peek_update(self._compact_messages()[0])
            if compacted is not None:
                self._fields, self._fields_bytes = {}, 0
                self._undecoded, self.weight = [compacted.message], compacted.weight

    def _compact_messages(self) -> list[bytes]:
        self._messages = [wire.encode(StateUpdate(self.incarnation, 0, self.version, 0.0, self.fields))]
        return self._messages

    def full_state(self, now: float) -> PackedUpdate:
        """The full state, stamped with what the node's clock shows at our time `now`."""
        *earlier, last = self._messages or self._compact_messages()
        return PackedUpdate(
            self.incarnation, 0, self.version, max(0.0, now + self.skew), last, self.weight, tuple(earlier)
        )


def _merge_fields(fields: Fields, update: StateUpdate) -> Fields:
    """Apply an update to a copy of the map, since a thread may be reading the original."""
    if not update.removed:
        return {**fields, **update.changed}
    removed = set(update.removed)
    return {**{key: value for key, value in fields.items() if key not in removed}, **update.changed}
