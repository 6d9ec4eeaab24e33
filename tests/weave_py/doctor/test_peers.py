"""The router's own checks find in the abridged list of peers what the whole one shows."""

from random import Random

from bench.topology import Peers, encoded, fresh
from weave_py.doctor.check import Host
from weave_py.doctor.mesh import find_one_sided_links
from weave_py.doctor.peers import abridged_peers


def test_abridged_peers_keep_one_sided_links():
    peers = Peers(20, 4, Random(1))
    peers.encode()
    topology = fresh(peers)

    def found(update):
        topology.merge(update)
        return list(find_one_sided_links(Host({"Router": {"Peers": abridged_peers(topology)}})))

    assert found(peers.update) == []
    (changed,) = peers.change_one()
    (finding,) = found(encoded([changed]))
    assert f"({changed.nickname}), which does not list it" in finding.what
