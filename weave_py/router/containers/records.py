"""The records of this host's endpoints in memory, indexed so that an event touches only its own container. Sans-IO."""

import contextlib
import itertools
from collections.abc import Callable, Iterable, Iterator
from typing import NamedTuple

from weave_py.shared.ipam.interfaces import Address
from weave_py.shared.store.endpoint import STORED_FIELDS, Endpoint, Kind

_Key = tuple[str, object]


class Changes(NamedTuple):
    """What has happened during a reading of the host: the containers that have changed, and the released addresses."""

    containers: set[str]
    released: set[Address]

    def affect(self, holder: str) -> bool:
        return _derive_container(holder) in self.containers


class Records:
    """The records, in the order of their creation. `stage` gets each change that must be stored; None is a removal."""

    def __init__(self, stage: Callable[[int, Endpoint | None], None]) -> None:
        self._stage = stage
        self._records: dict[int, Endpoint] = {}
        self._index: dict[_Key, set[int]] = {}
        self._numbers = itertools.count(1)
        self._readings: dict[int, Changes] = {}

    def __iter__(self) -> Iterator[Endpoint]:
        return iter(list(self._records.values()))

    def restore(self, stored: Iterable[Endpoint]) -> None:
        for record in stored:
            self._update_indexes(record.id, record)
        self._numbers = itertools.count(max(self._records, default=0) + 1)

    def take_number(self) -> int:
        """Return an unused number for a record or a request."""
        return next(self._numbers)

    def draft(self, kind: Kind, holder: str) -> Endpoint:
        """Return a new record, for `put`."""
        return Endpoint(self.take_number(), kind, holder)

    def of_container(self, holder: str) -> list[Endpoint]:
        """Return the records of a holder, and of the other interfaces of its container."""
        return self._select(("container", _derive_container(holder)))

    def of_holder(self, holder: str, *kinds: Kind) -> list[Endpoint]:
        """Return the records of a holder; if kinds are given, only those."""
        return [one for one in self.of_container(holder) if one.holder == holder and (not kinds or one.kind in kinds)]

    def at_port(self, port: int) -> list[Endpoint]:
        return self._select(("port", port))

    def in_namespace(self, cookie: str) -> list[Endpoint]:
        return self._select(("namespace", cookie))

    def with_address(self, address: Address) -> list[Endpoint]:
        return self._select(("address", address))

    def put(self, record: Endpoint) -> None:
        self._replace(record.id, record)

    def remove(self, record: Endpoint) -> None:
        self._replace(record.id, None)

    def grant(self, record: Endpoint, addresses: frozenset[Address]) -> None:
        """Put a record, and move these addresses to it from the other records of its holder."""
        for other in self.of_holder(record.holder):
            if other.id != record.id:
                self.put(other.without(addresses))
        self.put(record.without(addresses)._replace(granted=record.granted | addresses))

    @contextlib.contextmanager
    def collect_changes(self) -> Iterator[Changes]:
        """Collect the changes within the context, which outdate a reading that has begun before them."""
        self._readings[number := self.take_number()] = changes = Changes(set(), set())
        try:
            yield changes
        finally:
            del self._readings[number]

    def note_releases(self, addresses: Iterable[Address]) -> None:
        for changes in self._readings.values():
            changes.released.update(addresses)

    def _select(self, key: _Key) -> list[Endpoint]:
        return [self._records[number] for number in sorted(self._index.get(key, ()))]

    def _replace(self, number: int, new: Endpoint | None) -> None:
        if (old := self._records.get(number)) == new:
            return
        self._update_indexes(number, new)
        # A delay that begins anew outdates no reading, or concurrent readings would outdate each other forever.
        if old and new and old._replace(absent_since=new.absent_since) == new:
            return
        for changes in self._readings.values():
            changes.containers.update(_derive_container(record.holder) for record in (old, new) if record)
        if _select_stored(old) != _select_stored(new):
            self._stage(number, new if _select_stored(new) else None)

    def _update_indexes(self, number: int, new: Endpoint | None) -> None:
        for key in _list_keys(old) if (old := self._records.get(number)) else ():
            self._index[key].remove(number)
            if not self._index[key]:
                del self._index[key]
        if new is None:
            del self._records[number]
            return
        self._records[number] = new
        for key in _list_keys(new):
            self._index.setdefault(key, set()).add(number)


def _derive_container(holder: str) -> str:
    return holder.partition("@")[0]


def _list_keys(record: Endpoint) -> Iterator[_Key]:
    yield "container", _derive_container(record.holder)
    if record.has_port:
        yield "port", record.port
    if record.namespace:
        yield "namespace", record.namespace
    for address in record.addresses:
        yield "address", address


def _select_stored(record: Endpoint | None) -> tuple[object, ...]:
    """Return the stored fields. Each start creates the bridge's records, so empty ones are not stored."""
    return () if record is None or (record.kind is Kind.BRIDGE and not record.adopted) else record[:STORED_FIELDS]
