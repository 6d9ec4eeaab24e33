"""Two peers claim one short id, as some pair does in one of ten meshes with 30 hosts. The higher name gives it up."""

from functools import partial
from itertools import combinations, permutations

import pytest

from lab.router import peer_name, wait_until
from lab.traffic import ping
from mesh.base.names import parse_peer_name
from mesh.topology.short_ids import default_short_id
from tests.clusters import cluster
from tests.e2e.fast_links import NO_BPF, all_fast, containers, fastdp

pytestmark = [pytest.mark.slow, pytest.mark.timeout(600)]
THIRD = 1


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
