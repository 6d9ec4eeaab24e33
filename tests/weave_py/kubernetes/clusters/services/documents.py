"""The objects with which a user exports a Service, for the stand-in API server."""

from collections.abc import Iterable
from typing import Any

from tests.weave_py.shared.kube_api.objects import Objects

NAMESPACE = "shop"
OLD, NEW = "2026-01-01T00:00:00Z", "2026-06-01T00:00:00Z"


def put_service(objects: Objects, name: str = "web", namespace: str = NAMESPACE, **spec: Any) -> None:
    """By default it has the port `http`, 80."""
    spec = {"ports": [{"name": "http", "port": 80}]} | spec
    objects.put("services", {"metadata": {"namespace": namespace, "name": name}, "spec": spec})


def put_export(
    objects: Objects, name: str = "web", namespace: str = NAMESPACE, created: str = OLD, **spec: Any
) -> None:
    meta = {"namespace": namespace, "name": name, "creationTimestamp": created}
    objects.put("serviceexports", {"metadata": meta, "spec": spec})


def put_slice(
    objects: Objects,
    addresses: Iterable[str],
    name: str = "web",
    namespace: str = NAMESPACE,
    *,
    suffix: str = "a",
    ports: dict[str, int] | None = None,
) -> None:
    """An address may begin with `!` if it is not ready, and with `HOSTNAME=`. By default `http` leads to port 8080."""
    endpoints, family = [], "IPv4"
    for text in addresses:
        hostname, _, address = text.lstrip("!").rpartition("=")
        family = "IPv6" if ":" in address else family
        endpoint = {"addresses": [address], "conditions": {"ready": not text.startswith("!")}, "nodeName": "node1"}
        endpoints.append(endpoint | ({"hostname": hostname} if hostname else {}))
    meta = {"namespace": namespace, "name": f"{name}-{suffix}", "labels": {"kubernetes.io/service-name": name}}
    targets = [{"name": port, "port": number} for port, number in ({"http": 8080} if ports is None else ports).items()]
    objects.put("endpointslices", {"metadata": meta, "addressType": family, "ports": targets, "endpoints": endpoints})


def export_service(
    objects: Objects,
    addresses: Iterable[str],
    name: str = "web",
    namespace: str = NAMESPACE,
    created: str = OLD,
    **spec: Any,
) -> None:
    put_service(objects, name, namespace, **spec)
    put_slice(objects, addresses, name, namespace)
    put_export(objects, name, namespace, created)
