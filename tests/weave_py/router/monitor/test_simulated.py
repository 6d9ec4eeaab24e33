"""Views of simulated routers, as their benchmark runs them."""

from bench.view import add_monitor, measure
from tests.mesh.sim import Network
from weave_py.router.monitor.service import until_tick
from weave_py.router.monitor.store import select_fields


def test_simulated_monitors_converge_and_send_little_when_idle():
    _, bytes_per_s, all_known = measure(5, None, monitored=True)
    assert all_known and 0 < bytes_per_s < 2000


async def test_equal_links_of_different_nodes_are_stored_once():
    network = Network()
    for number in (1, 2, 3):
        network.add(number).connect(network.nodes[other] for other in range(1, number))
    assert network.clock.run(10, network.agree)
    first, *_ = [add_monitor(network, node) for node in network.nodes.values()]
    network.clock.run(30)
    links = [value for state in first.store.others.values() for _, value in select_fields("link:", state.fields)]
    assert len(links) == 4 and len(set(map(id, links))) == 1


def test_routers_take_turns_only_in_a_long_interval():
    assert {until_tick(uid, 50, now=1000) for uid in range(100)} == {10, 20, 30, 40, 50}
    assert {until_tick(uid, 3, now=900) for uid in range(100)} == {3}
