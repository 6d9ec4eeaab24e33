"""Packed links answer as a dictionary of links would, in little memory."""

import tracemalloc
from random import Random

import pytest

from bench.topology import RandomMesh, create_topology
from mesh.topology.links import ListedLink, links_to, pack_links, pending_ends
from mesh.topology.routes import Routes
from mesh.topology.wire import DecodedEntry, encode_entry


@pytest.mark.parametrize("count", [0, 1, 16, 300])
def test_packed_links_behave_like_a_dictionary(count):
    rng = Random(count)
    # Names made of the bytes that also frame a link.
    names = {int.from_bytes(bytes(rng.choices((0, 1, 2, 6), k=6))) for _ in range(count)}
    links = {
        name: ListedLink(name, f"10.0.0.{name % 250}:6783", rng.random() < 0.5, rng.random() < 0.5) for name in names
    }
    found = pack_links(encode_entry(DecodedEntry(1, "", 1, 1, 0, False, links)).links, len(links))
    assert list(found.items()) == list(links.items()) == [(name, found[name]) for name in found]
    assert pending_ends(found) == pending_ends(links)
    some = {7, *list(names)[::3]}
    assert links_to(found, some) == links_to(links, some)
    assert 7 not in found and found.get(7) is None


def test_entry_with_packed_links_uses_little_memory():
    peers = RandomMesh(500, 16, Random(1))
    peers.encode()
    topology = create_topology(peers)
    routes = Routes(topology)
    tracemalloc.start()
    try:
        topology.merge(peers.update)
        routes.recalculate()
        held, _ = tracemalloc.get_traced_memory()
    finally:
        tracemalloc.stop()
    assert len(routes.unicast) == 501
    assert held / 500 < 3000
