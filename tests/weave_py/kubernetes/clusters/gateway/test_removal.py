"""A removal and a restored backup, with real gateways."""

import pytest

from lab.router import wait_until
from tests.clusterset import TIMEOUT_S, await_reply, create_cluster_set
from tests.weave_py.kubernetes.clusters.gateway.sockets import connect_pods, run_stream
from weave_py.kubernetes.clusters.keys import ClusterKey
from weave_py.kubernetes.clusters.names import NAMESPACE, OBJECT_NAME

pytestmark = pytest.mark.release


def test_end_of_a_chain_is_removed_while_the_others_keep_their_link() -> None:
    with create_cluster_set() as clusters:
        west, east, north = (clusters.add(name) for name in ("west", "east", "north"))
        clusters.network.drop(north.nodes[0].host, east.nodes[0].host)
        east.invite()
        west.join(east)
        clusters.await_connected(east, west)
        west.invite()
        north.join(west)
        clusters.await_connected()
        server, client, outcast = (cluster.add_pod("pod") for cluster in (west, east, north))
        address = west.translate(server.address)
        await_reply(client, address)
        await_reply(outcast, address)
        await_reply(outcast, east.translate(client.address))
        assert "(north)]: connection added" not in east.active.log

        east.change_settings(removed=(ClusterKey(north.settings.private_key).public,))
        wait_until("north is locked out", lambda: "is not a member" in west.active.log, TIMEOUT_S)
        wait_until("north knows it", lambda: "[clusters] north: removed" in north.active.log, TIMEOUT_S)

        await_reply(client, address)
        closed = [line for line in west.active.log.splitlines() if "not a member" in line]
        assert closed and all("(north)" in line for line in closed)
        assert "bytes from" not in outcast.run("ping", "-c", "2", "-i", "0.2", "-w", "1", address, check=False)


def test_restored_backup_gets_the_traffic_only_when_the_original_is_gone_and_it_is_adopted() -> None:
    with create_cluster_set() as clusters:
        west, east, copy = map(clusters.add, ("west", "east", "copy"))
        west.invite()
        east.join(west)
        clusters.await_connected(west, east)
        client, original, restored = (cluster.add_pod("pod") for cluster in (west, east, copy))
        address = east.translate(original.address)
        await_reply(client, address)

        with connect_pods(client, original, address) as ends, run_stream(*ends, pause=0.05):
            copy.restore_secret(east)
            for cluster in west, east, copy:
                cluster.await_status("it names the copy", lambda status: "copy of east" in str(status.list_problems()))

        east.power_off(east.nodes[0])
        copy.change_settings(adopted_revision=copy.settings.revision + 1)
        copy.await_status("it has the alias", lambda status: status.local.aliases)
        await_reply(client, east.translate(restored.address))


def test_backup_that_is_restored_over_the_secret_of_a_running_gateway_is_a_copy_until_it_is_adopted() -> None:
    with create_cluster_set() as clusters:
        west, east, rebuilt = map(clusters.add, ("west", "east", "rebuilt"))
        west.invite()
        east.join(west)
        clusters.await_connected(west, east)
        east.power_off(east.nodes[0])
        rebuilt.invite()
        rebuilt.await_status("it has stored its record", lambda status: status.revision)

        backup, secret = (one.api.objects.get("secrets", OBJECT_NAME, NAMESPACE) for one in (east, rebuilt))
        rebuilt.api.objects.put("secrets", secret | {"data": backup["data"]})
        rebuilt.await_status("it names the copy", lambda status: "copy of east" in str(status.list_problems()))
        rebuilt.settings = east.settings
        rebuilt.change_settings(adopted_revision=east.settings.revision + 1)
        rebuilt.await_status("it has the alias", lambda status: status.local.aliases)
        await_reply(west.add_pod("pod"), east.translate(rebuilt.add_pod("pod").address))
