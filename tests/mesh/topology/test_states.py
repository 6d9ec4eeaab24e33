"""The transitions between connected, router away and gone."""

import pytest

from mesh.base.names import PeerName
from mesh.topology.states import PeerState
from tests.mesh.sim import Network

PEER = PeerName(2)


def start_pair(**changes):
    """Return the network, the first router's states, and the list of the peers that it drops."""
    network, dropped = Network(), []
    one = network.add(1)
    network.add(2, **changes).connect([one])
    network.clock.run(2)
    one.router.states.on_gone = dropped.append
    assert one.router.states.read_state(PEER) is PeerState.CONNECTED
    return network, one.router.states, dropped


@pytest.mark.parametrize(("retained", "seconds"), [({}, 9), ({PEER: False}, 100)])
def test_stopped_router_is_away_for_the_grace_or_while_the_kernel_forwards(retained, seconds):
    network, states, dropped = start_pair()
    network.nodes[2].die()
    states.on_probe_round(retained)
    network.clock.run(seconds)
    assert (states.read_state(PEER), states.is_kept(PEER), dropped) == (PeerState.ROUTER_AWAY, True, [])
    states.on_probe_round({})
    network.clock.run(3)
    assert (states.read_state(PEER), states.is_kept(PEER), dropped) == (PeerState.GONE, False, [PEER])


def test_restarted_peer_is_never_dropped_and_may_have_become_an_observer():
    network, states, dropped = start_pair(is_server=True)
    network.nodes[2].die()
    network.clock.run(3)
    assert states.servers == {PEER}
    network.add(2).connect([network.nodes[1]])
    network.clock.run(30)
    assert (states.read_state(PEER), states.servers, dropped) == (PeerState.CONNECTED, set(), [])


def test_silent_peer_stays_gone_until_its_kernel_answers():
    network, states, dropped = start_pair()
    states.silent = {PEER}
    assert states.read_state(PEER) is PeerState.GONE
    network.nodes[2].die()
    network.clock.run(1)
    states.on_probe_round({PEER: False})
    assert (states.read_state(PEER), dropped) == (PeerState.GONE, [PEER])
    states.on_probe_round({PEER: True})
    assert states.read_state(PEER) is PeerState.ROUTER_AWAY


def test_silent_peer_that_says_goodbye_gets_the_grace():
    """A router that is short of CPU time may be found silent just before its restart."""
    network, states, dropped = start_pair()
    states.silent = {PEER}
    network.nodes[2].router.say_goodbye()
    network.clock.run(0.5)
    network.nodes[2].die()
    network.clock.run(5)
    assert (states.read_state(PEER), dropped) == (PeerState.ROUTER_AWAY, [])


@pytest.mark.parametrize("delay", [0, 1], ids=["reset", "rmpeer"])
def test_removed_peer_gets_no_grace(delay):
    network, states, dropped = start_pair()
    network.nodes[2].die()
    network.clock.run(delay)
    states.on_removed(PEER)
    network.clock.run(1)
    assert (states.read_state(PEER), dropped) == (PeerState.GONE, [PEER])


def test_router_resumes_with_inherited_entries_only_for_the_grace():
    network, states, _ = start_pair()
    assert not states.is_resuming(has_gossip=True)
    states.on_probe_round({None: False})
    assert states.is_resuming(has_gossip=True)
    network.clock.run(10)
    assert not states.is_resuming(has_gossip=True)


@pytest.mark.parametrize("is_server", [False, True])
def test_router_awaits_gossip_only_from_servers_and_only_for_the_grace(is_server):
    network, states, _ = start_pair(is_server=is_server)
    assert (states.is_resuming(has_gossip=False), states.is_resuming(has_gossip=True)) == (is_server, False)
    network.clock.run(10)
    assert not states.is_resuming(has_gossip=False)
