"""Gateways behind NAT connect directly, if the inviting cluster's Service lets it see their addresses."""

import pytest

from lab.router import wait_until
from lab.wan.gateway import Nat
from tests.clusterset import TIMEOUT_S, await_reply, create_cluster_set
from weave_py.kubernetes.clusters.names import GATEWAY_NAME, NAMESPACE


@pytest.mark.release
def test_joined_clusters_punch_a_hole_and_outlive_the_inviting_one() -> None:
    with create_cluster_set() as clusters:
        hub = clusters.add("hub")
        one, other = (clusters.add(name, nat=Nat.PORT_PRESERVING) for name in ("one", "other"))
        service = hub.api.objects.get("services", GATEWAY_NAME, NAMESPACE)
        hub.api.objects.put("services", service | {"spec": service["spec"] | {"externalTrafficPolicy": "Local"}})
        hub.invite()
        one.join(hub)
        other.join(hub)
        clusters.await_connected()
        client, server = one.add_pod("client"), other.add_pod("server")

        def count_links() -> int:
            return sum(row["State"] == "established" for row in one.active.read_report()["Router"]["Connections"])

        wait_until("a hole is punched", lambda: count_links() == 2, TIMEOUT_S)
        hub.power_off(hub.nodes[0])
        wait_until("the link to the hub ends", lambda: count_links() == 1, TIMEOUT_S)
        await_reply(client, other.translate(server.address))
