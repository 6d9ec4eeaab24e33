"""What peers can make others store of the ring, and that a large mesh is below it."""

import asyncio

import pytest

from mesh.base.names import PeerName
from mesh.gob import GobError
from tests.weave_py.ipam.hub import Hub
from weave_py.ipam import wire
from weave_py.ipam.merge import MAX_PARTS
from weave_py.ipam.paxos import Claims, Node, Proposal, Value
from weave_py.ipam.ranges import Subnet
from weave_py.ipam.ring import Entry, Ring


def test_a_ring_of_any_size_is_not_read() -> None:
    with pytest.raises(GobError, match="more than 6291456"):
        wire.decode_state(bytes(wire.MAX_STATE_BYTES + 1))


def test_a_thousand_peers_can_vote_on_the_first_ring() -> None:
    names = tuple(PeerName((10 << 40) + number * 7919) for number in range(1000))
    votes = [Node(name, 1 << 60) for name in names]
    accepted = Claims(Proposal(1, votes[0]), Proposal(1, votes[0]), Value(names, Proposal(1, votes[0])))
    knowledge = {node: accepted if at <= 500 else Claims(accepted.promise) for at, node in enumerate(votes)}
    encoded = wire.encode_state(wire.State(1, dict.fromkeys(names, "a-node-of-a-cluster"), knowledge))
    assert len(encoded) < wire.MAX_STATE_BYTES


async def test_what_others_add_does_not_make_our_own_state_too_large() -> None:
    """Each message is within the limits; all together they are not."""
    made = Hub()
    universe = Subnet.parse("10.32.0.0/12")
    ipam = await made.start(1, "seed=00:00:00:00:00:01", universe)
    for offset in range(4):
        tokens = range(universe.start + offset, universe.end, 32)
        ring = Ring(universe, tuple(Entry(token, PeerName(2), 9, 1) for token in tokens), (PeerName(1),))
        ipam.on_gossip(wire.encode_state(wire.State(1), ring, PeerName(2)))
    while len(ipam.gossip() or b"") < 100_000:
        await asyncio.sleep(0.01)
    for offset in range(4):
        nicknames = {PeerName(offset * 1000 + number): "東" * 255 for number in range(10, 1000)}
        ipam.on_gossip(wire.encode_state(wire.State(1, nicknames)))
    assert len(ipam.gossip() or b"") < wire.MAX_STATE_BYTES // 3
    assert 32_768 <= len(ipam.report()["Entries"]) <= MAX_PARTS
    await ipam.stop()
