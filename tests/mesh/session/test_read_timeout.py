"""A connection ends 60 s after its last message, whenever the router's own heartbeats are due."""

import pytest

from mesh.base.names import PeerName
from tests.mesh.sim import Network


@pytest.mark.parametrize("seed", range(6))
@pytest.mark.parametrize("resumes", [False, True])
def test_connection_ends_after_sixty_seconds_of_silence(seed, resumes):
    network = Network(seed)
    one, two = network.add(1), network.add(2)
    two.connect([one])
    network.clock.run(10 + 7 * seed)
    connection = one.router.connections[PeerName(2)]
    # The peer's router hangs, so only the test sends its heartbeats.
    remote_end = two.router.connections.pop(PeerName(1))
    del two.router.neighbours[PeerName(1)]
    network.clock.run(connection.last_received_at + 59 - network.clock.now())
    assert connection.active
    if resumes:
        remote_end.send_heartbeat()
    network.clock.run(2)
    assert connection.active is resumes
