"""The limits of a router's dialling, and the messages that it passes to the data path or relays."""

import pytest

from mesh.base.config import LIMITS
from mesh.base.names import PeerName
from mesh.gossip.channels import Surrogate
from mesh.session.messages import Tag
from tests.mesh.sim import Clock, Network, SimOverlayConnection


@pytest.mark.parametrize(
    "tag", [Tag.SLEEVE_ESTABLISHED, Tag.SLEEVE_FRAGMENTED, Tag.SLEEVE_MTU_VERIFIED, Tag.OVERLAY_CONTROL]
)
def test_control_message_reaches_the_data_path(tag: Tag, monkeypatch: pytest.MonkeyPatch) -> None:
    received = []
    monkeypatch.setattr(SimOverlayConnection, "on_control_message", lambda _, *message: received.append(message))
    network = Network()
    sender = network.add(1)
    sender.connect([network.add(2)])
    assert network.clock.run(60, network.agree)
    sender.router.connections[PeerName(2)].send(tag, b"payload")
    network.clock.run(1)
    assert received == [(tag, b"payload")]


def test_only_unfinished_outbound_handshakes_count_against_their_limit() -> None:
    network = Network(limits=LIMITS._replace(outbound_handshakes=1))
    dialler, first, suspended, last = (network.add(number, discovery=False) for number in (1, 2, 3, 4))
    dialler.connect([first])
    network.clock.run(1)
    suspended.backlog = []
    dialler.connect([suspended])
    network.clock.run(1)
    dialler.connect([last])
    network.clock.run(1)
    assert set(dialler.router.connections) == {PeerName(2)}
    backlog, suspended.backlog = suspended.backlog, None
    for event in backlog:
        event()
    network.clock.run(5)
    assert set(dialler.router.connections) == {PeerName(2), PeerName(3), PeerName(4)}


@pytest.mark.parametrize(("others", "seconds", "relayed"), [(1, 30, False), (1, 31, True), (2, 0, True)])
def test_gossip_of_unknown_channel_is_relayed_again_once_forgotten(others: int, seconds: int, relayed: bool) -> None:
    clock = Clock()
    surrogate = Surrogate(clock, 30, LIMITS._replace(surrogate_messages=2))
    assert surrogate.on_gossip(b"first") == b"first"
    clock.run(seconds)
    for number in range(others):
        surrogate.on_gossip(bytes((number,)))
    assert surrogate.on_gossip(b"first") == (b"first" if relayed else None)
