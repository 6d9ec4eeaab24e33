"""Plans the writes that make this cluster's objects match a Service of the clusterset. Sans-IO.

An import consists of EndpointSlices, one for each slice of each source; unless it is headless, a derived Service
without selector, whose cluster IPs are the clusterset IPs; and the ServiceImport. A plan has the writes that are
possible now: the ServiceImport follows once the derived Service has its addresses, and the rest after that.

The ServiceImport owns the slices, but not the derived Service. These two both have the addresses, so either can be
deleted and restored with the same ones. Source: KEP-1645, "Importing Services".
"""

from collections.abc import Collection, Iterator, Mapping, Sequence
from ipaddress import ip_address

from weave_py.kubernetes.clusters.services import objects
from weave_py.kubernetes.clusters.services.cache import ObjectCache
from weave_py.kubernetes.clusters.services.conditions import update_conditions
from weave_py.kubernetes.clusters.services.merge import MergedService
from weave_py.kubernetes.clusters.services.model import (
    FAMILIES,
    Condition,
    ExportedPort,
    ServiceEndpoint,
    ServiceKey,
    ServiceSpec,
    Slice,
    Source,
)
from weave_py.kubernetes.clusters.services.objects import DerivedService, ImportedSlice, ImportObject
from weave_py.kubernetes.clusters.services.wire import encode_exports
from weave_py.kubernetes.clusters.services.writes import Write, plan_create, plan_delete, plan_patch
from weave_py.shared.kube_api.resource import ENDPOINT_SLICES, SERVICE_IMPORTS, SERVICES, Object

_READY = Condition("Ready", True, "Ready", "The Service is imported")
_NO_FAMILY = Condition("Ready", False, "IPFamilyNotSupported", "This cluster's pods have no IP family of the Service")
# The values of `trafficDistribution` that ask for near endpoints.
_PREFER_LOCAL = ("PreferClose", "PreferSameZone", "PreferSameNode")


def plan_removal(key: ServiceKey, cache: ObjectCache) -> list[Write]:
    """Delete an import, its name first."""
    return [
        *(plan_delete(SERVICE_IMPORTS, item) for item in cache.get_all(ImportObject, key).values()),
        *(plan_delete(SERVICES, item) for item in cache.get_all(DerivedService, key).values()),
        *(plan_delete(ENDPOINT_SLICES, item) for item in cache.get_all(ImportedSlice, key).values()),
    ]


