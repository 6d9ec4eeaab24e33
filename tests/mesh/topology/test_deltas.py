"""A router that gets deltas knows what one with full entries does."""

from contextlib import suppress
from random import Random

import pytest

from mesh import handshakes
from mesh.base.errors import ProtocolError
from mesh.session.messages import ExtensionTag
from mesh.topology.deltas import DELTA_EXTENSION, decode_delta, encode_delta
from mesh.topology.links import ListedLink
from mesh.topology.peers import Topology
from mesh.topology.routes import Routes
from tests.mesh.sim import Network, address_of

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
    monkeypatch.setattr(handshakes, "_EXTENSIONS", tuple(set(handshakes._EXTENSIONS) - {DELTA_EXTENSION}))
    assert with_deltas < count_bytes() / 3
