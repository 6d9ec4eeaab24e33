"""The manifest grants exactly the rights that are needed."""

import asyncio
from pathlib import Path

import yaml

from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import OTHER, OWN, Router, put, until
from weave_py.kubernetes.node.node_sync import NodeSync
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig
from weave_py.shared.kube_api.resource import NAMESPACES, NETWORK_POLICIES, NODES, PODS, Object

MANIFEST = Path(__file__).parents[4] / "deploy" / "weave-daemonset.yaml"


def granted() -> list[Object]:
    """Rules of all roles, those of a namespace with its name."""
    rules: list[Object] = []
    for document in yaml.safe_load_all(MANIFEST.read_text()):
        if document and document["kind"] in ("Role", "ClusterRole"):
            where = {"namespace": document["metadata"]["namespace"]} if document["kind"] == "Role" else {}
            rules += [rule | where for rule in document["rules"]]
    assert rules
    return rules


async def test_rbac_rules_of_the_manifest_suffice_for_a_node() -> None:
    """From its first start to the removal of a departed peer, and what weave-npc follows."""
    async with ApiServer() as server, KubeClient(ApiConfig(server.url, token="t")) as client:
        server.allow("t", "system:serviceaccount:kube-system:weave-net", granted())
        put(server, 1)
        put(server, 2)
        registry = PeerRegistry(client, OWN)
        assert not await registry.was_own_peer_removed()
        await registry.mark_new_installation()
        await PeerRegistry(client, OTHER).register_own_peer()
        router = Router()
        running = asyncio.create_task(NodeSync(client, registry, router, ()).run())
        await until(lambda: server.watching == 1)
        server.objects.remove("nodes", "n2")
        await until(lambda: OTHER.peer in router.calls)
        await until(lambda: any(asked.resource == "nodes/status" for asked in server.requests))
        running.cancel()
        await asyncio.wait([running])
        for resource in (PODS, NAMESPACES, NETWORK_POLICIES, NODES):
            await client.list(resource)
            async for _ in client.stream(resource, "", {"watch": "true", "timeoutSeconds": "0"}, limit=20):
                pass
        assert server.refused == []
