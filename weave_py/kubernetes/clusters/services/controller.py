"""Exports this cluster's Services and imports the clusterset's Services, in the active gateway.

Theory of operation. Watches fill a cache. A change there, or in another cluster's exports, queues the Service that it
belongs to. A worker then compares that Service's objects with what its sources call for, and writes the difference. So
the same step creates an import, repairs an edited object, and deletes what an earlier gateway left behind. Nothing is
published or written before every watch has delivered its first list.
"""

import asyncio
import logging
import time
from collections.abc import Iterable, Sequence
from functools import partial

from mesh.base.names import PeerName
from mesh.base.timers import CoalescedCall, Scheduler
from mesh.gossip.replication import Replica
from weave_py.kubernetes.clusters.fields import Network
from weave_py.kubernetes.clusters.names import NAMESPACE
from weave_py.kubernetes.clusters.services import objects
from weave_py.kubernetes.clusters.services.cache import ObjectCache
from weave_py.kubernetes.clusters.services.catalog import Catalog
from weave_py.kubernetes.clusters.services.conditions import plan_export_status
from weave_py.kubernetes.clusters.services.exporter import Exporter, is_in_ranges
from weave_py.kubernetes.clusters.services.imports import ImportPlan, plan_removal
from weave_py.kubernetes.clusters.services.merge import merge_sources
from weave_py.kubernetes.clusters.services.model import FAMILIES, Changes, ServiceKey
from weave_py.kubernetes.clusters.services.objects import (
    CachedObject,
    DerivedService,
    ExportObject,
    ImportedSlice,
    ImportObject,
    LocalService,
    LocalSlice,
)
from weave_py.kubernetes.clusters.services.wire import CHANNEL, ExportsCodec
from weave_py.kubernetes.clusters.services.work_queue import WorkQueue
from weave_py.kubernetes.clusters.services.writer import Writer
from weave_py.kubernetes.clusters.services.writes import Write
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.informer import Applied, Change, Deleted, Discovered, Informer, Synced, Trim
from weave_py.shared.kube_api.resource import (
    ENDPOINT_SLICES,
    NAMESPACES,
    SERVICE_EXPORTS,
    SERVICE_IMPORTS,
    SERVICES,
    Resource,
)
from weave_py.shared.runtime.component import Component, OpenChannel
from weave_py.shared.runtime.metrics import MetricFamily, counter, gauge

# Changes of exports within this time travel in one message.
_PUBLISH_DELAY_S = 0.02
# The number of requests that may be in flight.
_WORKERS = 16
_WATCHED: dict[Resource, Trim] = {
    NAMESPACES: objects.trim_namespace,
    SERVICES: objects.trim_service,
    ENDPOINT_SLICES: objects.trim_slice,
    SERVICE_EXPORTS: objects.trim_export,
    SERVICE_IMPORTS: objects.trim_import,
}


