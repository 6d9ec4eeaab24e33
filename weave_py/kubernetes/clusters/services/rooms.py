"""Divides a cluster's table among its exported Services. Sans-IO.

A Service keeps the room that it has once used until its export ends, so no other can take that during a rollout.

If the exports have outgrown the table while no gateway was active, each first gets room for its ports and one endpoint
of each family. The rest goes to the smaller namespaces first.
Source: docs/protocol/exports.md.
"""

from bisect import bisect_right
from collections import Counter
from collections.abc import Mapping

from weave_py.kubernetes.clusters.services.model import FAMILIES, ExportedService, ServiceKey
from weave_py.kubernetes.clusters.services.wire import MAX_STATE_BYTES, measure_export, measure_slice

# A namespace must leave this much room for the others, as a fraction of its own.
_RESERVE = 0.25
# A room grows by this much more than is needed, since the successor of a single pod may have a longer address.
_SLACK_BYTES = 8


class Rooms:
    """The bytes of each Service. Their `total` never exceeds the table's limit."""

    def __init__(self) -> None:
        self.sizes: dict[ServiceKey, int] = {}
        self.total = 0
        self._namespaces: Counter[str] = Counter()

    def reserve_room(self, key: ServiceKey, size: int) -> bool:
        """Grow the room towards this size. False if the namespace's share ends before that."""
        if (growth := size - self.sizes.get(key, 0)) > 0:
            spare = self._measure_spare(key.namespace)
            if key in self.sizes or growth + _SLACK_BYTES <= spare:
                self._add_bytes(key, min(growth + _SLACK_BYTES, spare))
        return size <= self.sizes.get(key, 0)

    def release_room(self, key: ServiceKey) -> None:
        self._add_bytes(key, -self.sizes.get(key, 0))
        del self.sizes[key]
        if not self._namespaces[key.namespace]:
            del self._namespaces[key.namespace]

    def inherit_rooms(self, offers: Mapping[ServiceKey, ExportedService], stored: Mapping[ServiceKey, int]) -> None:
        """Restore the previous gateway's rooms. `stored` has their sizes, as far as they are known."""
        wanted = {key: min(size := _measure_service(key, one), stored.get(key, size)) for key, one in offers.items()}
        demand: Counter[str] = Counter()
        for key, size in wanted.items():
            demand[key.namespace] += size
        # The exports may have outgrown the table since, so each first gets its minimum.
        for key in sorted(offers, key=lambda key: demand[key.namespace]):
            least = min(wanted[key], _measure_service(key, _limit_endpoints(_strip_metadata(offers[key]), 1)))
            if self.total + least <= MAX_STATE_BYTES:
                self._add_bytes(key, least)
        for key, least in self.sizes.items():
            fits = self.total + wanted[key] - least <= MAX_STATE_BYTES
            self._add_bytes(key, wanted[key] - least if fits else self._measure_spare(key.namespace))
        # Unused room comes last, so a wrong number takes no endpoint from another Service.
        for key, size in self.sizes.items():
            unused = max(0, stored.get(key, size + _SLACK_BYTES) - size)
            if self.total + unused <= MAX_STATE_BYTES:
                self._add_bytes(key, unused)

    def _measure_spare(self, namespace: str) -> int:
        free = MAX_STATE_BYTES - self.total - _RESERVE * self._namespaces[namespace]
        return max(0, int(free / (1 + _RESERVE)))

    def _add_bytes(self, key: ServiceKey, size: int) -> None:
        self.sizes[key] = self.sizes.get(key, 0) + size
        self._namespaces[key.namespace] += size
        self.total += size


def reduce_service(key: ServiceKey, service: ExportedService, room: int) -> ExportedService | None:
    """As many endpoints as fit. Labels and annotations go if they leave room for none. None if the ports do not fit."""
    if _measure_service(key, _limit_endpoints(service, 1)) > room:
        service = _strip_metadata(service)
    limits = range(sum(len(part.endpoints) for part in service.slices.values()) + 1)
    fitting = bisect_right(limits, room, key=lambda limit: _measure_service(key, _limit_endpoints(service, limit)))
    return _limit_endpoints(service, fitting - 1) if fitting else None


def _measure_service(key: ServiceKey, service: ExportedService) -> int:
    return measure_export(key, service.export) + sum(map(measure_slice, service.slices.values()))


def _strip_metadata(service: ExportedService) -> ExportedService:
    return ExportedService(service.export._replace(labels=(), annotations=()), service.slices)


def _limit_endpoints(service: ExportedService, limit: int) -> ExportedService:
    """The Service with at most this many endpoints of each family."""
    slices, left = {}, dict.fromkeys(FAMILIES.values(), limit)
    for name, part in service.slices.items():
        if endpoints := part.endpoints[: left[part.family]]:
            slices[name] = part._replace(endpoints=endpoints)
            left[part.family] -= len(endpoints)
    return ExportedService(service.export, slices)
