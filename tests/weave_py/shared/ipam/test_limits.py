"""What peers can make others store of the ring, and that a large mesh is below it."""

import asyncio

import pytest

from mesh.base.names import PeerName
from mesh.gob import GobError
from tests.weave_py.shared.ipam.hub import Hub
from weave_py.shared.ipam import wire
from weave_py.shared.ipam.merge import MAX_RING_ENTRIES
from weave_py.shared.ipam.paxos import ElectorId, ElectorState, Proposal, SeedProposal
from weave_py.shared.ipam.ranges import Subnet
from weave_py.shared.ipam.ring import Ring, TokenEntry


def test_oversized_ring_is_not_decoded() -> None:
    with pytest.raises(GobError, match="more than 6291456"):
        wire.decode_state(bytes(wire.MAX_STATE_BYTES + 1))


@pytest.mark.release
def test_votes_of_a_thousand_peers_fit_in_a_message() -> None:
    names = tuple(PeerName((10 << 40) + number * 7919) for number in range(1000))
    votes = [ElectorId(name, 1 << 60) for name in names]
    accepted = ElectorState(Proposal(1, votes[0]), Proposal(1, votes[0]), SeedProposal(names, Proposal(1, votes[0])))
    knowledge = {node: accepted if at <= 500 else ElectorState(accepted.promise) for at, node in enumerate(votes)}
    encoded = wire.encode_state(wire.IpamState(1, dict.fromkeys(names, "a-node-of-a-cluster"), knowledge))
    assert len(encoded) < wire.MAX_STATE_BYTES


@pytest.mark.release
async def test_peers_cannot_make_our_state_exceed_the_message_limit() -> None:
    """Each message is within the limits; all together they are not."""
    made = Hub()
    universe = Subnet.parse("10.32.0.0/12")
    ipam = await made.start(1, "seed=00:00:00:00:00:01", universe)
    for offset in range(4):
        tokens = range(universe.start + offset, universe.end, 32)
        ring = Ring(universe, tuple(TokenEntry(token, PeerName(2), 9, 1) for token in tokens), (PeerName(1),))
        ipam.on_gossip(wire.encode_state(wire.IpamState(1), ring, PeerName(2)))
    while len(ipam.gossip() or b"") < 100_000:
        await asyncio.sleep(0.01)
    for offset in range(4):
        nicknames = {PeerName(offset * 1000 + number): "東" * 255 for number in range(10, 1000)}
        ipam.on_gossip(wire.encode_state(wire.IpamState(1, nicknames)))
    assert len(ipam.gossip() or b"") < wire.MAX_STATE_BYTES // 3
    assert 32_768 <= len(ipam.report()["Entries"]) <= MAX_RING_ENTRIES
    await ipam.stop()
