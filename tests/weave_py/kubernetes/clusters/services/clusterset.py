"""Clusters of a stand-in API server and a controller each, whose gateways are routers of the simulated mesh.

The mesh runs freely. The controllers' deadlines have a clock of their own, which only `pass_time` advances.
"""

import asyncio
import contextlib
import logging
from collections.abc import Callable
from ipaddress import ip_network
from typing import Any

from mesh.base.names import PeerName
from mesh.base.timers import Timer
from tests.mesh.sim import Clock, Network
from tests.weave_py.kubernetes.clusters.services.documents import NAMESPACE
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import until
from tests.weave_py.shared.kube_api.objects import Objects
from tests.weave_py.shared.kube_api.resources import MULTICLUSTER, Object
from weave_py.kubernetes.clusters.member import Member, MemberView
from weave_py.kubernetes.clusters.services.controller import ServicesController
from weave_py.kubernetes.plugin.gateway_objects import build_manifest
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig

LOG = logging.getLogger("services")
PODS = ip_network("10.32.0.0/12"), ip_network("fd32::/108")
_MANIFEST = build_manifest({"spec": {"template": {"spec": {"containers": [{"name": "weave", "image": "any"}]}}}}, None)
CLUSTER_RULES = next(
    item["rules"] for item in _MANIFEST if (item["kind"], item["metadata"]["name"]) == ("ClusterRole", "weave-gateway")
)


class _Deadlines(Clock):
    def call_later(self, delay: float, call: Callable[[], None]) -> Any:
        timer: Timer = super().call_later(delay, call) if delay >= 1 else asyncio.get_running_loop().call_soon(call)
        return timer


class Cluster:
    """The n-th cluster has the aliases 248.(16 n).0.0/12 and fd0n::/108. Its gateway has the manifest's rights."""

    controller: ServicesController

    def __init__(self, clusterset: ClusterSet, name: str, server: ApiServer, client: KubeClient, families: int) -> None:
        self._clusterset = clusterset
        self.name, self.server, self.client, self.objects = name, server, client, server.objects
        self.number = number = len(clusterset.clusters) + 1
        aliases = ip_network(f"248.{16 * number}.0.0/12"), ip_network(f"fd0{number}::/108")
        self.pods = PODS[:families]
        self.member = Member(name, b"", aliases[:families], PeerName(number), is_reachable=True)
        self.task: asyncio.Task[None] | None = None
        self.deadlines = _Deadlines()

    def start_gateway(self) -> None:
        network = self._clusterset.network
        others = list(network.nodes.values())
        node, self.deadlines = network.add(self.number), _Deadlines()
        self.controller = ServicesController(self.client, self.member.gateway, self.pods, self.deadlines, LOG)
        self.controller.open_channels(node.router.open_channel)
        self.task = asyncio.create_task(self.controller.run())
        node.connect(others[-1:])
        self._clusterset.announce_members()

    async def stop_gateway(self) -> None:
        if task := self.task:
            self.task = None
            task.cancel()
            await asyncio.wait([task])
            self._clusterset.network.nodes[self.number].die()
            self._clusterset.announce_members()

    def is_idle(self) -> bool:
        """Whether the gateway has seen every change of the API server, and has nothing left to do."""
        if self.task is not None and self.task.done():
            self.task.result()
        controller = self.controller
        for resource, informer in controller._informers.items():
            served = next((r for r in self.objects.resources.values() if r.plural == resource.plural), None)
            if not informer.synced or (served and self.objects.since(served, int(informer._resource_version or 0))[0]):
                return False
        return not controller.queue and not controller._changed_exports

    def list_imported(self, plural: str) -> list[Object]:
        return [
            item for item in self.objects.all(plural) if "weave.works/imported" in item["metadata"].get("labels", {})
        ]

    def get_import(self, name: str = "web") -> Object:
        return self.objects.get("serviceimports", name, NAMESPACE)

    def list_backends(self) -> set[str]:
        """`PORT_NAME ADDRESS:PORT` for each port and endpoint of the imported slices."""
        return {
            f"{port.get('name', '')} {endpoint['addresses'][0]}:{port['port']}"
            for part in self.list_imported("endpointslices")
            for port in part["ports"]
            for endpoint in part["endpoints"]
        }

    def get_conditions(self, name: str = "web", plural: str = "serviceexports") -> dict[str, Object]:
        status = self.objects.get(plural, name, NAMESPACE).get("status", {})
        return {entry["type"]: entry for entry in status.get("conditions", ())}

    def list_reasons(self, name: str = "web", plural: str = "serviceexports") -> list[str]:
        return [f"{kind}={c['status']} {c['reason']}" for kind, c in self.get_conditions(name, plural).items()]

    def take_writes(self) -> list[str]:
        """`VERB RESOURCE` for each write since the last call."""
        writes = [f"{r.verb} {r.resource}" for r in self.server.requests if r.method != "GET"]
        self.server.requests.clear()
        return writes


class ClusterSet:
    """Each gateway dials the one that started before it, so three clusters form a chain."""

    def __init__(self, stack: contextlib.AsyncExitStack) -> None:
        self.network = Network()
        self.clusters: list[Cluster] = []
        self.departed: set[str] = set()
        self._stack = stack

    async def add_cluster(self, name: str, families: int = 1) -> Cluster:
        server = await self._stack.enter_async_context(ApiServer(Objects(MULTICLUSTER)))
        server.allow("token", "gateway", CLUSTER_RULES)
        server.objects.put("namespaces", {"metadata": {"name": NAMESPACE}})
        client = await self._stack.enter_async_context(KubeClient(ApiConfig(server.url, token="token")))
        cluster = Cluster(self, name, server, client, families)
        self.clusters.append(cluster)
        self._stack.push_async_callback(cluster.stop_gateway)
        cluster.start_gateway()
        return cluster

    def announce_members(self) -> None:
        """A cluster is reachable while its gateway runs."""
        members = [cluster for cluster in self.clusters if cluster.name not in self.departed]
        for cluster in self._list_running():
            others = tuple(
                Member(c.name, b"", c.member.aliases, c.member.gateway, is_reachable=bool(c.task))
                for c in members
                if c is not cluster
            )
            cluster.controller.catalog.set_members(
                MemberView(cluster.member, others) if cluster in members else MemberView()
            )

    async def settle(self, condition: Callable[[], object] = lambda: True) -> None:
        """Wait until all gateways agree and are idle, and the condition holds."""

        def is_settled() -> bool:
            self.network.clock.run(1)
            running = self._list_running()
            digests = {cluster.controller._replica._digest for cluster in running}
            return all(cluster.is_idle() for cluster in running) and len(digests) <= 1 and bool(condition())

        await until(is_settled)

    async def pass_time(self, seconds: float) -> None:
        for cluster in self._list_running():
            cluster.deadlines.run(seconds)
        await self.settle()

    def _list_running(self) -> list[Cluster]:
        return [cluster for cluster in self.clusters if cluster.task]
