"""Heartbeats that announce a longer silence. Source: docs/protocol/extensions.md, "Hold time"."""

import pytest

from mesh.config import TIMING
from mesh.errors import ProtocolError, SilenceError
from mesh.messages import ExtensionTag, Tag
from tests.mesh.sim import Network


def star(count, timing=TIMING):
    """A mesh around one router, and both ends of a connection: the centre's first."""
    network = Network(timing=timing)
    centre, *others = (network.add(number, discovery=False) for number in range(1, count + 1))
    for node in others:
        node.connect([centre])
    network.clock.run(20)
    return network, centre.router.connections[2], others[0].router.connections[1]


@pytest.mark.parametrize(("announced", "heartbeats"), [(True, ["cd00b4"] * 2), (False, ["00"] * 6)])
def test_a_large_mesh_sends_fewer_heartbeats_to_peers_that_permit_it(announced, heartbeats):
    network, ours, theirs = star(75)
    if not announced:
        ours.features.raw["Extensions"] = "summary"
    sent, send = [], ours.wire.send
    ours.wire.send = lambda data: (sent.append(data[4:]), send(data))
    network.clock.run(180)
    assert [message.hex() for message in sent if message[0] in (Tag.HEARTBEAT, ExtensionTag.HOLD)] == heartbeats
    assert theirs.active


@pytest.mark.parametrize(
    ("messages", "seconds"), [(["cd00f0"], 240), (["cd0000"], 60), (["cdffff"], 600), (["cd00f0", "00"], 60)]
)
def test_a_silent_peer_is_given_its_hold_time_within_limits(messages, seconds):
    network, ours, theirs = star(2, TIMING._replace(keepalive_timeout=3600))
    for message in map(bytes.fromhex, messages):
        theirs.send(message[0], message[1:])
    network.clock.run(1)
    network.partition([1], [2])
    network.clock.run(seconds - 2)
    assert ours.active
    network.clock.run(TIMING.heartbeat + 2)
    assert isinstance(ours.error, SilenceError)


def test_a_malformed_hold_time_ends_the_connection():
    network, ours, theirs = star(2)
    theirs.send(ExtensionTag.HOLD, b"\1")
    network.clock.run(1)
    assert isinstance(ours.error, ProtocolError)
