"""Parses Pod, Namespace and Node objects into the parts that policies depend on."""

import contextlib
import json
import math
import re
from collections.abc import Iterable, Iterator, Mapping
from dataclasses import dataclass
from datetime import datetime
from enum import Enum, auto
from functools import lru_cache
from ipaddress import ip_address, ip_network
from sys import intern
from typing import Any, NamedTuple

from weave_py.policy.model.policy import NamedPort
from weave_py.policy.model.ranges import Network
from weave_py.policy.model.selector import Labels
from weave_py.policy.model.traffic import Protocol
from weave_py.shared.kube_api.resource import BRIDGE_ADDRESSES, OTHER_ADDRESSES, POD_ADDRESSES

Document = Mapping[str, Any]
PodKey = tuple[str, str]

# The API server gives each namespace this label, with its name.
NAMESPACE_LABEL = "kubernetes.io/metadata.name"
# This separates name and UID in the key of a lingering pod (`weave_py.policy.model.pods`). No name contains it.
LINGERING_MARK = "~"
MAX_OTHER_ADDRESSES = 256
# The replicas of a workload have equal labels and ports, and share one copy.
_SHARED_VALUES = 512
NO_ADDRESSES: frozenset[bytes] = frozenset()
_FINISHED_PHASES = ("Succeeded", "Failed")
_PROTOCOLS = {protocol.name: protocol for protocol in Protocol}
# This annotation holds the UID of a static pod. The API server shows a mirror pod, which has another UID.
# Unlike `config.hash`, it cannot be added later, and the kubelet runs no other pod that has it.
_STATIC_UID_ANNOTATION = "kubernetes.io/config.mirror"
# Labels that belong to one pod, one run, one place or one release.
_VOLATILE = re.compile(
    r"(.*/)?(version|chart|controller-uid|job-name|job-completion-index|pod-name|pod-index|pod-template-generation)"
    r"|.*-hash|topology\.kubernetes\.io/.*"
)


class HostPort(NamedTuple):
    """A port of the node that DNAT forwards to a pod. Without `address`, it is open on all of the node's."""

    protocol: Protocol
    port: int
    container_port: int
    address: bytes | None


class Probe(NamedTuple):
    """The kubelet's TCP connections for a probe, or for a lifecycle hook. Times are in seconds."""

    port: int
    period: float  # infinite for a hook
    timeout: int
    startup_time: int = 0  # how long a startup probe lasts at most; 0 for the others
    is_http: bool = False
    is_active: bool = True  # the container is in the probe's phase
    begins: float = 0.0  # the Unix time at which the initial delay ends
    request: tuple[str, str] | None = None  # the method and the target of an HTTP or gRPC request


@dataclass(frozen=True, slots=True)
class Pod:
    """A pod, as far as policies depend on it."""

    key: PodKey
    uid: str
    created: str  # a timestamp that sorts as text
    labels: Labels
    addresses: tuple[bytes, ...]  # from its status, in network byte order
    node: str
    host_network: bool
    finished: bool
    ports: tuple[tuple[NamedPort, int], ...]
    host_ports: tuple[HostPort, ...] = ()
    probes: tuple[Probe, ...] = ()
    is_static: bool = False
    is_terminating: bool = False
    lacks_sandbox: bool = False
    # All TCP ports that its containers declare, with or without a name.
    tcp_ports: tuple[int, ...] = ()
    # Whether it comes from its node (`weave_py.policy.model.descriptions`), and not from the API server.
    is_described: bool = False

    @property
    def namespace(self) -> str:
        return self.key[0]

    @property
    def name(self) -> str:
        """The pod's name within its namespace."""
        return strip_lingering_key(self.key)[1]

    @property
    def is_lingering(self) -> bool:
        """Whether its Pod is deleted, replaced or finished, while its sandbox still exists."""
        return LINGERING_MARK in self.key[1]

    @property
    def probed_ports(self) -> set[int]:
        return {probe.port for probe in self.probes}

    def runs_on(self, node: str) -> bool:
        """Whether the pod may have a sandbox with addresses of its own on this node."""
        return self.node == node and not (self.host_network or self.finished)

    def port_number(self, named: NamedPort) -> int | None:
        """The number of a named port. If several containers declare the name, the first one counts."""
        return next((number for port, number in self.ports if port == named), None)

    def __str__(self) -> str:
        return f"{self.namespace}/{self.name}"


