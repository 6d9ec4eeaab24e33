"""Reduces Kubernetes objects to what the gateway needs (`kube_api.reflector.Trim`), and recognises its own.

The `key` of an object is the Service that it belongs to. Custom resources may have no schema, so nothing is assumed
about their spec and status.
"""

import contextlib
from collections.abc import Mapping
from datetime import datetime
from hashlib import blake2b
from typing import Any, NamedTuple

from mesh.base.errors import ProtocolError
from weave_py.kubernetes.clusters.services.model import (
    FAMILIES,
    Export,
    ExportedPort,
    ServiceEndpoint,
    ServiceKey,
    ServiceSpec,
    Slice,
)
from weave_py.kubernetes.clusters.services.wire import decode_exports
from weave_py.shared.kube_api.resource import Object

# Every object that the gateway creates has this label with the value "true".
IMPORTED = "weave.works/imported"
# This annotation of a ServiceImport has each cluster's export, for a new gateway that lacks some clusters' tables.
EXPORTS = "weave.works/exports"
# This annotation has the bytes that this cluster's own export has reserved (`rooms`), for the next gateway.
ROOM = "weave.works/export-room"
# The endpoints of a slice with this label are serving but not ready, which hides them from CoreDNS.
ONLY_SERVING = "weave.works/only-serving"
IMPORT_NAME, SOURCE_CLUSTER = "multicluster.kubernetes.io/service-name", "multicluster.kubernetes.io/source-cluster"
SERVICE_NAME, HEADLESS = "kubernetes.io/service-name", "service.kubernetes.io/headless"
MANAGED_BY, MANAGER = "endpointslice.kubernetes.io/managed-by", "imports.weave.works"

_DEFAULT_AFFINITY_S = 10800


class Revision(NamedTuple):
    """The UID and the resourceVersion of an object."""

    uid: str
    version: str


class LocalService(NamedTuple):
    """A Service that is not ours."""

    key: ServiceKey
    name: str
    spec: ServiceSpec | None  # None for the type ExternalName


class LocalSlice(NamedTuple):
    """An EndpointSlice that is not ours."""

    key: ServiceKey
    name: str
    content: Slice


class ExportObject(NamedTuple):
    """A ServiceExport."""

    key: ServiceKey
    name: str
    revision: Revision
    generation: int | None
    created: int
    labels: Any  # these and the annotations are the ones to export, unchecked
    annotations: Any
    conditions: list[Object]


class ImportObject(NamedTuple):
    """A ServiceImport of ours."""

    key: ServiceKey
    name: str
    revision: Revision
    labels: Mapping[str, str]
    annotations: Mapping[str, str]
    exports: Mapping[str, Export]  # empty if the annotation is missing or damaged
    spec: Object
    clusters: Any
    conditions: list[Object]


class DerivedService(NamedTuple):
    """The Service that gives an import its addresses. It is altered if it has another type or external IPs."""

    key: ServiceKey
    name: str
    revision: Revision
    spec: ServiceSpec
    addresses: tuple[str, ...]
    family_policy: str
    is_altered: bool
    has_selector: bool


class ImportedSlice(NamedTuple):
    """An EndpointSlice of ours."""

    key: ServiceKey
    name: str
    revision: Revision
    labels: Mapping[str, str]
    content: Slice
    owners: list[Object]


WrittenObject = ExportObject | ImportObject | DerivedService | ImportedSlice
CachedObject = LocalService | LocalSlice | WrittenObject


def name_derived_service(name: str) -> str:
    """A name of at most 63 characters, which no user would choose."""
    return f"imported-{name[:43]}-{blake2b(name.encode(), digest_size=5).hexdigest()}"


def trim_namespace(namespace: Object) -> str | None:
    """The name of a namespace in which objects can be created."""
    meta = namespace["metadata"]
    return None if meta.get("deletionTimestamp") else str(meta["name"])


