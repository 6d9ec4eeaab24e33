"""The probes of links on which frames arrive do not grow with the number of those links."""

from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from mesh.base.probing import Activity
from mesh.base.timing import TIMING
from mesh.failover.detector import LinkDetector
from tests.mesh.failover.probed import ProbedMesh


class BusyLink:
    """A link and its prober, with frames in both directions."""

    works = can_probe = True
    min_frames = 1
    connection = SimpleNamespace(is_unlisted=False, active=True, name=0)

    def __init__(self, send_probe):
        self.send_probe = send_probe
        self.detector = LinkDetector([self], None, TIMING, peer_detects=True)
        self.tick = self.detector.tick

    def take_activity(self):
        return Activity(sent=True, received=1)


@pytest.mark.parametrize("count", [25, 250])
def test_busy_links_share_25_samples_a_second(count):
    mesh, send_probe = ProbedMesh(), Mock()
    for _ in range(count):
        mesh.nodes[1].router.failover.activate(BusyLink(send_probe))
    mesh.clock.run(10)
    assert 200 <= send_probe.call_count <= 250