class PodAddresses(NamedTuple):
    """The addresses that a pod has according to its node: none after CNI DEL."""

    uid: str
    addresses: tuple[bytes, ...]
    outdated: tuple[bytes, ...] = ()  # the addresses in its status, if the node has seen other ones there

    def accounts_for(self, status: tuple[bytes, ...]) -> bool:
        """Whether the node knew of these addresses in the status. If not, it has stopped publishing."""
        return set(status).issubset(self.addresses + self.outdated)


class Carrier(Enum):
    """How a node's weave-npc exchanges the addresses of pods, according to its annotation."""

    NONE = auto()  # it has not run since the boot, or is Weave Net's
    ANNOTATION = auto()  # it has no router
    MESH = auto()


class Describer(NamedTuple):
    """Who describes a node's pods in a large cluster."""

    peer: int  # its router; 0 before it has one
    public_key: str  # that of its weave-npc, in hex


@dataclass(frozen=True, slots=True)
class Node:
    """A node, with the addresses in its status and those on the pods' bridge."""

    name: str
    labels: Labels
    addresses: frozenset[bytes]
    bridge_addresses: frozenset[bytes]
    boot_id: str = ""
    # The pods in its annotation, at `pods_version`; None if that lists none since the last boot.
    pod_addresses: Mapping[PodKey, PodAddresses] | None = None
    # The addresses that it lists only as an ExternalIP. In most clouds a NAT gateway has them.
    external_addresses: frozenset[bytes] = frozenset()
    pod_cidrs: tuple[Network, ...] = ()
    # The addresses by which other nodes' pods see it, if these are not the `bridge_addresses`.
    source_addresses: frozenset[bytes] = frozenset()
    carrier: Carrier = Carrier.NONE
    pods_version: int = 0
    is_ready: bool = True
    describer: Describer | None = None
    # The addresses that its weave-npc has found besides these. Only the policies for nodes know them.
    other_addresses: frozenset[bytes] = frozenset()


def make_lingering_key(key: PodKey, uid: str) -> PodKey:
    """Return the key that a pod has while it lingers, which leaves its name to a successor."""
    namespace, name = strip_lingering_key(key)
    return namespace, f"{name}{LINGERING_MARK}{uid}"


def strip_lingering_key(key: PodKey) -> PodKey:
    """Return the namespace and the name in any pod's key."""
    return key[0], key[1].partition(LINGERING_MARK)[0]


def parse_node(document: Document) -> Node:
    metadata = document["metadata"]
    annotations = metadata.get("annotations") or {}
    on_bridge, others = (_parse_address_list(annotations.get(name)) for name in (BRIDGE_ADDRESSES, OTHER_ADDRESSES))
    boot_id = ((document.get("status") or {}).get("nodeInfo") or {}).get("bootID") or ""
    text = annotations.get(POD_ADDRESSES) or ""
    carrier, describer, version, published = _parse_pod_addresses_annotation(text, boot_id)
    addresses = parse_node_addresses(document)
    external = parse_node_addresses(document, "ExternalIP") - parse_node_addresses(document, "InternalIP")
    cidrs = tuple(_parse_pod_cidrs(document.get("spec") or {}))
    conditions = (document.get("status") or {}).get("conditions") or ()
    is_ready = all(one.get("status") == "True" for one in conditions if one.get("type") == "Ready")
    fields = metadata["name"], parse_labels(document), addresses, on_bridge, boot_id, published, external, cidrs
    return Node(
        *fields, carrier=carrier, pods_version=version, is_ready=is_ready, describer=describer, other_addresses=others
    )


def _parse_address_list(text: object) -> frozenset[bytes]:
    texts = str(text or "").replace(",", " ").split()[:MAX_OTHER_ADDRESSES]
    return frozenset(filter(None, map(pack_address, texts))) if texts else NO_ADDRESSES


def _parse_pod_cidrs(spec: Document) -> Iterator[Network]:
    """Yield the podCIDRs with room for a gateway and a pod. The API server accepts forms that Python does not."""
    for text in spec.get("podCIDRs") or ():
        with contextlib.suppress(ValueError):
            if (network := ip_network(text, strict=False)).num_addresses > 2:
                yield network


