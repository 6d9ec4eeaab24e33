"""The short id of a neighbour whose entry has not arrived yet."""

from random import Random

import pytest

from mesh.base.names import PeerName
from mesh.topology.peers import Topology


@pytest.mark.parametrize("short_id", [None, 0, 4095])
def test_new_neighbour_has_the_short_id_of_its_handshake(short_id: int | None) -> None:
    topology = Topology(PeerName(1), "", 1, rng=Random(1), short_id=7)
    assert topology.short_id(PeerName(2)) is None
    topology.add_neighbour(PeerName(2), "", 2, short_id)
    assert topology.short_id(PeerName(2)) == short_id
