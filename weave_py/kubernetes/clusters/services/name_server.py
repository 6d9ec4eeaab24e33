"""Serves clusterset.local from this cluster's imported objects.

It needs neither the Lease nor the mesh, so every replica of the gateway runs it, and names resolve during a failover.
"""

import asyncio
import contextlib
import logging
from collections import Counter
from collections.abc import Iterable
from functools import partial
from ipaddress import ip_address, ip_network
from random import Random

from dns.clients import ClientPolicy
from dns.clusterset import ClusterSetZone, Host, ImportedService, ServicePort
from dns.interfaces import DnsClient
from dns.listener import open_listener
from weave_py.kubernetes.clusters.services import objects
from weave_py.kubernetes.clusters.services.cache import ObjectCache
from weave_py.kubernetes.clusters.services.catalog import derive_hostname
from weave_py.kubernetes.clusters.services.model import ServiceKey
from weave_py.kubernetes.clusters.services.objects import ImportedSlice, ImportObject
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.informer import Applied, Change, Deleted, Informer, Synced
from weave_py.shared.kube_api.resource import ENDPOINT_SLICES, SERVICE_IMPORTS
from weave_py.shared.runtime.component import Component
from weave_py.shared.runtime.metrics import MetricFamily, counter

_HEADLESS_SLICES = {"labelSelector": f"{objects.MANAGED_BY}={objects.MANAGER},{objects.HEADLESS}"}
# Only this cluster reaches the pod's address, and its resolvers may run on nodes.
_CLIENTS = ip_network("0.0.0.0/0"), ip_network("::/0")


class NameServer(Component):
    """The DNS server of the zone clusterset.local."""

    name = "clusterset-dns"

    def __init__(self, client: KubeClient, addresses: Iterable[object], port: int, log: logging.Logger) -> None:
        self._addresses = [(str(address), port) for address in addresses]
        self.counts: Counter[str] = Counter()  # the transports' counters, such as `udp-queries`
        self.listening: list[tuple[str, int]] = []  # the bound addresses and ports
        self._client = client
        self._cache = ObjectCache()
        self._imports = Informer(SERVICE_IMPORTS, objects.trim_import, optional=True, log=log)
        self._slices = Informer(ENDPOINT_SLICES, objects.trim_slice, query=_HEADLESS_SLICES, log=log)
        self.zone = ClusterSetZone(
            self._describe_service, Random(), [ip_address(own).packed for own, _ in self._addresses]
        )

    def list_failures(self) -> Iterable[str]:
        """List the faults. Every response is SERVFAIL until both watches have delivered their first list."""
        return () if self.zone.is_loaded else ("the imported Services have not been listed yet",)

    def metrics(self) -> Iterable[MetricFamily]:
        queries = {transport: self.counts[f"{transport}-queries"] for transport in ("udp", "tcp")}
        yield counter("weave_gateway_dns_queries", "Queries for clusterset.local.", queries, "transport")

    async def run(self) -> None:
        """Serve at all addresses until cancelled. Raises OSError if one cannot be bound."""
        clients = ClientPolicy(None, _CLIENTS, asyncio.get_running_loop().time, self.counts)
        with contextlib.ExitStack() as listeners:
            listeners.callback(self.listening.clear)
            for address in self._addresses:
                listener = await open_listener(
                    address, self._answer_datagram, self._answer_message, clients, self.counts
                )
                listeners.callback(listener.close)
                self.listening.append(listener.address)
            async with asyncio.TaskGroup() as tasks:
                tasks.create_task(self._imports.run(self._client, partial(self._apply_change, SERVICE_IMPORTS.plural)))
                tasks.create_task(self._slices.run(self._client, partial(self._apply_change, ENDPOINT_SLICES.plural)))

    def _answer_datagram(self, datagram: bytes, client: bytes) -> bytes | None:
        return self.zone.answer(datagram, tcp=False)

    def _answer_message(self, message: bytes, client: DnsClient) -> bool:
        if response := self.zone.answer(message, tcp=client.tcp):
            client.send(response)
        return response is not None

    def _apply_change(self, plural: str, change: Change) -> None:
        match change:
            case Applied(item) | Deleted(item):
                update = self._cache.store if isinstance(change, Applied) else self._cache.remove
                for key in {changed.key for changed in update(plural, item)}:
                    self.zone.invalidate(*key, exists=bool(self._cache.get_all(ImportObject, key)))
            case Synced():
                self.zone.is_loaded = self._imports.synced and self._slices.synced

    def _describe_service(self, namespace: str, name: str) -> ImportedService:
        key = ServiceKey(namespace, name)
        held = self._cache.get_one(ImportObject, key)
        spec = held.spec if held else {}
        try:
            if spec.get("type") == "Headless":
                slices = self._cache.get_all(ImportedSlice, key).values()
                return ImportedService(hosts=[host for part in slices for host in _list_hosts(part)])
            return ImportedService(
                [ip_address(address).packed for address in spec.get("ips") or ()],
                [ServicePort(str(p.get("name", "")), str(p["protocol"]), int(p["port"])) for p in spec["ports"]],
            )
        except ValueError, KeyError, TypeError, AttributeError:
            # Somebody has damaged the ServiceImport, and the active gateway is about to repair it.
            return ImportedService()


def _list_hosts(part: ImportedSlice) -> list[Host]:
    cluster = part.labels.get(objects.SOURCE_CLUSTER, "")
    ports = [ServicePort(port.name, port.protocol, port.number) for port in part.content.ports]
    return [
        Host(hostname or derive_hostname(address), cluster, ip_address(address).packed, ports)
        for address, hostname, _ in part.content.endpoints
    ]
