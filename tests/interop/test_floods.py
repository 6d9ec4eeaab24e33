"""Bindings and multicast groups in a mesh with a Weave Net 2.8 router, which knows neither."""

import contextlib

import pytest

from lab.router import wait_until
from lab.traffic import ping
from tests.clusters import chain_links, cluster, mesh_links
from tests.e2e.test_multicast import MAC, Site
from tests.e2e.test_neighbours import await_bindings, cached, change, mac_of, remember_long
from tests.interop.test_real_router import REAL, pytestmark

__all__ = ["pytestmark"]


def test_bindings_pass_through_weave_net() -> None:
    with cluster([2], REAL) as made:
        made.start_all(2, chain=True)
        one, theirs = made.container(1), made.container(2)
        await_bindings(made, 1)
        made.start(3, [2], "--no-discovery")
        made.await_links(chain_links(3))
        made.await_routes()
        three = made.container(3)
        await_bindings(made, 2)
        assert ping(one, "10.32.0.2")
        remember_long(theirs)
        change(one, "add", "10.32.0.77")
        assert ping(theirs, "10.32.0.77")
        change(one, "del", "10.32.0.77")
        change(three, "add", "10.32.0.77")
        wait_until("its container hears of a move", lambda: mac_of(three) in cached(theirs, "10.32.0.77"), 30)
        change(three, "del", "10.32.0.77")
        change(theirs, "add", "10.32.0.77")
        wait_until("it is found behind Weave Net", lambda: ping(one, "10.32.0.77", count=1), 40)
        assert made.routers[2].report()["Router"]["TerminationCount"] == 0


@pytest.mark.parametrize("chain", [False, True], ids=["mesh", "behind two relays"])
def test_weave_net_gets_every_groups_frames(chain: bool) -> None:
    with cluster([4], REAL) as made, contextlib.ExitStack() as stack:
        made.start_all(4, chain=chain)
        made.await_links((chain_links if chain else mesh_links)(4))
        site = Site(made, stack)
        made.await_routes()
        for source in made.routers:
            others = made.routers.keys() - {source}
            wait_until("all others receive it", lambda s=source, o=others: site.reached(s, MAC) == o, 30)
