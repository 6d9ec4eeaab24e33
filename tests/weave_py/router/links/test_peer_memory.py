"""A restarted router knows which of its peers are servers, and where it has reached them."""

import contextlib
import logging

import pytest

from tests.mesh.sim import Network
from weave_py.router.links.peer_memory import PeerMemory
from weave_py.shared.store.store import Store

PASSWORDS = (b"secret",)


@pytest.fixture
def store(tmp_path):
    with contextlib.closing(Store(f"{tmp_path}/")) as store:
        yield store


def start_router(network, store, *, is_node=False, **changes):
    node = network.add(1, passwords=PASSWORDS, **changes)
    memory = PeerMemory(node.router, store, logging.getLogger("test"), is_node=is_node)
    node.connect([])
    return node, memory


async def test_changes_just_before_a_stop_are_stored(store):
    node, memory = start_router(Network(), store)
    node.router.states.on_connected(2, is_server=True)
    await memory.stop()
    node, memory = start_router(Network(), store)
    assert node.router.states.servers == {2}
    node.router.states.on_removed(2)
    await memory.stop()
    assert not start_router(Network(), store)[0].router.states.servers


@pytest.mark.parametrize(
    ("changes", "returns"), [({}, True), ({"discovery": False}, False), ({"is_node": True}, False)]
)
async def test_restarted_router_dials_its_former_neighbour(store, changes, returns):
    network = Network()
    node, memory = start_router(network, store)
    node.connect([network.add(2, passwords=PASSWORDS)])
    assert network.clock.run(5, network.agree)
    node.die()
    await memory.stop()
    start_router(network, store, **changes)
    assert network.clock.run(5, network.agree) == returns


async def test_reconnections_are_not_written(store, monkeypatch):
    network = Network()
    node, memory = start_router(network, store)
    node.connect([network.add(number, passwords=PASSWORDS) for number in (2, 3)])
    assert network.clock.run(5, network.agree)
    await memory.stop()
    monkeypatch.setattr(store, "set_flag", lambda *row: pytest.fail(f"{row} was written"))
    for number in (2, 3):
        network.nodes[number].die()
        network.add(number, passwords=PASSWORDS)
        assert network.clock.run(30, network.agree)
        await memory.stop()
