"""A node at its limit of pods gets a label, and its router gives way only to a successor that works elsewhere."""

import logging

import pytest

from tests.weave_py.kubernetes.node.test_pods import Node, await_condition, define_pod
from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.nodes import node
from weave_py.kubernetes.node.peers import trim_node
from weave_py.kubernetes.node.room import NodeRoom
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.informer import Informer
from weave_py.shared.kube_api.resource import FULL_LABEL, NODES, PODS


class Site:
    """The node n1, which holds three pods, beside the full nodes n2 (live) and n3 (dead), and one with room."""

    def __init__(self, server, client):
        self.server, self.client, self.pods = server, client, 3
        own = node("n1")
        own["status"]["allocatable"] = {"pods": "3"}
        self.uid = server.objects.put("nodes", own)["metadata"]["uid"]
        for other in node("n2", ready="True"), node("n3", ready="Unknown"):
            other["metadata"]["labels"][FULL_LABEL] = "uid"
            server.objects.put("nodes", other)
        server.objects.put("nodes", node("roomy", ready="True"))
        self.room = NodeRoom("n1", lambda: self.pods, logging.getLogger())

    def add_router(self, target, revision="new", *, is_pending=False, is_ready=False):
        labels = {"name": "weave-net", "controller-revision-hash": revision}
        terms = [{"matchFields": [{"key": "metadata.name", "operator": "In", "values": [target]}]}]
        affinity = {"nodeAffinity": {"requiredDuringSchedulingIgnoredDuringExecution": {"nodeSelectorTerms": terms}}}
        pod = {
            "metadata": {"name": f"{target}-{revision}", "namespace": "kube-system", "labels": labels},
            "spec": {"affinity": affinity} | ({} if is_pending else {"nodeName": target}),
            "status": {"conditions": [{"type": "Ready", "status": str(is_ready)}]},
        }
        self.server.objects.put("pods", pod)

    async def update(self, now):
        """Return the label afterwards."""
        nodes = Informer(NODES, trim_node)
        list(nodes.on_page(await self.client.list(NODES)))
        self.room.pending.restart_list()
        query = {"fieldSelector": "spec.nodeName="}
        list(self.room.pending.on_page(await self.client.list(PODS, "kube-system", query=query)))
        await self.room.update(self.client, nodes, now)
        return self.server.objects.get("nodes", "n1")["metadata"]["labels"].get(FULL_LABEL)


@pytest.fixture
async def site():
    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        yield Site(server, client)


async def test_label_comes_with_the_last_pod_and_outlasts_a_short_vacancy(site):
    labels = []
    for now, site.pods in (0, 2), (1, 3), (200, 2), (400, 2):
        labels.append(await site.update(now))
    assert labels == [None, site.uid, site.uid, None]
    assert not site.room.gives_way


async def test_label_goes_at_once_if_the_pending_successor_fits(site):
    assert await site.update(0)
    site.add_router("n1", is_pending=True)
    site.pods = 2
    assert await site.update(1) is None and not site.room.gives_way


@pytest.mark.parametrize(
    ("other", "revision", "is_ready", "gives_way"),
    [
        ("n2", "new", True, True),
        ("n2", "new", False, False),
        ("n2", "old", False, True),
        ("n3", "new", False, True),
        ("roomy", "new", False, True),
    ],
)
async def test_router_gives_way_unless_the_revision_fails_on_a_live_full_node(
    site, other, revision, is_ready, gives_way
):
    site.add_router(other, revision, is_ready=is_ready)
    site.add_router("n4", is_pending=True)
    assert await site.update(0) and not site.room.gives_way
    site.add_router("n1", is_pending=True)
    assert await site.update(1) and site.room.gives_way == gives_way
    site.server.objects.remove("pods", "n1-new", "kube-system")
    assert await site.update(2) and not site.room.gives_way


async def test_all_unfinished_pods_count_against_the_limit():
    host = Node()
    async with ApiServer() as server:
        server.objects.put("pods", define_pod({}, "agent", hostNetwork=True))
        server.objects.put("pods", define_pod({}, "starting") | {"status": {"phase": "Pending"}})
        server.objects.put("pods", define_pod({}, "done") | {"status": {"phase": "Succeeded"}})
        async with host.watch(server):
            await await_condition(host.pods.count)
    assert host.pods.count() == 2
