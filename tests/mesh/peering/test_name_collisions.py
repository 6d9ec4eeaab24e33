"""A second router under a peer's name replaces the first only if that does not answer."""

import pytest

from mesh.base.names import PeerName
from tests.mesh.failover.probed import ProbedHost, ProbedMesh
from tests.mesh.faults import Shape

ORIGINAL, COPY_UID = PeerName(1), 77


def start_copy(mesh, peer, *, is_moved):
    """Connect a copy of the first host to a peer. Return a list that grows when it learns of its original."""
    copy, collisions = ProbedHost(mesh, ORIGINAL, COPY_UID, discovery=False), []
    copy.address = "10.9.9.9:6783"
    mesh.by_address[copy.address] = copy
    copy.router.name_collisions.is_moved = is_moved
    copy.router.name_collisions.on_own_collision = lambda: collisions.append(True)
    copy.connect([mesh.nodes[peer]])
    return collisions


def has_admitted_copy(mesh, peer):
    connection = mesh.nodes[peer].router.connections.get(ORIGINAL)
    return connection is not None and connection.features.uid == COPY_UID


@pytest.mark.parametrize(
    ("peer", "is_moved", "older"),
    [(1, False, ()), (2, False, ()), (2, False, (1,)), (4, True, ())],
    ids=["the original", "its neighbour", "the neighbour of an older router", "a distant peer"],
)
def test_original_that_answers_keeps_its_link_and_the_copy_learns_of_it(peer, is_moved, older):
    mesh = ProbedMesh(Shape.CHAIN, 4, older=older)
    link = mesh.nodes[2].router.connections[ORIGINAL]
    collisions = start_copy(mesh, peer, is_moved=is_moved)
    assert not mesh.clock.run(10, lambda: has_admitted_copy(mesh, peer), check=0.01)
    assert link.active and collisions


def test_copy_that_was_admitted_elsewhere_learns_of_its_original_from_the_topology():
    mesh = ProbedMesh(Shape.CHAIN, 4)
    collisions = start_copy(mesh, 4, is_moved=False)
    assert mesh.clock.run(10, lambda: bool(collisions))


@pytest.mark.parametrize("peer", [2, 4])
def test_silent_original_is_replaced_after_two_seconds(peer):
    mesh = ProbedMesh(Shape.CHAIN, 4)
    mesh.host(ORIGINAL).suspend()
    collisions = start_copy(mesh, peer, is_moved=True)
    assert mesh.clock.run(2.5, lambda: has_admitted_copy(mesh, peer))
    mesh.clock.run(20)
    assert has_admitted_copy(mesh, peer) and not collisions


def test_rebooted_host_does_not_wait_for_its_previous_incarnation():
    mesh = ProbedMesh(Shape.CHAIN, 2)
    mesh.host(2).die(resets=False)
    mesh.start(2)
    assert mesh.clock.run(1, mesh.is_complete)
