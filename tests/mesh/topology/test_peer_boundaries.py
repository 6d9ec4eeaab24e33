"""The short id of a neighbour whose entry has not arrived yet, and which peers a topology keeps."""

from random import Random

import pytest

from mesh.base.config import LIMITS
from mesh.base.names import PeerName
from mesh.topology.peers import Topology
from mesh.topology.wire import DecodedEntry, encode_entry, encode_messages, encode_stream


@pytest.mark.parametrize("short_id", [None, 0, 4095])
def test_new_neighbour_has_the_short_id_of_its_handshake(short_id: int | None) -> None:
    topology = Topology(PeerName(1), "", 1, rng=Random(1), short_id=7)
    assert topology.short_id(PeerName(2)) is None
    topology.add_neighbour(PeerName(2), "", 2, short_id)
    assert topology.short_id(PeerName(2)) == short_id


def encode_peers(*numbers: int) -> bytes:
    """An update with peers that have no links."""
    entries = (DecodedEntry(PeerName(number), "", number, 1, number, True, {}) for number in numbers)
    return encode_stream(encode_messages(encode_entry(entry)) for entry in entries)


def test_peers_beyond_the_limit_are_refused() -> None:
    topology = Topology(PeerName(1), "", 1, rng=Random(1), limits=LIMITS._replace(peers=3))
    topology.merge(encode_peers(2, 3, 4))
    assert (len(topology), topology.refused) == (3, 1)


def test_unreachable_peer_is_removed_once_it_is_no_longer_spared() -> None:
    topology = Topology(PeerName(1), "", 1, rng=Random(1))
    topology.merge(encode_peers(2))
    assert topology.remove_unreachable(spared={PeerName(2)}) == []
    assert [entry.name for entry in topology.remove_unreachable()] == [2]
