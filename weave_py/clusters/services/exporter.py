"""Decides what this cluster exports, from its ServiceExports, Services and EndpointSlices. Sans-IO."""

from collections import Counter
from collections.abc import Iterable, Sequence
from functools import lru_cache
from hashlib import blake2b
from ipaddress import ip_address
from typing import Any, NamedTuple

from mesh.base.errors import ProtocolError
from weave_py.clusters.fields import Network
from weave_py.clusters.services import wire
from weave_py.clusters.services.cache import ObjectCache
from weave_py.clusters.services.model import (
    Changes,
    Condition,
    Export,
    ExportedService,
    Pairs,
    ServiceChange,
    ServiceEndpoint,
    ServiceKey,
    Slice,
)
from weave_py.clusters.services.objects import DerivedService, ExportObject, LocalService, LocalSlice
from weave_py.clusters.services.table import ExportTable

_VALID = Condition("Valid", True, "Valid", "The Service can be exported")
_EXPORTED = Condition("Ready", True, "Exported", "The Service is exported to the other clusters")
_NO_ROOM = f"this namespace has used up its share of the cluster's {wire.MAX_STATE_BYTES >> 20} MiB; export less"
_FROZEN = Condition("Ready", False, "Failed", f"Changes and new endpoints are not exported: {_NO_ROOM}")


class ExportVerdict(NamedTuple):
    """The outcome of a ServiceExport. `service` is for this cluster's own import, and has all ready endpoints."""

    valid: Condition
    ready: Condition
    service: ExportedService | None = None


class Exporter:
    """Keeps `table`, which the other clusters get, and a verdict for each ServiceExport."""

    def __init__(self, cache: ObjectCache, pod_ranges: Sequence[Network]) -> None:
        self.table = ExportTable()
        self.verdicts: dict[ServiceKey, ExportVerdict] = {}
        self._cache = cache
        self._pod_ranges = tuple(pod_ranges)
        self._without_room: set[ServiceKey] = set()

    def update_exports(self, keys: Iterable[ServiceKey]) -> tuple[Changes, set[ServiceKey]]:
        """Examine these Services again. Returns the changes of the table, and all Services that were examined."""
        changes: dict[ServiceKey, ServiceChange | None] = {}
        examined, size, is_takeover = set(keys), self.table.size, not self.verdicts
        ranked = sorted(examined, key=self._rank_export)
        for key in ranked:
            self._update_export(key, changes)
        if is_takeover and self._without_room:
            changes = self._share_room(ranked)
        if self.table.size < size:
            for key in sorted(self._without_room - examined, key=self._rank_export):
                examined.add(key)
                self._update_export(key, changes)
        return changes, examined

    def _share_room(self, ranked: Sequence[ServiceKey]) -> dict[ServiceKey, ServiceChange | None]:
        """Fill the table anew, the smaller namespaces first. Exports may have grown while no gateway was active."""
        sizes: Counter[str] = Counter()
        inherited = [key for key in ranked if not self._rank_export(key)[0]]
        for key in ranked:
            self.table.apply_change(key, None)
        for key in inherited:
            self._update_export(key, {})
            sizes[key.namespace] += self.table.size
            self.table.apply_change(key, None)
        changes: dict[ServiceKey, ServiceChange | None] = {}
        for key in (*sorted(inherited, key=lambda key: sizes[key.namespace]), *ranked[len(inherited) :]):
            self._update_export(key, changes)
        return changes

    def _rank_export(self, key: ServiceKey) -> tuple[bool, int, ServiceKey]:
        """Room goes first to what the previous gateway has exported, and then to the older export."""
        export = self._cache.get_one(ExportObject, key)
        return (not _was_exported(export), export.created, key) if export else (False, 0, key)

    def _update_export(self, key: ServiceKey, changes: dict[ServiceKey, ServiceChange | None]) -> None:
        was_exported = key in self.table.services
        self._without_room.discard(key)
        self.verdicts.pop(key, None)
        if export := self._cache.get_one(ExportObject, key):
            try:
                self.verdicts[key] = self._export_service(export, changes)
            except ProtocolError as error:
                self.verdicts[key] = ExportVerdict(
                    _VALID, Condition("Ready", False, "Failed", f"Not exported: {error}")
                )
        if key not in self.verdicts or self.verdicts[key].service is None:
            self.table.apply_change(key, None)
            if was_exported:
                changes[key] = None

    def _export_service(self, request: ExportObject, changes: dict[ServiceKey, ServiceChange | None]) -> ExportVerdict:
        """Put a valid Service into the table. Raises ProtocolError if the other gateways would refuse it."""
        key = request.key
        service = self._cache.get_by_name("services", *key)
        if isinstance(service, DerivedService):
            return _refuse_export("InvalidServiceType", "An imported Service cannot be exported")
        if not isinstance(service, LocalService):
            return _refuse_export("NoService", f"There is no Service {key}")
        if service.spec is None:
            return _refuse_export("InvalidServiceType", "A Service of type ExternalName cannot be exported")
        labels = _list_pairs("exportedLabels", request.labels)
        export = Export(request.created, service.spec, labels, _list_pairs("exportedAnnotations", request.annotations))
        slices = {_identify_slice(name): part.content for name, part in self._cache.get_all(LocalSlice, key).items()}
        reachable: dict[str, Slice] = {}
        outside: list[str] = []
        for name, part in slices.items():
            inside, others = _split_by_range(part, self._pod_ranges)
            outside += others
            if inside.endpoints:
                reachable[name] = inside
        held, size, ready = self.table.services.get(key), self.table.size, _judge_endpoints(bool(reachable), outside)
        if change := self.table.compute_change(key, ExportedService(export, reachable)):
            wire.check_change(key, change)
            self.table.apply_change(key, change)
            has_grown = self.table.size > size if held else not _was_exported(request)
            if self.table.is_too_large or (has_grown and self.table.exceeds_share(key.namespace)):
                self._without_room.add(key)
                if held is None:
                    raise ProtocolError(_NO_ROOM)
                change, ready = _drop_ended_endpoints(held, reachable.values()), _FROZEN
                self.table.apply_change(key, None)
                self.table.apply_change(key, change)
            changes[key] = change
        return ExportVerdict(_VALID, ready, ExportedService(export, slices))