def format_pod_addresses_annotation(
    pods: Mapping[PodKey, PodAddresses] | None,
    boot_id: str,
    carrier: Carrier = Carrier.ANNOTATION,
    version: int = 0,
    describer: Describer | None = None,
) -> str:
    """Encode a Node's annotation. Source: docs/protocol/extensions.md, "Owners"."""
    document: dict[str, object] = {"boot": boot_id, "mesh": carrier is Carrier.MESH}
    if describer is not None:
        document["describer"] = describer
    if pods is not None:
        rows = {"/".join(key): [pod.uid, *format_addresses(pod.addresses)] for key, pod in pods.items()}
        outdated = {"/".join(key): format_addresses(pod.outdated) for key, pod in pods.items() if pod.outdated}
        document |= {"version": version, "pods": rows, "outdated": outdated}
    return json.dumps(document, separators=(",", ":"), sort_keys=True)


def format_addresses(addresses: tuple[bytes, ...]) -> list[str]:
    return [str(ip_address(address)) for address in addresses]


def parse_addresses(texts: Iterable[object]) -> tuple[bytes, ...]:
    """Raises ValueError."""
    return tuple(dict.fromkeys(ip_address(str(text)).packed for text in texts))


def _parse_pod_addresses_annotation(
    text: str, boot_id: str
) -> tuple[Carrier, Describer | None, int, dict[PodKey, PodAddresses] | None]:
    """Return carrier, describer, version and pods. A malformed annotation, or one of an earlier boot, is ignored."""
    with contextlib.suppress(ValueError, TypeError, KeyError, AttributeError, RecursionError, OverflowError):
        document, pods = json.loads(text), {}
        for pod, (uid, *texts) in document.get("pods", {}).items():
            namespace, name = pod.split("/")
            outdated = parse_addresses(document.get("outdated", {}).get(pod, []))
            pods[intern(namespace), name] = PodAddresses(str(uid), parse_addresses(texts), outdated)
        carrier = Carrier.MESH if document.get("mesh") else Carrier.ANNOTATION
        if document["boot"] == boot_id:
            peer, public_key = document.get("describer") or (0, "")
            describer = Describer(int(peer), str(public_key)) if public_key else None
            return carrier, describer, int(document.get("version", 0)), pods if "pods" in document else None
    return Carrier.NONE, None, 0, None


def parse_pod(document: Document) -> Pod:
    metadata, spec, status = document["metadata"], document.get("spec") or {}, document.get("status") or {}
    return Pod(
        key=(intern(metadata["namespace"]), metadata["name"]),
        uid=_runtime_uid(metadata),
        created=metadata.get("creationTimestamp") or "",
        labels=parse_labels(document),
        addresses=tuple(dict.fromkeys(_parse_pod_addresses(status))),
        node=intern(spec.get("nodeName") or ""),
        host_network=bool(spec.get("hostNetwork")),
        finished=status.get("phase") in _FINISHED_PHASES,
        ports=_share_ports(*_parse_named_ports(spec)),
        tcp_ports=tuple(port["containerPort"] for protocol, port in _list_ports(spec) if protocol is Protocol.TCP),
        host_ports=tuple(_parse_host_ports(spec)),
        probes=tuple(_parse_probes(spec, status)),
        is_terminating=bool(metadata.get("deletionTimestamp")),
        is_static=_STATIC_UID_ANNOTATION in (metadata.get("annotations") or {}),
        lacks_sandbox=any(
            one.get("type") == "PodReadyToStartContainers" and one.get("status") == "False"
            for one in status.get("conditions") or ()
        ),
    )


def _runtime_uid(metadata: Document) -> str:
    """The UID that the container runtime uses for a pod."""
    return (metadata.get("annotations") or {}).get(_STATIC_UID_ANNOTATION) or metadata.get("uid") or ""


def parse_labels(document: Document) -> Labels:
    """The labels of any object."""
    return _share_labels(*(document["metadata"].get("labels") or {}).items())


@lru_cache(_SHARED_VALUES)
def _share_labels(*pairs: tuple[str, str]) -> Labels:
    return {intern(key): intern(value) for key, value in pairs}


@lru_cache(_SHARED_VALUES)
def _share_ports(*ports: tuple[NamedPort, int]) -> tuple[tuple[NamedPort, int], ...]:
    return ports


