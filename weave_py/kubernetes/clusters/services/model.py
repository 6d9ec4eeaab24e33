"""An exported Service, as gateways exchange it. The types are immutable, and equal if their content is."""

from collections.abc import Mapping
from typing import NamedTuple

# Labels or annotations, sorted.
Pairs = tuple[tuple[str, str], ...]
FAMILIES = {4: "IPv4", 6: "IPv6"}


class ServiceKey(NamedTuple):
    """The namespace and name of a Service. Services with the same key are one Service in all clusters."""

    namespace: str
    name: str

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


class ExportedPort(NamedTuple):
    """A port of a Service, or in a slice the target port with the same name."""

    name: str
    protocol: str
    number: int
    app_protocol: str = ""


class ServiceSpec(NamedTuple):
    """What clients see of a Service."""

    headless: bool = False
    ports: tuple[ExportedPort, ...] = ()
    families: tuple[str, ...] = ("IPv4",)
    affinity_s: int = 0  # the timeout of ClientIP affinity, or 0 without affinity
    internal_policy: str = "Cluster"
    distribution: str = ""


class Export(NamedTuple):
    """A ServiceExport with its Service."""

    created: int  # the Unix time that decides conflicts
    spec: ServiceSpec
    labels: Pairs = ()
    annotations: Pairs = ()


class ServiceEndpoint(NamedTuple):
    """A ready endpoint. Its node is known only in its own cluster."""

    address: str
    hostname: str = ""
    node: str = ""


class Slice(NamedTuple):
    """The ready endpoints of one EndpointSlice."""

    family: str
    ports: tuple[ExportedPort, ...]
    endpoints: tuple[ServiceEndpoint, ...]


class ExportedService(NamedTuple):
    """One cluster's part of a Service, with its slices by ID."""

    export: Export
    slices: Mapping[str, Slice]


class ServiceChange(NamedTuple):
    """The current export, and the slices that changed. A deleted slice is None."""

    export: Export
    slices: Mapping[str, Slice | None]


# The content of a gossiped update. A Service that is no longer exported is None.
Changes = Mapping[ServiceKey, ServiceChange | None]


class Source(NamedTuple):
    """A cluster that exports a Service, with addresses as this cluster reaches them."""

    cluster: str
    export: Export
    # None while the cluster's state is not known yet, so that its imported slices must stay as they are.
    slices: Mapping[str, Slice] | None
    is_local: bool = False


class Condition(NamedTuple):
    """A condition in the status of a ServiceExport or ServiceImport."""

    type: str
    status: bool
    reason: str
    message: str