class ImportPlan:
    """The objects that import one Service.

    `families` are the IP families of this cluster's pods.
    """

    def __init__(
        self,
        key: ServiceKey,
        merged: MergedService,
        cache: ObjectCache,
        families: Collection[str],
        refusal: str = "",
        room: int = 0,
    ) -> None:
        self._key = key
        self._merged = merged
        self._refusal = refusal  # why the derived Service cannot be created
        self._room = room
        spec = merged.export.spec
        self._spec = spec._replace(families=tuple(family for family in spec.families if family in families))
        self._needs_address = not spec.headless and bool(self._spec.families)
        self._ports = _name_ports(spec.ports) if self._needs_address else spec.ports
        self._derived_name = objects.name_derived_service(key.name)
        self._import = cache.get_one(ImportObject, key)
        self._derived = cache.get_one(DerivedService, key)
        self._slices = cache.get_all(ImportedSlice, key)

    def list_writes(self, version: str, now: float) -> list[Write]:
        """List the necessary writes; endpoints are the most urgent. `version` is the served one of ServiceImports."""
        service_writes = list(self._plan_derived_service())
        waits = self._needs_address and not self._refusal and any(write.verb != "patch" for write in service_writes)
        return [*self._plan_slices(version), *service_writes, *(() if waits else self._plan_service_import(now))]

    # --- EndpointSlices ---

    def _plan_slices(self, version: str) -> Iterator[Write]:
        stale, local_ports = dict(self._slices), self._list_preferred_ports()
        owner = {"apiVersion": f"{SERVICE_IMPORTS.group}/{version}", "kind": "ServiceImport", "name": self._key.name}
        owners = [owner | {"uid": self._import.revision.uid}] if self._import else []
        for source in self._merged.sources:
            labels = self._build_slice_labels(source)
            for name, content in self._list_slices(source, () if source.is_local else local_ports):
                held = stale.pop(name, None)
                if held is None and owners:
                    body = _render_slice(labels, owners, content)
                    yield plan_create(ENDPOINT_SLICES, "EndpointSlice", self._key, name, body)
                elif held and ((held.content, held.owners) != (content, owners) or not _has_pairs(held.labels, labels)):
                    yield plan_patch(ENDPOINT_SLICES, held, _render_slice(labels, owners, content))
        unknown = {source.cluster for source in self._merged.sources if source.slices is None}
        for held in stale.values():
            if held.labels.get(objects.SOURCE_CLUSTER) not in unknown:
                yield plan_delete(ENDPOINT_SLICES, held)

    def _build_slice_labels(self, source: Source) -> dict[str, str | None]:
        """Return the labels of an imported slice.

        CoreDNS derives a PTR record from every ready endpoint in the cluster.

        Without a Service's name that record is malformed, and the query gets no response. For a local pod it would be a
        second one, which changes the canonical name of a StatefulSet's pod.
        """
        return {
            objects.IMPORTED: "true",
            objects.MANAGED_BY: objects.MANAGER,
            objects.IMPORT_NAME: self._key.name,
            objects.SOURCE_CLUSTER: source.cluster,
            objects.SERVICE_NAME: self._derived_name,
            objects.HEADLESS: "" if self._spec.headless else None,
            objects.ONLY_SERVING: "" if self._spec.headless and source.is_local else None,
        }

    def _list_preferred_ports(self) -> set[tuple[str, str]]:
        """The family and name of each port that only this cluster is to serve, since it has a ready endpoint for it."""
        if self._spec.headless or self._spec.distribution not in _PREFER_LOCAL:
            return set()
        parts = (part for source in self._merged.sources if source.is_local for _, part in self._list_slices(source))
        return {(part.family, port.name) for part in parts for port in part.ports}

    def _list_slices(self, source: Source, omitted: Collection[tuple[str, str]] = ()) -> Iterator[tuple[str, Slice]]:
        """Yield the slices of one source.

        A source serves the import's ports whose protocol and number it has, each at its own target port.
        """
        own_names = {(port.protocol, port.number): port.name for port in source.export.spec.ports}
        for identifier, part in (source.slices or {}).items():
            targets = {port.name: port.number for port in part.ports}
            ports = tuple(
                port._replace(number=targets[name])
                for port in self._ports
                if (name := own_names.get((port.protocol, port.number))) is not None and name in targets
                if (part.family, port.name) not in omitted
            )
            if part.family in self._spec.families and (ports or self._spec.headless):
                name = f"{self._derived_name}-{source.cluster}-{part.family.lower()}-{identifier}"
                yield name, part._replace(ports=ports)

    # --- the derived Service ---

    def _plan_derived_service(self) -> Iterator[Write]:
        held, families = self._derived, self._spec.families
        if held is None:
            if self._needs_address:
                labels = {objects.IMPORTED: "true", objects.IMPORT_NAME: self._key.name}
                # After a refusal, the previous addresses are given up: another Service may have got them.
                spec = self._render_service_spec([] if self._refusal else self._list_previous_addresses())
                body = {"metadata": {"labels": labels}, "spec": spec}
                yield plan_create(SERVICES, "Service", self._key, self._derived_name, body)
        elif (
            not self._needs_address
            or held.has_selector
            or not any(_find_family(first) in families for first in held.addresses[:1])
        ):
            # The slices that Kubernetes made for a selector end only with the Service, and its first address is fixed.
            yield plan_delete(SERVICES, held)
        elif (
            held.is_altered
            or held.family_policy != self._choose_family_policy()
            or held.spec != self._spec._replace(ports=self._ports, families=held.spec.families, distribution="")
        ):
            yield plan_patch(SERVICES, held, {"spec": self._render_service_spec(held.addresses[: len(families)])})

    def _list_previous_addresses(self) -> list[str]:
        addresses = self._import.spec.get("ips") if self._import else None
        if not isinstance(addresses, list):
            return []
        return [address for address in addresses if _find_family(address) in self._spec.families]

    def _choose_family_policy(self) -> str:
        # A cluster with dual-stack pods may have only one range for Services.
        return "PreferDualStack" if len(self._spec.families) > 1 else "SingleStack"

    def _render_service_spec(self, addresses: Sequence[str]) -> Object:
        only_family = list(self._spec.families) if len(self._spec.families) == 1 else None
        return {
            "type": "ClusterIP",
            "externalIPs": None,
            "trafficDistribution": None,
            "clusterIP": addresses[0] if addresses else None,
            "clusterIPs": list(addresses) or None,
            "ipFamilyPolicy": self._choose_family_policy(),
            "ipFamilies": list(map(_find_family, addresses)) or only_family,
            **_render_common_spec(self._spec._replace(ports=self._ports)),
        }

    # --- the ServiceImport ---

    def _plan_service_import(self, now: float) -> Iterator[Write]:
        held, sources = self._import, self._merged.sources
        addresses = list(self._derived.addresses) if self._derived and self._needs_address else []
        spec = _render_common_spec(self._spec) | {
            "type": "Headless" if self._spec.headless else "ClusterSetIP",
            "ips": addresses or None,
            "ipFamilies": list(map(_find_family, addresses)) or list(self._spec.families) or None,
            "trafficDistribution": self._spec.distribution or None,
        }
        # Keys that were exported before are removed, and those that others have added stay.
        previous, export = held.exports.values() if held else (), self._merged.export
        labels: dict[str, str | None] = {name: None for old in previous for name, _ in old.labels}
        labels |= dict(export.labels) | {objects.IMPORTED: "true"}
        annotations: dict[str, str | None] = {name: None for old in previous for name, _ in old.annotations}
        annotations |= dict(export.annotations)
        annotations[objects.EXPORTS] = encode_exports({source.cluster: source.export for source in sources})
        annotations[objects.ROOM] = str(self._room) if self._room else None
        body = {"metadata": {"labels": labels, "annotations": annotations}, "spec": spec}
        if held is None:
            yield plan_create(SERVICE_IMPORTS, "ServiceImport", self._key, self._key.name, body)
            return
        has_metadata = _has_pairs(held.labels, labels) and _has_pairs(held.annotations, annotations)
        if not has_metadata or not _has_pairs(held.spec, spec):
            yield plan_patch(SERVICE_IMPORTS, held, body)
        clusters = [{"cluster": name} for name in sorted(source.cluster for source in sources)]
        conditions = update_conditions(held.conditions, [self._judge_import(addresses)], now)
        if (held.clusters, held.conditions) != (clusters, conditions):
            status = {"clusters": clusters, "conditions": conditions, "endpointSliceObjects": "Present"}
            yield plan_patch(SERVICE_IMPORTS, held, {"status": status}, "status")

    def _judge_import(self, addresses: Sequence[str]) -> Condition:
        if not self._spec.families:
            return _NO_FAMILY
        if self._needs_address and not addresses:
            return Condition("Ready", False, "Pending", f"The Service {self._derived_name} is refused: {self._refusal}")
        return _READY


