"""The annotation with a node's addresses on the pods' bridge."""

import asyncio
import logging

from tests.weave_py.shared.kube_api.api_server import ApiServer
from tests.weave_py.shared.kube_api.members import OWN, Router, put, until
from weave_py.kubernetes.node.node_sync import NodeSync
from weave_py.kubernetes.node.reclaim import PeerRegistry
from weave_py.policy.model.objects import pack_address, parse_node
from weave_py.shared.kube_api.client import KubeClient
from weave_py.shared.kube_api.config import ApiConfig


async def test_addresses_reach_the_policy_model_after_an_error_a_change_and_a_new_node() -> None:
    addresses = ["10.32.0.1", "fd00:32::1"]

    def is_published() -> bool:
        return parse_node(server.objects.get("nodes", "n1")).bridge_addresses == set(map(pack_address, addresses))

    async with ApiServer() as server, KubeClient(ApiConfig(server.url)) as client:
        put(server, 1)
        server.fail(500, method="PATCH", path="/nodes/n1/status", times=3)
        node_sync = NodeSync(
            client,
            PeerRegistry(client, OWN, log=logging.getLogger("test")),
            Router(),
            (),
            list_bridge_addresses=lambda: addresses,
            sleep=lambda _: asyncio.sleep(0.01),
        )
        running = asyncio.create_task(node_sync.run())
        try:
            await until(is_published)
            addresses[:] = ["10.32.0.9"]
            await until(is_published)
            server.objects.remove("nodes", "n1")
            put(server, 1)
            await until(is_published)
        finally:
            running.cancel()
            await asyncio.wait([running])
        assert {asked.resource for asked in server.requests if asked.verb == "patch"} == {"nodes/status"}
