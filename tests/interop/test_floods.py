"""Bindings and multicast groups in a mesh with a Weave Net 2.8 router, which knows neither."""

import contextlib
import os

import pytest

from lab.router import wait_until
from lab.traffic import ping
from tests.clusters import chain_links, cluster, mesh_links
from tests.e2e.multicast import MAC, Site
from tests.e2e.neighbours import await_bindings, cached, change, mac_of, pin_neighbour_cache

REAL = os.environ.get("WEAVE_NET_ROUTER", "")
pytestmark = pytest.mark.skipif(not REAL, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")


def test_bindings_pass_through_weave_net() -> None:
    with cluster([2], REAL) as testbed:
        testbed.start_all(2, chain=True)
        one, theirs = testbed.container(1), testbed.container(2)
        await_bindings(testbed, 1)
        testbed.start(3, [2], "--no-discovery")
        testbed.await_links(chain_links(3))
        testbed.await_routes()
        three = testbed.container(3)
        await_bindings(testbed, 2)
        assert ping(one, "10.32.0.2")
        pin_neighbour_cache(theirs)
        change(one, "add", "10.32.0.77")
        assert ping(theirs, "10.32.0.77")
        change(one, "del", "10.32.0.77")
        change(three, "add", "10.32.0.77")
        wait_until(
            "Weave Net's container learns of the move", lambda: mac_of(three) in cached(theirs, "10.32.0.77"), 30
        )
        change(three, "del", "10.32.0.77")
        change(theirs, "add", "10.32.0.77")
        wait_until("the address is reachable behind Weave Net", lambda: ping(one, "10.32.0.77", count=1), 40)
        assert testbed.routers[2].report()["Router"]["TerminationCount"] == 0


@pytest.mark.parametrize("chain", [False, True], ids=["mesh", "behind two relays"])
def test_weave_net_gets_every_groups_frames(chain: bool) -> None:
    with cluster([4], REAL) as testbed, contextlib.ExitStack() as stack:
        testbed.start_all(4, chain=chain)
        testbed.await_links((chain_links if chain else mesh_links)(4))
        site = Site(testbed, stack)
        testbed.await_routes()
        for source in testbed.routers:
            others = testbed.routers.keys() - {source}
            wait_until("all others receive it", lambda s=source, o=others: site.reached(s, MAC) == o, 30)
