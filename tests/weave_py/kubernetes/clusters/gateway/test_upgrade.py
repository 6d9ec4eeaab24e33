"""Clusters that gateways of the latest release have joined are upgraded and rolled back one at a time."""

from pathlib import Path

import pytest

from lab.releases import LATEST_RELEASE
from tests.clusterset import KubeCluster, await_reply, create_cluster_set
from tests.releases import require_release
from tests.weave_py.kubernetes.clusters.gateway.sockets import connect_pods, run_stream

pytestmark = pytest.mark.release


def replace_gateway(cluster: KubeCluster, build: Path | None = None) -> None:
    previous, cluster.gateway_build = cluster.active, build
    successor = cluster.start_gateway(1)
    cluster.delete_gateway(previous)
    cluster.await_status("the successor is active", lambda status: status.gateway_pod == successor.name)


@pytest.mark.timeout(600)
@pytest.mark.parametrize("first", ["west", "east"], ids=["inviter first", "inviter last"])
def test_clusters_keep_aliases_traffic_and_tokens_through_an_upgrade_and_a_rollback(first: str) -> None:
    build = require_release(LATEST_RELEASE)
    with create_cluster_set() as clusters:
        west, east, north = map(clusters.add, ("west", "east", "north"))
        west.gateway_build = east.gateway_build = build
        west.invite()
        east.join(west)
        clusters.await_connected(west, east)
        client, server = west.add_pod("pod"), east.add_pod("pod")
        address = east.translate(server.address)
        await_reply(client, address)
        order = (west, east) if first == "west" else (east, west)

        with connect_pods(client, server, address) as ends, run_stream(*ends, pause=0.05):
            for release in (None, build):
                for cluster in order:
                    replace_gateway(cluster, release)
                    await_reply(client, address)
                if release is None:
                    north.join(west)
                    clusters.await_connected(west, north)
