"""A node's history of flows, with a bound on its size that no scan can use to displace other flows. Sans-IO.

    more than 64 ports between two endpoints     the further ones share one record, with their lowest and highest port
    more than 256 outside peers of a workload    the further ones become `world`
    more than 20,000 records                     the sources with the most records lose their newest ones

Each limit counts allowed and denied flows separately. Only the last one loses flows.
"""

import itertools
from collections import Counter, defaultdict
from collections.abc import Iterator
from dataclasses import dataclass

from weave_py.policy.flows.records import (
    MAX_RECORDS,
    OTHER_PORTS,
    WORLD,
    EndpointKind,
    FlowEndpoint,
    FlowKey,
    FlowRecord,
)
from weave_py.policy.flows.timing import TIMING

MAX_PORTS, MAX_OUTSIDE_PEERS = 64, 256
# A full history evicts this share at once, since that takes a pass over all records.
_EVICTED_SHARE = 0.05

# A workload, whether it is the source, and whether the flows were denied.
_OutsideScope = tuple[FlowEndpoint, bool, bool]


@dataclass(slots=True)
class Coverage:
    """The Unix times since which flows have been recorded, and when allowed and denied ones were last lost (or 0)."""

    since: float
    allowed_lost: float = 0.0
    denied_lost: float = 0.0
    # Until this time, the stored history lacks untracked flows (see `storage`).
    older_release_until: float = 0.0

    def record_loss(self, now: float, *, denied: bool) -> None:
        if denied:
            self.denied_lost = now
        else:
            self.allowed_lost = now


class FlowHistory:
    """The records in the order of their creation, and thus by rising `serial`."""

    def __init__(self, coverage: Coverage, capacity: int = MAX_RECORDS) -> None:
        self.coverage = coverage
        self.records: dict[FlowKey, FlowRecord] = {}
        self._capacity = capacity
        self._serials = itertools.count(1)
        self._ports: Counter[FlowKey] = Counter()
        self._outside_peers: defaultdict[_OutsideScope, set[FlowEndpoint]] = defaultdict(set)

    def find(self, key: FlowKey) -> FlowRecord | None:
        """The record that a flow would be added to."""
        return self.records.get(key) or self.records.get(self._generalise_key(key))

    def add(self, record: FlowRecord) -> None:
        if (known := self.find(record.key)) is not None:
            known.absorb(record)
            return
        record.key, record.serial = self._generalise_key(record.key), next(self._serials)
        self.records[record.key] = record
        self._index_key(record.key)
        if len(self.records) > self._capacity:
            self._evict_records(record.last)

    def select(self, since: float, namespace: str = "", after: int = 0) -> Iterator[FlowRecord]:
        """Yield the records beyond the serial `after` that were seen since a time, and concern a namespace if given."""
        for record in self.records.values():
            if record.serial > after and record.last >= since and (not namespace or record.key.involves(namespace)):
                yield record

    def expire(self, now: float) -> None:
        oldest = now - TIMING.retention
        self.coverage.since = max(self.coverage.since, oldest)
        self._remove_records([key for key, record in self.records.items() if record.last < oldest])

    def _generalise_key(self, key: FlowKey) -> FlowKey:
        if (outside := _find_outside_peer(key)) is not None:
            scope, peer = outside
            peers = self._outside_peers.get(scope, ())
            if len(peers) >= MAX_OUTSIDE_PEERS and peer not in peers:
                key = key._replace(destination=WORLD) if peer is key.destination else key._replace(source=WORLD)
        if key.port > 0 and key not in self.records and self._ports[_without_port(key)] >= MAX_PORTS:
            return _without_port(key)
        return key

    def _index_key(self, key: FlowKey) -> None:
        if key.port > 0:
            self._ports[_without_port(key)] += 1
        if (outside := _find_outside_peer(key)) is not None:
            self._outside_peers[outside[0]].add(outside[1])

    def _evict_records(self, now: float) -> None:
        # A record's rank is the number of older ones from its source. Outside clients count as one source.
        counts: Counter[tuple[FlowEndpoint, bool, bool]] = Counter()
        ranked = []
        for key, record in self.records.items():
            is_inside = key.source.kind in (EndpointKind.WORKLOAD, EndpointKind.NODE)
            owner = key.source if is_inside else key.destination, is_inside, key.denied
            counts[owner] += 1
            ranked.append((counts[owner], record.serial, key))
        ranked.sort()
        evicted = [key for _, _, key in ranked[round(self._capacity * (1 - _EVICTED_SHARE)) :]]
        for denied in {key.denied for key in evicted}:
            self.coverage.record_loss(now, denied=denied)
        self._remove_records(evicted)

    def _remove_records(self, keys: list[FlowKey]) -> None:
        if not keys:
            return
        for key in keys:
            del self.records[key]
        self._ports.clear()
        self._outside_peers.clear()
        for key in self.records:
            self._index_key(key)


def _without_port(key: FlowKey) -> FlowKey:
    return FlowKey(key.source, key.destination, key.version, key.protocol, OTHER_PORTS, key.denied, key.provisional)


def _find_outside_peer(key: FlowKey) -> tuple[_OutsideScope, FlowEndpoint] | None:
    if key.destination.kind is EndpointKind.ADDRESS:
        return (key.source, True, key.denied), key.destination
    if key.source.kind is EndpointKind.ADDRESS:
        return (key.destination, False, key.denied), key.source
    return None
