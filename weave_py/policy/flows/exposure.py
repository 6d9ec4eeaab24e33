"""Reads from the API server which pods are behind node ports, load balancers and external IPs."""

import asyncio
import math
from collections.abc import Iterable, Iterator
from datetime import datetime

from weave_py.policy.flows.node_ports import ExposedPort, Exposure
from weave_py.policy.model.cluster import Model
from weave_py.policy.model.objects import is_volatile, pack_address
from weave_py.policy.model.traffic import Protocol
from weave_py.policy.service_lookup import list_services
from weave_py.policy.timing import TIMING
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.errors import KubeError
from weave_py.shared.kube_api.resource import ENDPOINT_SLICES, Object


async def fetch_exposure(client: KubeClient, model: Model) -> Exposure | None:
    """Read the Services that outside clients can reach; None if they or their endpoints cannot be listed."""
    exposure = Exposure({}, set(), {}, {}, set())
    try:
        async with asyncio.timeout(TIMING.service_list_timeout):
            async for service in list_services(client):
                spec, namespace = service["spec"], service["metadata"]["namespace"]
                exposure.cluster_ips.update(filter(None, map(pack_address, spec.get("clusterIPs") or ())))
                if spec.get("type") not in ("NodePort", "LoadBalancer") and not spec.get("externalIPs"):
                    continue
                exposure.changed[namespace] = max(exposure.changed.get(namespace, 0.0), _read_change_time(service))
                exposure.node_ports.update(
                    (_read_protocol(one), one.get("nodePort", 0)) for one in spec.get("ports", ())
                )
                ports = exposure.local_ports if spec.get("externalTrafficPolicy") == "Local" else exposure.ports
                for port in await _fetch_target_ports(client, model, service, exposure.changed):
                    ports.setdefault(port.namespace, []).append(port)
    except KubeError, TimeoutError:
        return None
    return exposure


def _read_change_time(found: Object, field: str = "f:spec") -> float:
    """Return when a Service's spec may last have changed. It has no generation, so its field managers are read."""
    writes = (one for one in found.get("metadata", {}).get("managedFields") or () if field in one.get("fieldsV1", ()))
    return max((datetime.fromisoformat(one["time"]).timestamp() for one in writes if "time" in one), default=math.inf)


def _read_protocol(port: Object) -> Protocol:
    return Protocol[port.get("protocol", "TCP")]


async def _fetch_target_ports(
    client: KubeClient, model: Model, service: Object, changed: dict[str, float]
) -> Iterable[ExposedPort]:
    namespace, ports = service["metadata"]["namespace"], service["spec"].get("ports", ())
    if selector := service["spec"].get("selector"):
        return [
            ExposedPort(namespace, selector, _read_protocol(one), one.get("targetPort") or one["port"]) for one in ports
        ]
    query = {"labelSelector": f"kubernetes.io/service-name={service['metadata']['name']}"}
    slices = (await client.list(ENDPOINT_SLICES, namespace, query=query, limit=0)).get("items") or ()
    for part in slices:
        changed[namespace] = max(changed[namespace], _read_change_time(part, "f:endpoints"))
    if not any(part.get("endpoints") for part in slices):
        # Nothing records where it led while it had endpoints.
        return [ExposedPort(namespace, {}, _read_protocol(one), None) for one in ports]
    return [port for part in slices for port in _read_slice_ports(part, model)]


def _read_slice_ports(part: Object, model: Model) -> Iterator[ExposedPort]:
    """An endpoint may be a pod of any namespace, and stands for its workload."""
    addresses = {pack_address(text) for one in part.get("endpoints") or () for text in one["addresses"]}
    for pod in filter(None, map(model.owner, sorted(filter(None, addresses)))):
        labels = {key: value for key, value in pod.labels.items() if not is_volatile(key)}
        for port in part.get("ports") or ():
            yield ExposedPort(pod.namespace, labels, _read_protocol(port), port.get("port"))
