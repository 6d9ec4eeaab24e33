"""The mesh monitor with Weave Net 2.8 in the middle, which relays channels that it does not know."""

import json
import os

import pytest

from lab.router import peer_name, wait_until
from tests.clusters import chain_links, cluster

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")


def test_monitor_updates_are_relayed_by_weave_net() -> None:
    """The ends of a chain see each other's links and events; of the middle only its connections are known."""
    with cluster([2], REAL, ipam="10.32.0.0/12") as testbed:
        testbed.start_all(3, chain=True)
        testbed.await_links(chain_links(3))
        first = testbed.routers[1]

        def reporting_nodes() -> dict[str, bool]:
            document = json.loads(first.get("/status/mesh", accept="application/json"))
            return {node["Name"]: node["Tells"] for node in document["Nodes"]}

        expected = {peer_name(1): True, peer_name(2): False, peer_name(3): True}
        wait_until("host 1 has the updates of host 3", lambda: reporting_nodes() == expected, 90)
        # The middle announces its links a second after they work.
        path = "host1 to host3: 2 hops\n"
        wait_until("a path", lambda: first.weave("status", "mesh", "host1", "host3").startswith(path), 30)
        wait_until("host 3 answers for its events", lambda: "host3  router" in first.weave("events"), 60)
        assert "by way of host2" in first.weave("ping", "host3")