def _has_pairs(held: Mapping[str, object], wanted: Mapping[str, object]) -> bool:
    return all(held.get(name) == value for name, value in wanted.items())


def _find_family(address: object) -> str:
    """Return an address's IP family; empty if this is no address."""
    try:
        return FAMILIES[ip_address(str(address)).version]
    except ValueError:
        return ""


def _name_ports(ports: tuple[ExportedPort, ...]) -> tuple[ExportedPort, ...]:
    """Give the unnamed port a name if there are others, as a Service requires."""
    if len(ports) == 1:
        return ports
    taken = {port.name for port in ports}
    free = next(name for number in range(len(ports) + 1) if (name := f"unnamed-{number}") not in taken)
    return tuple(port if port.name else port._replace(name=free) for port in ports)


def _render_common_spec(spec: ServiceSpec) -> Object:
    """The fields that a Service and a ServiceImport share."""
    return {
        "ports": list(map(_render_port, spec.ports)),
        "sessionAffinity": "ClientIP" if spec.affinity_s else "None",
        "sessionAffinityConfig": {"clientIP": {"timeoutSeconds": spec.affinity_s}} if spec.affinity_s else None,
        "internalTrafficPolicy": spec.internal_policy,
    }


def _render_port(port: ExportedPort) -> Object:
    fields = {"name": port.name, "protocol": port.protocol, "port": port.number, "appProtocol": port.app_protocol}
    return {name: value for name, value in fields.items() if value}


def _render_endpoint(endpoint: ServiceEndpoint) -> Object:
    fields = {"addresses": [endpoint.address], "hostname": endpoint.hostname, "nodeName": endpoint.node}
    return {name: value for name, value in fields.items() if value}


def _render_slice(labels: Mapping[str, str | None], owners: list[Object], content: Slice) -> Object:
    conditions = {"ready": True} if labels[objects.ONLY_SERVING] is None else {"ready": False, "serving": True}
    return {
        "metadata": {"labels": labels, "ownerReferences": owners},
        "addressType": content.family,
        "ports": list(map(_render_port, content.ports)),
        "endpoints": [_render_endpoint(endpoint) | {"conditions": conditions} for endpoint in content.endpoints],
    }
