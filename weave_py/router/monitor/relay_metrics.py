"""Provides the choice of relays (`mesh.topology.relays`) with what nodes report to the mesh monitor. Sans-IO."""

from contextlib import suppress

from mesh.base.names import InvalidPeerNameError, PeerName, parse_peer_name
from mesh.topology.relays import NodeMetrics
from weave_py.router.monitor.mesh import coerce_values
from weave_py.router.monitor.store import StateStore, select_fields
from weave_py.router.monitor.wire import Fields

_UNKNOWN = NodeMetrics({})


class RelayMetrics:
    """The metrics of relays.

    A node's fields are parsed when they are first needed, and again after they have changed.
    """

    def __init__(self, ourself: PeerName, store: StateStore) -> None:
        self._ourself = ourself
        self._store = store
        self._parsed: dict[PeerName, tuple[object, NodeMetrics]] = {}

    def read_metrics(self, name: PeerName) -> NodeMetrics:
        store, state = self._store, self._store.others.get(name)
        if state is None and name != self._ourself:
            return _UNKNOWN
        revision = store.changes if state is None else (state.incarnation, state.version)
        parsed = self._parsed.get(name)
        if parsed is None or parsed[0] != revision:
            if len(self._parsed) > len(store.others) + 1:
                self._parsed.clear()
            parsed = self._parsed[name] = revision, parse_metrics(store.own if state is None else state.fields)
        return parsed[1]


def parse_metrics(fields: Fields) -> NodeMetrics:
    round_trips = {}
    for peer, value in select_fields("rate:", fields):
        with suppress(InvalidPeerNameError):
            round_trips[parse_peer_name(peer)] = max(0.0, float(coerce_values(value, 0.0)[0]))
    marks_floods, behind_nat = (bool(coerce_values(fields.get(key), 0)[0]) for key in ("relay", "nat"))
    return NodeMetrics(round_trips, marks_floods, behind_nat)
