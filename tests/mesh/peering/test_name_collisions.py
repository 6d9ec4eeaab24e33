"""A second router under a peer's name replaces the first only if that does not answer."""

import pytest

from mesh.base.counters import RefusalReason
from mesh.base.names import PeerName
from tests.mesh.failover.probed import ProbedHost, ProbedMesh
from tests.mesh.faults import Shape

ORIGINAL, COPY_UID, COPY_ADDRESS = PeerName(1), 77, "10.9.9.9:6783"


def start_copy(mesh, peer, *, is_moved, discovery=False):
    """Connect a copy of the first host to a peer. Return a list that grows when it learns of its original."""
    copy, collisions = ProbedHost(mesh, ORIGINAL, COPY_UID, discovery=discovery), []
    copy.address = COPY_ADDRESS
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
    ids=["the original", "its neighbour", "the neighbour of Weave Net", "a distant peer"],
)
def test_original_that_answers_keeps_its_link_and_the_copy_learns_of_it(peer, is_moved, older):
    mesh = ProbedMesh(Shape.CHAIN, 4, older=older)
    link = mesh.nodes[2].router.connections[ORIGINAL]
    # The copy runs weave_py, since Weave Net cannot learn of a collision.
    mesh.older = ()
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


@pytest.mark.parametrize("shape", [Shape.CHAIN, Shape.RING])
def test_moved_host_that_answers_through_a_relay_is_not_taken_for_its_original(shape):
    mesh = ProbedMesh(shape, 4)
    mesh.host(ORIGINAL).suspend()
    mesh.clock.run(5)
    collisions = start_copy(mesh, 2, is_moved=True, discovery=True)
    mesh.clock.run(12)
    assert has_admitted_copy(mesh, 3) and not collisions


@pytest.mark.parametrize("peer", [1, 2, 4])
def test_only_the_moved_newcomer_learns_of_the_collision(peer):
    mesh, yielded = ProbedMesh(Shape.CHAIN, 4), []
    mesh.nodes[1].router.name_collisions.on_own_collision = lambda: yielded.append(True)
    collisions = start_copy(mesh, peer, is_moved=True)
    mesh.clock.run(3)
    assert collisions and not yielded
    assert not any(node.router.name_collisions.current_collisions() for node in mesh.nodes.values())


def test_moved_incumbent_is_reported_only_if_it_keeps_its_name():
    mesh = ProbedMesh(Shape.CHAIN, 2)
    mesh.host(ORIGINAL).die()
    collisions = start_copy(mesh, 2, is_moved=True)
    mesh.clock.run(5)
    mesh.add(1).connect([mesh.nodes[2]])
    reports = [mesh.nodes[number].router.name_collisions.current_collisions for number in (1, 2)]
    assert mesh.clock.run(3, lambda: bool(collisions), check=0.01) and not any(report() for report in reports)
    assert mesh.clock.run(30, lambda: all(report() for report in reports))


def test_moved_incumbent_that_stops_slowly_is_not_reported_when_the_original_redials():
    mesh = ProbedMesh(Shape.CHAIN, 2)
    mesh.host(ORIGINAL).die()
    start_copy(mesh, 2, is_moved=True)
    mesh.clock.run(5)
    original, peer = mesh.add(1), mesh.nodes[2]
    original.connect([peer])
    assert mesh.clock.run(10, lambda: peer.router.refusals[RefusalReason.NAME_COLLISIONS] == 3)
    mesh.by_address[COPY_ADDRESS].die()
    assert mesh.clock.run(30, lambda: ORIGINAL in peer.router.connections and not has_admitted_copy(mesh, 2))
    assert not any(node.router.name_collisions.current_collisions() for node in (original, peer))


def test_rebooted_host_does_not_wait_for_its_previous_incarnation():
    mesh = ProbedMesh(Shape.CHAIN, 2)
    mesh.host(2).die(resets=False)
    mesh.start(2)
    assert mesh.clock.run(1, mesh.is_complete)
