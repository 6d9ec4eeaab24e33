"""The router's own checks find in the abridged list of peers what the whole one shows."""

from random import Random

from bench.topology import RandomMesh, create_topology, encode_entries
from weave_py.daemon.doctor import list_abridged_peers
from weave_py.links.problems.mesh import find_one_sided_links
from weave_py.runtime.check import CheckedHost


def test_abridged_peers_keep_one_sided_links():
    peers = RandomMesh(20, 4, Random(1))
    peers.encode()
    topology = create_topology(peers)

    def found(update):
        topology.merge(update)
        return list(find_one_sided_links(CheckedHost({"Router": {"Peers": list_abridged_peers(topology)}})))

    assert found(peers.update) == []
    (changed,) = peers.change_one()
    (finding,) = found(encode_entries([changed]))
    assert f"({changed.nickname}), which does not list it" in finding.what
