"""The components for Services between clusters: exports and imports in the active gateway, and DNS in both replicas."""

import asyncio
from collections.abc import Iterable

from mesh.tcp import LoopScheduler
from weave_py.clusters.gateway.context import GatewayContext, ReplicaContext
from weave_py.clusters.gateway.members import Members
from weave_py.clusters.names import DNS_PORT
from weave_py.clusters.services.controller import ServicesController
from weave_py.clusters.services.name_server import NameServer
from weave_py.runtime.component import Component, OpenChannel
from weave_py.runtime.metrics import MetricFamily, counter, gauge


class Services(Component):
    """Exports and imports Services."""

    name = "services"

    def __init__(self, context: GatewayContext, members: Members) -> None:
        ourself, scheduler = context.service.router.ourself, LoopScheduler(asyncio.get_running_loop())
        self._controller = ServicesController(context.client, ourself, context.pod.ranges, scheduler, context.log)
        catalog = self._controller.catalog
        catalog.set_members(members.view)
        members.subscribe(catalog.set_members)
        members.count_exports = catalog.count_exports

    def open_channels(self, open_channel: OpenChannel) -> None:
        self._controller.open_channel(open_channel)

    async def run(self) -> None:
        await self._controller.run()

    def metrics(self) -> Iterable[MetricFamily]:
        queue, writer = self._controller.queue, self._controller.writer
        yield gauge("weave_gateway_services_queued", "Services that wait to be imported or updated.", len(queue))
        yield gauge(
            "weave_gateway_services_failing", "Services whose objects cannot be written.", writer.count_failing()
        )
        yield counter(
            "weave_gateway_service_writes", "Writes of imports and conditions.", writer.requests, "verb", "result"
        )


class ClusterSetDns(Component):
    """Serves clusterset.local."""

    name = "clusterset-dns"

    def __init__(self, context: ReplicaContext) -> None:
        self._addresses = context.pod.addresses
        self._server = NameServer(context.client, context.log)

    async def run(self) -> None:
        await self._server.run(self._addresses, DNS_PORT)

    def list_failures(self) -> Iterable[str]:
        return () if self._server.synced else ("the imported Services have not been listed yet",)

    def metrics(self) -> Iterable[MetricFamily]:
        queries = {transport: self._server.counts[f"{transport}-queries"] for transport in ("udp", "tcp")}
        yield counter("weave_gateway_dns_queries", "Queries for clusterset.local.", queries, "transport")
