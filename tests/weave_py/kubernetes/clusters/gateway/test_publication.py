"""The active gateway keeps its Service's endpoint, its Secret's owners and its Deployment's image up to date."""

import asyncio
import contextlib
import logging
from collections.abc import AsyncIterator, Callable
from ipaddress import ip_address

from tests.weave_py.kubernetes.clusters.test_aliases import define_node
from tests.weave_py.shared.kube_api.api_server import ApiServer
from weave_py.kubernetes.clusters.gateway.context import OwnPod, ReplicaContext
from weave_py.kubernetes.clusters.gateway.publication import Publication, follow_addresses
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, NAMESPACE, OBJECT_NAME
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.resource import Object

POD = OwnPod("gateway", "node1", (ip_address("10.32.0.2"),), (), 1376)
SLICE = f"{GATEWAY_NAME}-ipv4"


def define_workload(name: str, container: str, image: str) -> Object:
    template = {"spec": {"containers": [{"name": container, "image": image}]}}
    return {"metadata": {"name": name, "namespace": NAMESPACE}, "spec": {"template": template}}


@contextlib.asynccontextmanager
async def publish() -> AsyncIterator[ApiServer]:
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        server.objects.put("deployments", define_workload(GATEWAY_NAME, "gateway", "weave:1"))
        server.objects.put("configmaps", {"metadata": {"name": OBJECT_NAME, "namespace": NAMESPACE}})
        component = Publication(ReplicaContext(client, NAMESPACE, logging.getLogger(__name__), POD), follows_image=True)
        tasks = [asyncio.ensure_future(run()) for run in component.list_tasks().values()]
        try:
            await await_condition(lambda: server.watching == len(tasks))
            yield server
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.wait(tasks)


async def await_condition(holds: Callable[[], object]) -> None:
    for _ in range(6000):
        if holds():
            return
        await asyncio.sleep(0.01)
    raise AssertionError("timed out")


async def test_endpoint_is_restored_after_a_previous_gateway_wrote_it_or_the_slice_was_deleted() -> None:
    async with publish() as server:
        objects = server.objects

        def is_published() -> bool:
            endpoints = [endpoint for found in objects.all("endpointslices") for endpoint in found["endpoints"]]
            return [(each["addresses"], each["nodeName"]) for each in endpoints] == [(["10.32.0.2"], "node1")]

        assert is_published()
        (owner,) = objects.get("endpointslices", SLICE, NAMESPACE)["metadata"]["ownerReferences"]
        assert owner["uid"] == objects.get("configmaps", OBJECT_NAME, NAMESPACE)["metadata"]["uid"]
        stale = {"endpoints": [{"addresses": ["10.32.0.3"], "nodeName": "node2"}]}
        objects.put("endpointslices", objects.get("endpointslices", SLICE, NAMESPACE) | stale)
        await await_condition(is_published)
        objects.remove("endpointslices", SLICE, NAMESPACE)
        await await_condition(is_published)


async def test_secret_loses_the_owner_that_0_2_0_gave_it_and_keeps_others() -> None:
    owners = [{"kind": "ClusterRole", "name": "weave-net"}, {"kind": "SealedSecret", "name": OBJECT_NAME}]
    async with publish() as server:
        metadata = {"name": OBJECT_NAME, "namespace": NAMESPACE, "ownerReferences": owners}
        server.objects.put("secrets", {"metadata": metadata})
        await await_condition(lambda: server.objects.all("secrets")[0]["metadata"]["ownerReferences"] == owners[1:])


async def test_deployment_gets_the_latest_image_although_an_earlier_one_is_still_being_written() -> None:
    async with publish() as server:
        server.hang(method="PATCH", path="deployments")
        server.objects.put("daemonsets", define_workload("weave-net", "weave", "weave:2"))
        await await_condition(lambda: server.hanging)
        server.objects.put("daemonsets", define_workload("weave-net", "weave", "weave:3"))
        wanted = define_workload(GATEWAY_NAME, "gateway", "weave:3")["spec"]
        await await_condition(lambda: server.objects.get("deployments", GATEWAY_NAME, NAMESPACE)["spec"] == wanted)
        patches = [asked for asked in server.requests if asked.resource == "deployments"]
        assert len(patches) == 2


async def test_addresses_follow_the_nodes_of_the_replicas_and_the_load_balancer() -> None:
    metadata = {"name": GATEWAY_NAME, "namespace": NAMESPACE}
    spec = {"type": "NodePort", "externalTrafficPolicy": "Local", "ports": [{"port": 1, "nodePort": 2}]}
    published: list[tuple[str, ...]] = []
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        for number in range(1, 7):
            server.objects.put("nodes", define_node(f"n{number}", f"192.0.2.{number}"))
        server.objects.put("services", {"metadata": metadata, "spec": spec})
        context = ReplicaContext(client, NAMESPACE, logging.getLogger(__name__), POD)
        task = asyncio.create_task(follow_addresses(context, published.append))
        labels = {"kubernetes.io/service-name": "weave-clusterset-dns"}
        replicas = [{"nodeName": "n5"}, {"nodeName": "n6"}]
        server.objects.put("endpointslices", {"metadata": metadata | {"labels": labels}, "endpoints": replicas})
        await await_condition(lambda: published[-1:] == [("192.0.2.5:2", "192.0.2.6:2")])
        status = {"loadBalancer": {"ingress": [{"ip": "192.0.2.9"}]}}
        server.objects.put(
            "services", {"metadata": metadata, "spec": spec | {"type": "LoadBalancer"}, "status": status}
        )
        await await_condition(lambda: published[-1] == ("192.0.2.9:1",))
        task.cancel()
        await asyncio.wait([task])