def trim_service(service: Object) -> LocalService | DerivedService:
    meta, spec = service["metadata"], service.get("spec") or {}
    labels, name, kind = meta.get("labels") or {}, meta["name"], spec.get("type", "ClusterIP")
    if labels.get(IMPORTED) != "true" or name != name_derived_service(labels.get(IMPORT_NAME, "")):
        return LocalService(_read_key(meta), name, None if kind == "ExternalName" else _read_service_spec(spec))
    return DerivedService(
        ServiceKey(meta["namespace"], labels[IMPORT_NAME]),
        name,
        _read_revision(meta),
        _read_service_spec(spec),
        tuple(address for address in spec.get("clusterIPs") or () if address != "None"),
        spec.get("ipFamilyPolicy", ""),
        is_altered=bool(kind != "ClusterIP" or spec.get("externalIPs")),
        has_selector=bool(spec.get("selector")),
    )


def trim_slice(document: Object) -> LocalSlice | ImportedSlice | None:
    meta, family = document["metadata"], document.get("addressType")
    labels = meta.get("labels") or {}
    if family not in FAMILIES.values():
        return None
    condition = "serving" if ONLY_SERVING in labels else "ready"
    # Kubernetes uses only the first address of an endpoint, and one without the condition counts as ready.
    endpoints = tuple(
        ServiceEndpoint(endpoint["addresses"][0], endpoint.get("hostname") or "", endpoint.get("nodeName") or "")
        for endpoint in document.get("endpoints") or ()
        if endpoint.get("addresses") and (endpoint.get("conditions") or {}).get(condition) is not False
    )
    content = Slice(str(family), _read_ports(document), endpoints)
    if labels.get(MANAGED_BY) == MANAGER:
        key = ServiceKey(meta["namespace"], labels.get(IMPORT_NAME, ""))
        return ImportedSlice(
            key, meta["name"], _read_revision(meta), labels, content, meta.get("ownerReferences") or []
        )
    if SERVICE_NAME not in labels or not endpoints:
        return None
    return LocalSlice(ServiceKey(meta["namespace"], labels[SERVICE_NAME]), meta["name"], content)


def trim_export(export: Object) -> ExportObject:
    meta, spec = export["metadata"], _get_section(export, "spec")
    return ExportObject(
        _read_key(meta),
        meta["name"],
        _read_revision(meta),
        meta.get("generation"),
        int(datetime.fromisoformat(meta["creationTimestamp"]).timestamp()),
        spec.get("exportedLabels") or {},
        spec.get("exportedAnnotations") or {},
        _read_conditions(export),
    )


def trim_import(document: Object) -> ImportObject | None:
    meta = document["metadata"]
    labels, annotations = meta.get("labels") or {}, meta.get("annotations") or {}
    if labels.get(IMPORTED) != "true":
        return None
    exports = {}
    with contextlib.suppress(ProtocolError):
        exports = decode_exports(annotations.get(EXPORTS, ""))
    return ImportObject(
        _read_key(meta),
        meta["name"],
        _read_revision(meta),
        labels,
        annotations,
        exports,
        _get_section(document, "spec"),
        _get_section(document, "status").get("clusters"),
        _read_conditions(document),
    )


def _read_key(meta: Object) -> ServiceKey:
    return ServiceKey(meta["namespace"], meta["name"])


def _read_revision(meta: Object) -> Revision:
    return Revision(meta["uid"], meta["resourceVersion"])


def _get_section(document: Object, name: str) -> Object:
    section = document.get(name)
    return section if isinstance(section, dict) else {}


def _read_conditions(document: Object) -> list[Object]:
    conditions = _get_section(document, "status").get("conditions")
    return [entry for entry in conditions if isinstance(entry, dict)] if isinstance(conditions, list) else []


def _read_ports(holder: Object) -> tuple[ExportedPort, ...]:
    return tuple(
        ExportedPort(port.get("name") or "", port.get("protocol") or "TCP", port["port"], port.get("appProtocol") or "")
        for port in holder.get("ports") or ()
        if port.get("port")
    )


def _read_service_spec(spec: Object) -> ServiceSpec:
    timeout = ((spec.get("sessionAffinityConfig") or {}).get("clientIP") or {}).get("timeoutSeconds")
    return ServiceSpec(
        headless=spec.get("clusterIP") == "None",
        ports=_read_ports(spec),
        families=tuple(spec.get("ipFamilies") or ("IPv4",)),
        affinity_s=(timeout or _DEFAULT_AFFINITY_S) if spec.get("sessionAffinity") == "ClientIP" else 0,
        internal_policy=spec.get("internalTrafficPolicy") or "Cluster",
        distribution=spec.get("trafficDistribution") or "",
    )
