"""When a target is dialled, when it is not dialled again, and which of two connections to one peer stays."""

from contextlib import nullcontext
from unittest.mock import Mock

import pytest

from mesh.base.config import LIMITS, MeshConfig
from mesh.base.errors import DuplicateError, MeshError, PeerTimeoutError, RenegotiationError
from mesh.base.interfaces import OverlayError
from mesh.base.names import PeerName
from mesh.password_changes import encrypt_connections
from mesh.peering.admission import REPLACES_FEATURE, check_duplicate, check_room
from tests.mesh.sim import Network, Node, address_of


def start_pair(**changes: object) -> tuple[Network, Node, Node]:
    """Two routers, of which the first has dialled the second."""
    network = Network()
    dialler, acceptor = network.add(1, **changes), network.add(2, **changes)
    dialler.connect([acceptor])
    assert network.clock.run(30, network.agree)
    return network, dialler, acceptor


def list_states(node: Node) -> list[tuple[str, str]]:
    return [tuple(row[2:4]) for row in node.router.connection_maker.status_rows(str)]


def count_terminations(network: Network) -> int:
    return sum(node.router.termination_count for node in network.nodes.values())


def test_new_direct_peer_is_dialled_at_the_first_evaluation() -> None:
    network = Network()
    node = network.add(1)
    node.connect([network.add(2)])
    node.router.connection_maker.evaluate_targets()
    assert list_states(node) == [("connecting", "")]


def test_renegotiation_is_no_failure_and_is_redialled_at_once() -> None:
    _, dialler, _ = start_pair()
    (connection,) = dialler.router.connections.values()
    connection.close(RenegotiationError("another MTU"))
    dialler.router.connection_maker.evaluate_targets()
    assert list_states(dialler) == [("connecting", "")]


def test_own_address_is_neither_redialled_nor_counted_for_the_quorum() -> None:
    network = Network()
    node = network.add(1)
    maker = node.router.connection_maker
    node.connect([node, network.add(2)])
    assert maker.count_quorum_peers() == 2
    network.clock.run(5)
    maker.retry_refused()
    assert list_states(node) == [("failed", "cannot connect to ourself, retry: never")]
    assert maker.count_quorum_peers() == 1


@pytest.mark.parametrize("number", [2, 9], ids=["connected", "no target"])
def test_failed_second_attempt_leaves_the_targets_alone(number: int) -> None:
    _, dialler, _ = start_pair()
    dialler.router.connection_maker.on_dial_failed(address_of(number), MeshError("i/o timeout"))
    assert list_states(dialler) == []


def test_peers_that_list_each_other_stop_dialling_once_connected() -> None:
    network, dialler, acceptor = start_pair()
    acceptor.connect([dialler])
    network.clock.run(5)
    before = count_terminations(network)
    network.clock.run(60)
    assert count_terminations(network) == before


def test_only_one_of_two_peers_that_discover_each_other_dials() -> None:
    network, first, hub = start_pair()
    hub.connect([network.add(3)])
    network.clock.run(30)
    assert (len(first.router.connections), count_terminations(network)) == (2, 0)


def test_discovered_address_of_a_lost_inbound_peer_is_attributed_to_it() -> None:
    network, first, hub = start_pair()
    hub.connect([third := network.add(3)])
    network.clock.run(30)
    dialler, listener = (first, third) if first.router.connections[third.router.ourself].outbound else (third, first)
    network.is_cut = lambda sender, receiver: {sender, receiver} == {first, third}
    network.review()
    maker = listener.router.connection_maker
    assert network.clock.run(600, lambda: dialler.address in maker.list_errors())
    assert maker.find_last_peer(dialler.address) == dialler.router.ourself


def test_router_at_its_connection_limit_does_not_dial() -> None:
    network, dialler, _ = start_pair(conn_limit=1)
    dialler.connect([network.add(3)])
    network.clock.run(10)
    assert count_terminations(network) == 0
    assert "Connection limit reached (1)" in list_states(dialler)[0][1]


def test_router_at_its_degree_dials_a_direct_peer_that_no_relay_reaches() -> None:
    network, dialler, _ = start_pair(mesh_degree=1)
    dialler.connect([network.add(3)])
    assert network.clock.run(10, network.agree)


def test_encrypted_connection_is_not_dialled_again_for_encryption() -> None:
    network, dialler, _ = start_pair(passwords=(b"secret",))
    encrypt_connections(dialler.router)
    network.clock.run(5)
    assert count_terminations(network) == 0


@pytest.mark.parametrize(("ended_by_peer", "bound"), [(False, 1 << 50), (True, 0)])
def test_redial_needs_a_lower_uid_only_if_the_peer_may_hold_the_connection(ended_by_peer: bool, bound: int) -> None:
    maker = Network().add(1).router.connection_maker
    maker.book.on_disconnected(
        Mock(uid=1 << 50, punched=False, ended_by_peer=ended_by_peer, outbound=True, address=address_of(2))
    )
    assert maker.book.lost_connection(address_of(2)).uid_bound == bound


@pytest.mark.parametrize(
    ("replaces", "old_key", "new_key", "wins"),
    [
        pytest.param("5", None, None, True, id="names the old one"),
        pytest.param("", None, b"key", True, id="only the new one is encrypted"),
        pytest.param("stalled", None, None, True, id="the old one does not answer"),
        pytest.param("4", None, None, False, id="names another one"),
        pytest.param("", b"key", b"key", False, id="both are encrypted"),
    ],
)
def test_connection_with_a_higher_uid_wins_only_as_a_replacement(replaces, old_key, new_key, wins: bool) -> None:
    old = Mock(uid=5, punched=False, session_key=old_key)
    new = Mock(uid=6, punched=False, session_key=new_key, features=Mock(raw={REPLACES_FEATURE: replaces}))
    with nullcontext() if wins else pytest.raises(DuplicateError, match="Multiple connections"):
        check_duplicate(new, old, Network().add(1).router.topology.ourself, stalled=replaces == "stalled")
    assert old.close.called == wins


@pytest.mark.parametrize(("outbound", "digests"), [(False, True), (True, True), (False, False)])
def test_mesh_degree_refuses_neither_our_own_connections_nor_weave_net(outbound: bool, digests: bool) -> None:
    connection, config = Mock(outbound=outbound, is_weave_net=not digests), MeshConfig(PeerName(1), "", mesh_degree=1)
    with nullcontext() if outbound or not digests else pytest.raises(MeshError, match="--mesh-degree"):
        check_room(connection, 10, config, LIMITS, relayed=True)


@pytest.mark.parametrize("error", [PeerTimeoutError("i/o timeout"), OverlayError("no working forwarders")], ids=str)
def test_discovered_peer_keeps_the_error_of_its_timed_out_connection_while_it_is_redialled(error: Exception) -> None:
    network = Network()
    hub, *others = (network.add(number) for number in (1, 2, 3))
    hub.connect(others)
    assert network.clock.run(30, lambda: network.agree() and 3 in others[0].router.connections)
    ((dialler, connection),) = (
        (node, link) for node in others for link in node.router.connections.values() if link.outbound
    )
    connection.close(error)
    assert network.clock.run(5, lambda: bool(list_states(dialler)), 0.0001)
    ((state, text),) = list_states(dialler)
    assert state in ("failed", "retrying") and str(error) in text