@lru_cache(maxsize=1024)
def is_volatile(label: str) -> bool:
    return bool(_VOLATILE.fullmatch(label))


def parse_node_addresses(document: Document, kind: str = "") -> frozenset[bytes]:
    """Return a Node object's IP addresses, without its host names. `kind` selects one type of address."""
    entries = (one for one in (document.get("status") or {}).get("addresses") or () if kind in ("", one.get("type")))
    return frozenset(filter(None, (pack_address(entry.get("address") or "") for entry in entries)))


def pack_address(text: str) -> bytes | None:
    """An address in network byte order, 4 or 16 bytes; None if the text is not an address."""
    try:
        return ip_address(text).packed
    except ValueError:
        return None


def _parse_pod_addresses(status: Document) -> Iterator[bytes]:
    texts = [entry.get("ip") for entry in status.get("podIPs") or ()] or [status.get("podIP")]
    return filter(None, (pack_address(text or "") for text in texts))


def _parse_named_ports(spec: Document) -> Iterator[tuple[NamedPort, int]]:
    """The named ports of all containers. An init container's port counts only if no other container uses the name."""
    seen = set()
    for protocol, port in _list_ports(spec):
        if port.get("name") and (named := NamedPort(intern(port["name"]), protocol)) not in seen:
            seen.add(named)
            yield named, int(port["containerPort"])


def _parse_host_ports(spec: Document) -> Iterator[HostPort]:
    for protocol, port in _list_ports(spec):
        if port.get("hostPort"):
            address = pack_address(port.get("hostIP") or "") or b""
            yield HostPort(protocol, port["hostPort"], port["containerPort"], address if any(address) else None)


def _parse_probes(spec: Document, status: Document) -> Iterator[Probe]:
    for container in _list_containers(spec):
        for kind in ("startupProbe", "readinessProbe", "livenessProbe"):
            if (probe := container.get(kind)) and (port := _find_handler_port(probe, container)):
                yield _parse_probe(probe, port, _find_container_status(container, status), kind == "startupProbe")
        for hook in map((container.get("lifecycle") or {}).get, ("postStart", "preStop")):
            if hook and (port := _find_handler_port(hook, container)):
                timeout = spec.get("terminationGracePeriodSeconds") or 30
                yield Probe(port, math.inf, timeout, is_http=True, request=_parse_handler_request(hook))


def _parse_probe(probe: Document, port: int, status: Document, is_startup: bool) -> Probe:
    """Parse a probe. `status` is the container's; without one, any probe may be running."""
    period, delay = probe.get("periodSeconds") or 10, probe.get("initialDelaySeconds") or 0
    started_at = ((status.get("state") or {}).get("running") or {}).get("startedAt")
    return Probe(
        port,
        period,
        timeout=probe.get("timeoutSeconds") or 1,
        startup_time=(probe.get("failureThreshold") or 3) * period if is_startup else 0,
        is_http="httpGet" in probe,
        is_active=status.get("started") != is_startup,
        begins=datetime.fromisoformat(started_at).timestamp() + delay if started_at else 0.0,
        request=_parse_handler_request(probe),
    )


def _parse_handler_request(handler: Document) -> tuple[str, str] | None:
    if request := handler.get("httpGet"):
        return "GET", intern(request.get("path") or "/")
    return ("POST", "/grpc.health.v1.Health/Check") if handler.get("grpc") else None


def _find_container_status(container: Document, status: Document) -> Document:
    statuses = (*(status.get("containerStatuses") or ()), *(status.get("initContainerStatuses") or ()))
    return next((one for one in statuses if one.get("name") == container.get("name")), {})


def _find_handler_port(handler: Document, container: Document) -> int | None:
    port = (handler.get("httpGet") or handler.get("tcpSocket") or handler.get("grpc") or {}).get("port")
    if port is None or isinstance(port, int):
        return port
    return next((one["containerPort"] for one in container.get("ports") or () if one.get("name") == port), None)


def _list_containers(spec: Document) -> tuple[Document, ...]:
    return *(spec.get("containers") or ()), *(spec.get("initContainers") or ())


def _list_ports(spec: Document) -> Iterator[tuple[Protocol, Document]]:
    for container in _list_containers(spec):
        for port in container.get("ports") or ():
            if protocol := _PROTOCOLS.get(port.get("protocol") or "TCP"):
                yield protocol, port