def _was_exported(export: ExportObject) -> bool:
    return any(condition.get("reason") == _EXPORTED.reason for condition in export.conditions)


def _drop_ended_endpoints(held: ExportedService, current: Iterable[Slice]) -> ServiceChange:
    """The change for a Service that has no room to grow."""
    ready = {endpoint for part in current for endpoint in part.endpoints}
    slices = {
        name: part._replace(endpoints=tuple(endpoint for endpoint in part.endpoints if endpoint in ready))
        for name, part in held.slices.items()
    }
    return ServiceChange(held.export, slices)


def _refuse_export(reason: str, message: str) -> ExportVerdict:
    return ExportVerdict(Condition("Valid", False, reason, message), Condition("Ready", False, "Failed", message))


def _judge_endpoints(has_reachable: bool, outside: Sequence[str]) -> Condition:
    if not outside:
        return _EXPORTED
    message = (
        f"Other clusters cannot reach endpoints outside the pod range, such as pods with hostNetwork: "
        f"left out {min(outside)}{f' and {len(outside) - 1} more' if outside[1:] else ''}"
    )
    return Condition("Ready", has_reachable, "Exported" if has_reachable else "Failed", message)


def _list_pairs(field: str, value: Any) -> Pairs:
    if not isinstance(value, dict):
        raise ProtocolError(f"spec.{field} is not a map")
    return tuple(sorted(value.items()))


def _identify_slice(name: str) -> str:
    return blake2b(name.encode(), digest_size=wire.SLICE_ID_BYTES).hexdigest()


# The cache spares parsing the addresses of a Service's other slices when one of them changes.
@lru_cache(maxsize=512)
def _split_by_range(part: Slice, ranges: tuple[Network, ...]) -> tuple[Slice, tuple[str, ...]]:
    """The slice with the endpoints in these ranges and without their nodes, and the addresses of the others."""
    inside, outside = [], []
    for address, hostname, _ in part.endpoints:
        if _is_in_ranges(address, ranges):
            inside.append(ServiceEndpoint(address, hostname))
        else:
            outside.append(address)
    return part._replace(endpoints=tuple(inside)), tuple(outside)


def _is_in_ranges(text: str, ranges: Iterable[Network]) -> bool:
    try:
        address = ip_address(text)
    except ValueError:
        # Older API servers accept addresses with leading zeros.
        return False
    return any(address in network for network in ranges)
