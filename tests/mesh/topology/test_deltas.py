"""A router that gets deltas knows what one with full entries does."""

from contextlib import suppress
from random import Random
from types import SimpleNamespace

import pytest

from mesh.base.config import LIMITS
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.base.timing import TIMING
from mesh.session.messages import ExtensionTag
from mesh.topology.deltas import decode_delta, encode_delta
from mesh.topology.links import ListedLink
from mesh.topology.peers import Topology
from mesh.topology.requests import Stamp, TopologyRequests
from mesh.topology.routes import Routes
from mesh.topology.wire import DecodedEntry, encode_entry, encode_messages, encode_stream
from tests.mesh.sim import Clock, Network, address_of

OWNER, RECEIVER = 1, 2


def create_topology(name, neighbour):
    topology = Topology(name, f"n{name}", name, rng=Random(name))
    topology.restore_link(ListedLink(neighbour, address_of(neighbour), name < neighbour, True))
    return topology


def change_links(owner, rng, peers):
    for remote in rng.choices(range(RECEIVER, peers), k=rng.choice((0, 1, 1, 2, 5, 20))):
        if rng.random() < 0.3:
            owner.delete_link(remote)
        else:
            owner.restore_link(ListedLink(remote, f"10.0.0.1:{rng.randrange(2000)}", *rng.choices((True, False), k=2)))


def describe(topology, routes):
    topology.remove_unreachable()
    routes.recalculate()
    relayed = create_topology(1000, OWNER)
    relayed.merge(topology.encode([OWNER]))
    links = dict(topology.get(OWNER).links), dict(relayed.get(OWNER).links)
    return links, topology.digest, topology.count_links(), set(topology.names()), routes.unicast, routes.unicast_all


@pytest.mark.parametrize("peers", [6, 30, 250])
@pytest.mark.parametrize("seed", range(4))
def test_deltas_give_the_entries_and_routes_of_full_entries(seed, peers):
    rng, owner = Random(seed), create_topology(OWNER, RECEIVER)
    full, partial = create_topology(RECEIVER, OWNER), create_topology(RECEIVER, OWNER)
    views = [(topology, Routes(topology)) for topology in (full, partial)]
    base = applied = refused = 0
    for _ in range(120):
        if rng.random() < 0.2:
            # A relay brings a version between two announcements.
            change_links(owner, rng, peers)
            partial.merge(owner.encode([OWNER]))
        change_links(owner, rng, peers)
        delta, base = owner.make_delta(base), owner.ourself.version
        if rng.random() < 0.1:
            continue
        full.merge(owner.encode([OWNER]))
        if delta is not None and partial.merge_delta(decode_delta(encode_delta(delta))) is not None:
            applied += 1
        else:
            refused += 1
            partial.merge(owner.encode([OWNER]))
        if rng.random() < 0.4:
            assert describe(*views[0]) == describe(*views[1])
    assert applied > refused > 0


def test_damaged_delta_raises_nothing_but_a_protocol_error():
    rng, owner = Random(1), create_topology(OWNER, RECEIVER)
    entry = owner.encode([OWNER])
    owner.delete_link(RECEIVER)
    owner.add_link(3, address_of(3), True)
    payload, merged = encode_delta(owner.make_delta(1)), 0
    for at in range(len(payload)):
        with pytest.raises(ProtocolError):
            decode_delta(payload[:at])
        receiver = create_topology(RECEIVER, OWNER)
        receiver.merge(entry)
        with suppress(ProtocolError):
            merged += bool(receiver.merge_delta(decode_delta(payload[:at] + rng.randbytes(1) + payload[at + 1 :])))
        create_topology(9, OWNER).merge(receiver.encode([OWNER]))
    assert merged


def form_mesh(count):
    network = Network()
    hub = network.add(1)
    for number in range(2, count + 1):
        network.add(number).connect([hub])
    network.clock.run(20)
    return network


def test_delta_of_another_peer_ends_the_connection():
    nodes = form_mesh(3).nodes
    connection = nodes[1].router.connections[2]
    nodes[2].router.connections[1].send(ExtensionTag.DELTA, encode_delta(nodes[3].router.topology.make_delta(0)))
    nodes[1].network.clock.run(0.1)
    assert "another peer" in str(connection.error)


@pytest.mark.release
def test_deltas_save_most_bytes_of_a_restart(monkeypatch):
    def count_bytes():
        network = form_mesh(24)
        before = network.bytes
        network.nodes[5].die()
        network.clock.run(1)
        network.add(5).connect([network.nodes[1]])
        network.clock.run(8)
        assert network.agree()
        return network.bytes - before

    with_deltas = count_bytes()
    monkeypatch.setattr("mesh.topology.peers.Topology.make_delta", lambda self, base: None)
    assert with_deltas < count_bytes() / 3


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
