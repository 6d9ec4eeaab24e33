"""When a mesh is sparse."""

from unittest.mock import Mock

from mesh.base.config import LIMITS
from mesh.base.context import Context
from mesh.base.extensions import SPARSE_FEATURE
from mesh.base.timing import TIMING
from mesh.topology.density import Density
from tests.mesh.sim import Clock


class Mesh:
    """A `Density` over a topology of any size."""

    def __init__(self) -> None:
        self.topology = Mock(get=lambda name: None)
        self.is_older_kept, self.connected = True, set()
        context = Context(Clock(), Mock(), TIMING, LIMITS, Mock())
        self.density = Density(self.topology, self.connected, None, lambda name: self.is_older_kept, context)

    def is_sparse_at(self, *sizes: int) -> list[bool]:
        results = []
        for size in sizes:
            self.topology.__len__ = Mock(return_value=size)
            self.density.review()
            results.append(self.density.is_sparse)
        return results


def test_mesh_is_sparse_above_256_peers_until_192() -> None:
    mesh, observer = Mesh(), Mock()
    mesh.density.observers.append(observer)
    assert mesh.is_sparse_at(256, 257, 193, 192, 256) == [False, True, True, False, False]
    assert observer.call_count == 2


def test_older_neighbour_keeps_the_mesh_full_up_to_511_peers() -> None:
    mesh = Mesh()
    mesh.density.on_connected(Mock(raw={}, uid=1))
    assert mesh.is_sparse_at(257, 511, 512, 511, 383) == [False, False, True, True, False]
    mesh.is_older_kept = False
    assert mesh.is_sparse_at(383) == [True]


def test_upgrade_of_the_last_older_neighbour_makes_the_mesh_sparse() -> None:
    mesh, features = Mesh(), Mock(raw={}, uid=1)
    mesh.density.on_connected(features)
    assert mesh.is_sparse_at(300) == [False]
    features.raw = {SPARSE_FEATURE: "1"}
    mesh.density.on_connected(features)
    assert mesh.is_sparse_at(300) == [True]


def test_older_neighbour_counts_while_the_topology_has_its_predecessor() -> None:
    mesh, features = Mesh(), Mock(raw={}, uid=2)
    mesh.topology.get = lambda name: Mock(uid=1)
    mesh.density.on_connected(features)
    mesh.connected.add(features.name)
    assert mesh.is_sparse_at(300) == [False]
    mesh.connected.clear()
    assert mesh.is_sparse_at(300) == [True]
