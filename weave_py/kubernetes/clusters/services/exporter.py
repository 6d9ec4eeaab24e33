"""Decides what this cluster exports, from its ServiceExports, Services and EndpointSlices. Sans-IO."""

import contextlib
from collections.abc import Iterable, Mapping, Sequence
from functools import lru_cache
from hashlib import blake2b
from ipaddress import ip_address
from typing import Any, NamedTuple

from mesh.base.errors import ProtocolError
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.services import wire
from weave_py.kubernetes.clusters.services.cache import ObjectCache
from weave_py.kubernetes.clusters.services.model import (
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
from weave_py.kubernetes.clusters.services.objects import (
    ROOM,
    DerivedService,
    ExportObject,
    ImportObject,
    LocalService,
    LocalSlice,
)
from weave_py.kubernetes.clusters.services.rooms import Rooms, reduce_service
from weave_py.kubernetes.clusters.services.table import ExportTable

_VALID = Condition("Valid", True, "Valid", "The Service can be exported")
_EXPORTED = Condition("Ready", True, "Exported", "The Service is exported to the other clusters")
_NO_ROOM = f"this namespace has used up its share of the cluster's {wire.MAX_STATE_BYTES >> 20} MiB; export less"
_REDUCED = Condition("Ready", False, "Failed", f"Only a part of its endpoints and metadata is exported: {_NO_ROOM}")


class ExportVerdict(NamedTuple):
    """The outcome of a ServiceExport."""

    valid: Condition
    ready: Condition
    service: ExportedService | None = None  # for this cluster's own import
    offer: ExportedService | None = None  # for the other clusters
    room: int = 0


class Exporter:
    """Decides what this cluster exports, with a verdict for each ServiceExport."""

    def __init__(self, cache: ObjectCache, pod_ranges: Sequence[Network]) -> None:
        self.table = ExportTable()  # what the other clusters get
        self.verdicts: dict[ServiceKey, ExportVerdict] = {}
        self._cache = cache
        self._pod_ranges = tuple(pod_ranges)
        self._rooms = Rooms()
        self._without_room: set[ServiceKey] = set()

    def update_exports(self, keys: Iterable[ServiceKey]) -> tuple[Changes, set[ServiceKey]]:
        """Examine these Services again. Returns the changes of the table, and all Services that were examined."""
        changes: dict[ServiceKey, ServiceChange | None] = {}
        examined, size, is_takeover = set(keys), self._rooms.total, not self.verdicts
        verdicts = {key: self._judge_export(key) for key in sorted(examined, key=self._rank_export)}
        if is_takeover:
            self._inherit_exports({key: one.offer for key, one in verdicts.items() if one and one.offer})
        for key, verdict in verdicts.items():
            self._update_export(key, verdict, changes)
        if self._rooms.total < size:
            for key in sorted(self._without_room - examined, key=self._rank_export):
                examined.add(key)
                self._update_export(key, self._judge_export(key), changes)
        return changes, examined

    def _inherit_exports(self, offers: Mapping[ServiceKey, ExportedService]) -> None:
        """Take over the previous gateway's exports, and their rooms from the imports.

        An export whose import records no room is known by its condition.
        """
        inherited, rooms = {}, {}
        for key, offer in offers.items():
            export, imported = self._cache.get_one(ExportObject, key), self._cache.get_one(ImportObject, key)
            with contextlib.suppress(ValueError):
                if imported and (room := int(imported.annotations.get(ROOM, ""))) > 0:
                    rooms[key] = room
            if key in rooms or (export and any(one.get("reason") == _EXPORTED.reason for one in export.conditions)):
                inherited[key] = offer
        self._rooms.inherit_rooms(inherited, rooms)

    def _rank_export(self, key: ServiceKey) -> tuple[bool, int, ServiceKey]:
        """Return an export's sort key. Room goes first to what is exported already, and then to the older export."""
        export = self._cache.get_one(ExportObject, key)
        return key not in self.table.services, export.created if export else 0, key

    def _update_export(
        self, key: ServiceKey, verdict: ExportVerdict | None, changes: dict[ServiceKey, ServiceChange | None]
    ) -> None:
        self._without_room.discard(key)
        self.verdicts.pop(key, None)
        was_exported = key in self.table.services
        if verdict and verdict.offer and (change := self.table.compute_change(key, verdict.offer)):
            try:
                wire.check_change(key, change)
                changes[key] = self._store_offer(key, verdict.offer, change)
            except ProtocolError as error:
                verdict = _fail_export(str(error))
            if verdict.offer and key in self._without_room:
                verdict = verdict._replace(ready=_REDUCED)
        if verdict:
            self.verdicts[key] = verdict._replace(room=self._rooms.sizes.get(key, 0) if verdict.offer else 0)
        if verdict is None or verdict.offer is None:
            self.table.apply_change(key, None)
            self._rooms.release_room(key)
            if was_exported:
                changes[key] = None

    def _store_offer(self, key: ServiceKey, offer: ExportedService, change: ServiceChange) -> ServiceChange:
        """Apply the change as far as there is room, and return that part. Raises ProtocolError if there is none."""
        self.table.apply_change(key, change)
        if not self._rooms.reserve_room(key, self.table.sizes[key]):
            self._without_room.add(key)
            if (reduced := reduce_service(key, offer, self._rooms.sizes.get(key, 0))) is None:
                raise ProtocolError(_NO_ROOM)
            change = ServiceChange(reduced.export, {**dict.fromkeys((*change.slices, *offer.slices)), **reduced.slices})
            self.table.apply_change(key, change)
        return change

    def _judge_export(self, key: ServiceKey) -> ExportVerdict | None:
        """The verdict if there is room; None without a ServiceExport."""
        request = self._cache.get_one(ExportObject, key)
        try:
            return self._build_verdict(request) if request else None
        except ProtocolError as error:
            return _fail_export(str(error))

    def _build_verdict(self, request: ExportObject) -> ExportVerdict:
        """Raises ProtocolError if the ServiceExport is malformed."""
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
        offer = ExportedService(export, reachable)
        return ExportVerdict(_VALID, _judge_endpoints(bool(reachable), outside), ExportedService(export, slices), offer)


def _fail_export(reason: str) -> ExportVerdict:
    return ExportVerdict(_VALID, Condition("Ready", False, "Failed", f"Not exported: {reason}"))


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
        if is_in_ranges(address, ranges):
            inside.append(ServiceEndpoint(address, hostname))
        else:
            outside.append(address)
    return part._replace(endpoints=tuple(inside)), tuple(outside)


def is_in_ranges(text: str, ranges: Iterable[Network]) -> bool:
    try:
        address = ip_address(text)
    except ValueError:
        # Older API servers accept addresses with leading zeros.
        return False
    return any(address in network for network in ranges)