class ServicesController(Component):
    """Exports and imports Services. Pass each change of the members to `catalog.set_members`."""

    name = "services"
    _replica: Replica[Changes]

    def __init__(
        self,
        client: KubeClient,
        ourself: PeerName,
        pod_ranges: Sequence[Network],
        scheduler: Scheduler,
        log: logging.Logger,
    ) -> None:
        self._client = client
        self._log = log
        self._pod_ranges = pod_ranges
        self._families = {FAMILIES[network.version] for network in pod_ranges}
        self._cache = ObjectCache()
        self._exporter = Exporter(self._cache, pod_ranges)
        self.catalog = Catalog(ourself, self._exporter.table, scheduler, self._queue_services, log)
        self.queue = WorkQueue()
        self._versions: dict[str, str] = {}
        self.writer = Writer(client, self._cache, self.queue, self._versions, log)
        self._informers = {
            resource: Informer(resource, trim, optional=resource.group == SERVICE_EXPORTS.group, log=log)
            for resource, trim in _WATCHED.items()
        }
        self._is_synced = asyncio.Event()
        self._changed_exports: set[ServiceKey] = set()
        self._publication = CoalescedCall(scheduler, _PUBLISH_DELAY_S, self._publish_exports)
        # The Services that wait for each missing namespace.
        self._waiting: dict[str, set[ServiceKey]] = {}

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._replica = Replica(CHANNEL, open_channel, ExportsCodec(), self.catalog)

    async def run(self) -> None:
        """Run until cancelled."""
        async with asyncio.TaskGroup() as tasks:
            for resource, informer in self._informers.items():
                tasks.create_task(informer.run(self._client, partial(self._apply_change, resource)))
            await self._is_synced.wait()
            for _ in range(_WORKERS):
                tasks.create_task(self._run_worker())

    def metrics(self) -> Iterable[MetricFamily]:
        failing, writes = self.writer.count_failing(), self.writer.requests
        yield gauge("weave_gateway_services_queued", "Services that wait to be imported or updated.", len(self.queue))
        yield gauge("weave_gateway_services_failing", "Services whose objects cannot be written.", failing)
        yield counter("weave_gateway_service_writes", "Writes of imports and conditions.", writes, "verb", "result")

    def list_system_pods(self, port: int) -> dict[str, str]:
        """By node, the address of a ready pod behind a Service of kube-system: with this port, or for 0 not ours."""
        keys = (key for key in self._cache.list_keys(LocalSlice) if key.namespace == NAMESPACE)
        chosen = (key for key in keys if port or not key.name.startswith("weave-"))
        parts = (part.content for key in chosen for part in self._cache.get_all(LocalSlice, key).values())
        serving = (part for part in parts if not port or any(one.number == port for one in part.ports))
        pods = (one for part in serving for one in part.endpoints if is_in_ranges(one.address, self._pod_ranges))
        return {pod.node: pod.address for pod in pods}

    # --- changes ---

    def _apply_change(self, resource: Resource, change: Change) -> None:
        match change:
            case Applied(str(namespace)):
                self._queue_services(self._waiting.pop(namespace, ()))
            case Applied(item):
                self._on_objects_changed(self._cache.store(resource.plural, item))
            case Deleted(item) if resource is not NAMESPACES:
                self._on_objects_changed(self._cache.remove(resource.plural, item))
            case Synced() if not self._is_synced.is_set():
                self._start_when_synced()
            case Discovered(version) if version != self._versions.get(resource.plural):
                self._versions[resource.plural] = version
                self._queue_services(None)

    def _start_when_synced(self) -> None:
        if all(informer.synced for informer in self._informers.values()):
            self._is_synced.set()
            self._changed_exports.update(self._cache.list_keys(ExportObject))
            self._publish_exports()
            self._queue_services(None)

    def _on_objects_changed(self, items: Iterable[CachedObject]) -> None:
        if not self._is_synced.is_set():
            return
        for item in items:
            if isinstance(item, ExportObject) or (
                isinstance(item, LocalService | LocalSlice) and item.key in self._exporter.verdicts
            ):
                self._changed_exports.add(item.key)
                self._publication.request()
            if not isinstance(item, LocalService | LocalSlice):
                self.queue.add(item.key)

    def _publish_exports(self) -> None:
        changes, examined = self._exporter.update_exports(self._changed_exports)
        self._changed_exports.clear()
        # Even an empty first version matters: it replaces what the other clusters hold of our predecessor.
        if changes or not self._replica.version.number:
            self._replica.publish(changes)
        self._queue_services(sorted(examined))

    def _queue_services(self, keys: Iterable[ServiceKey] | None) -> None:
        """Queue the Services whose sources changed, or with None all."""
        if keys is None:
            held = self._cache.list_keys(ExportObject, ImportObject, DerivedService, ImportedSlice)
            for key in (*self.catalog.list_keys(), *held):
                # When a cluster is lost, the Services that others can still serve must drop its endpoints first.
                imported = self._cache.get_one(ImportObject, key)
                self.queue.add(key, urgent=imported is not None and len(imported.exports) > 1)
        else:
            for key in keys:
                self.queue.add(key, urgent=bool(self._cache.get_all(ImportObject, key)))

    # --- workers ---

    async def _run_worker(self) -> None:
        while True:
            key = await self.queue.take()
            try:
                await self.writer.perform_writes(key, self._plan_writes(key))
            except Exception:
                # One Service must not stop the others, nor the gateway and its traffic.
                self._log.exception("Failed to import the Service %s", key)
            finally:
                self.queue.finish(key)

    def _plan_writes(self, key: ServiceKey) -> list[Write]:
        # A changed export is queued again when it is published, and all Services are when the start is over.
        if key in self._changed_exports or (self.catalog.is_starting and not self.catalog.local_name):
            return []
        verdict, held = self._exporter.verdicts.get(key), self._cache.get_one(ImportObject, key)
        sources = self.catalog.list_sources(key, verdict.service if verdict else None, held.exports if held else {})
        merged, now = merge_sources(sources), time.time()
        if ("", key.namespace) not in self._informers[NAMESPACES].objects:
            self._wait_for_namespace(key, is_wanted=bool(merged or verdict))
            return []
        if merged is None:
            writes = plan_removal(key, self._cache)
        else:
            room = verdict.room if verdict else 0
            plan = ImportPlan(key, merged, self._cache, self._families, self.writer.get_refusal(key), room)
            writes = plan.list_writes(self._versions.get(SERVICE_IMPORTS.plural, ""), now)
        if verdict and (export := self._cache.get_one(ExportObject, key)):
            writes += plan_export_status(export, verdict, merged, now)
        return writes

    def _wait_for_namespace(self, key: ServiceKey, *, is_wanted: bool) -> None:
        waiting = self._waiting.setdefault(key.namespace, set())
        (waiting.add if is_wanted else waiting.discard)(key)
        if not waiting:
            del self._waiting[key.namespace]
