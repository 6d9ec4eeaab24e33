"""Two peers claim one short id, as some pair does in one of ten meshes with 30 hosts. The higher name gives it up."""

import os
from functools import partial
from itertools import combinations, permutations

import pytest

from lab.router import peer_name, wait_until
from lab.traffic import ping
from mesh.base.names import parse_peer_name
from mesh.topology.short_ids import default_short_id
from tests.clusters import cluster
from tests.e2e.fast_links import NO_BPF, all_fast, containers, fastdp

pytestmark = [pytest.mark.timeout(600)]
THIRD = 1
OLDER_NAME = "82:00:00:00:00:01"
WEAVE_NET = os.environ.get("WEAVE_NET_ROUTER", "")
NEEDS_WEAVE_NET = pytest.mark.skipif(not WEAVE_NET, reason="no Weave Net 2.8 router: WEAVE_NET_ROUTER=/path/to/weaver")


def find_colliding_hosts():
    ids = {number: default_short_id(parse_peer_name(peer_name(number))) for number in range(THIRD + 1, 200)}
    return next((winner, loser) for winner, loser in combinations(ids, 2) if ids[winner] == ids[loser])


@pytest.mark.parametrize("without", [(), NO_BPF], ids=["ebpf", "per-peer"])
@pytest.mark.parametrize("winner_joins", [True, False], ids=["winner-joins", "loser-joins"])
def test_all_hosts_reach_each_other_over_fastdp(without, winner_joins):
    hosts = THIRD, *sorted(find_colliding_hosts(), reverse=winner_joins)
    with cluster(fastdp=True) as testbed:
        testbed.start(THIRD, [], without=without)
        for number in hosts[1:]:
            testbed.start(number, [THIRD], without=without)
            testbed.await_links({host: testbed.routers.keys() - {host} for host in testbed.routers})
            wait_until("all links use fastdp", lambda: all_fast(testbed), 60)
        testbed.await_routes()
        attached = containers(testbed)
        for one, other in permutations(hosts, 2):
            wait_until(f"{one} reaches {other}", partial(ping, attached[one], f"10.32.0.{other}"), 20)
        assert all_fast(testbed)
        assert all(link["Counts"].get("frames-in") for host in hosts for link in fastdp(testbed, host)["Links"])


def test_renamed_router_that_inherits_its_short_id_returns_to_per_peer_vxlan():
    with cluster(fastdp=True) as testbed:
        testbed.start(1, [], without=NO_BPF)
        for name in (peer_name(2), peer_name(3)):
            router = testbed.start(2, [1], "--name", name, without=NO_BPF)
            wait_until("the link uses fastdp", lambda: all_fast(testbed), 60)
            router.stop()


def read_short_ids(router):
    return {peer["Name"]: peer["ShortID"] for peer in router.report()["Router"]["Peers"]}


def find_name_with_short_id(first_byte, short_id):
    names = (f"{first_byte}:{number.to_bytes(5).hex(':')}" for number in range(1 << 20))
    return next(name for name in names if default_short_id(parse_peer_name(name)) == short_id)


@NEEDS_WEAVE_NET
@pytest.mark.parametrize("first_byte", ["42", "c2"], ids=["we-win", "we-lose"])
def test_collision_with_weave_net_is_resolved(first_byte):
    with cluster([1], WEAVE_NET) as testbed:
        older = testbed.start(1, [], "--name", OLDER_NAME)
        (short_id,) = read_short_ids(older).values()
        ours = testbed.start(2, [1], "--name", find_name_with_short_id(first_byte, short_id))
        wait_until("the ids differ", lambda: len(set(read_short_ids(ours).values())) == 2, 60)
        wait_until("the routers agree", lambda: read_short_ids(ours) == read_short_ids(older), 60)
        one, _ = map(testbed.container, (1, 2))
        wait_until("the containers reach each other", partial(ping, one, "10.32.0.2"), 20)
