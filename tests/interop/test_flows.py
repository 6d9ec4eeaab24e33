"""Flows in a mesh with Weave Net 2.8, which counts none."""

import json
import os

import pytest

from tests.clusters import cluster, mesh_links

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")


def test_node_with_weave_net_is_named_as_missing() -> None:
    with cluster([2], REAL) as testbed:
        testbed.start_all(2)
        testbed.await_links(mesh_links(2))
        testbed.await_routes()
        (report,) = json.loads(testbed.routers[1].get("/flows"))["nodes"]
        assert (report["node"], "Weave Net 2.8" in report["problem"]) == ("host2", True)
