"""Which neighbour is asked for a topology entry, and when a request counts as answered."""

from random import Random
from types import SimpleNamespace

import pytest

from mesh.base.config import LIMITS
from mesh.base.names import PeerName
from mesh.base.timing import TIMING
from mesh.topology.peers import Topology
from mesh.topology.requests import Stamp, TopologyRequests
from mesh.topology.wire import DecodedEntry, encode_entry, encode_messages, encode_stream
from tests.mesh.sim import Clock

PEER = PeerName(9)
VERSION, UID = 5, 70


class Neighbour:
    """A connection that appends its number to `asked` for each message."""

    active = True

    def __init__(self, number: int, asked: list[int]) -> None:
        self._number, self._asked = number, asked

    def send(self, tag: int, payload: bytes) -> None:
        self._asked.append(self._number)


class Requester:
    """A router whose neighbours never answer. `asked` has the number of the neighbour for each request."""

    def __init__(self) -> None:
        self.clock = Clock()
        self.topology = Topology(PeerName(1), "", 1, rng=Random(1))
        self.asked: list[int] = []
        self.requests = TopologyRequests(self, SimpleNamespace(scheduler=self.clock, timing=TIMING, limits=LIMITS))
        self._neighbours = [Neighbour(number, self.asked) for number in range(4)]

    def congestion_delay(self) -> float:
        return 0.0

    def offer(self, neighbour: int, stamp: Stamp = (VERSION, UID)) -> None:
        self.requests.request(self._neighbours[neighbour], [(PEER, stamp)])

    def wait_for_retries(self) -> None:
        self.clock.run(10 * TIMING.request_timeout)


@pytest.mark.parametrize(
    ("stamp", "asked"),
    [
        pytest.param((VERSION, UID), [0], id="same"),
        pytest.param((VERSION - 1, UID), [0], id="older"),
        pytest.param((VERSION + 1, UID), [0, 1], id="newer"),
        pytest.param((VERSION - 1, UID + 1), [0, 1], id="other incarnation"),
    ],
)
def test_second_neighbour_is_asked_at_once_only_for_a_possibly_newer_entry(stamp: Stamp, asked: list[int]) -> None:
    requester = Requester()
    requester.offer(0)
    requester.offer(1, stamp)
    assert requester.asked == asked


def test_unanswered_request_goes_to_three_neighbours_once_each() -> None:
    requester = Requester()
    for neighbour in (0, 0, 1, 2, 3):
        requester.offer(neighbour)
    requester.wait_for_retries()
    assert requester.asked == [0, 1, 2]


@pytest.mark.parametrize(("version", "asked"), [(VERSION - 1, [0, 1]), (VERSION, [0])])
def test_request_is_repeated_unless_the_offered_version_arrived(version: int, asked: list[int]) -> None:
    requester = Requester()
    requester.offer(0)
    requester.offer(1)
    entry = encode_entry(DecodedEntry(PEER, "", UID, version, 0, False, {}))
    requester.topology.merge(encode_stream([encode_messages(entry)]))
    requester.requests.complete([PEER])
    requester.wait_for_retries()
    assert requester.asked == asked
