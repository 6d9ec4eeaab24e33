"""A removal between real gateways."""

import pytest

from lab.router import wait_until
from tests.clusterset import TIMEOUT_S, await_reply, create_cluster_set
from weave_py.clusters.keys import ClusterKey

pytestmark = pytest.mark.slow


def test_removed_cluster_loses_its_traffic_while_the_others_keep_their_link() -> None:
    with create_cluster_set() as clusters:
        west, east, north = (clusters.add(name) for name in ("west", "east", "north"))
        west.invite()
        east.join(west)
        north.join(west)
        clusters.await_connected()
        server, client, outcast = (cluster.add_pod("pod") for cluster in (west, east, north))
        address = west.translate(server.address)
        await_reply(client, address)
        await_reply(outcast, address)

        east.change_settings(removed=(ClusterKey(north.settings.private_key).public,))
        wait_until("north is locked out", lambda: "is not a member" in west.active.log, TIMEOUT_S)
        wait_until("north knows it", lambda: "[clusters] north: removed" in north.active.log, TIMEOUT_S)

        await_reply(client, address)
        closed = [line for line in west.active.log.splitlines() if "not a member" in line or "new password" in line]
        assert closed and all("(north)" in line for line in closed)
        assert "bytes from" not in outcast.run("ping", "-c", "2", "-i", "0.2", "-w", "1", address, check=False)
