"""Two hosts that reach each other through either of two hubs: when they leave the one in use, and when not."""

import pytest

from mesh.base.names import PeerName
from tests.mesh.failover.probed import FASTDP, SLEEVE, ProbedMesh
from tests.mesh.failover.test_failover import Notes
from tests.mesh.faults import Shape

HUB, SENDER, SPARE, RECEIVER = 1, 2, 3, 4


def start_mesh(*, are_hubs_linked=True, **options):
    mesh = ProbedMesh(Shape.RING, 4, paths=(FASTDP, SLEEVE), **options)
    if are_hubs_linked:
        mesh.nodes[SPARE].connect([mesh.nodes[HUB]])
        mesh.clock.run(3)
    assert find_relay(mesh) == HUB
    return mesh


def find_relay(mesh):
    return mesh.nodes[SENDER].router.unicast(PeerName(RECEIVER))


@pytest.mark.parametrize("is_answered", [True, False], ids=["ping", "one way"])
@pytest.mark.parametrize(
    "options", [{}, {"are_hubs_linked": False}, {"older": (HUB, SPARE)}, {"round_trip": 0.1}], ids=str
)
def test_silent_relay_is_left_in_three_seconds_and_used_again(options, is_answered):
    mesh = start_mesh(**options)
    stream = mesh.stream(SENDER, RECEIVER, answered=is_answered)
    mesh.stream(SPARE, HUB, 0.5)
    mesh.clock.run(2)
    mesh.partition([HUB])
    mesh.clock.run(20)
    assert find_relay(mesh) == SPARE
    assert mesh.nodes[SENDER].router.failover.counts["withdrawn"] == 1
    mesh.partition()
    assert mesh.clock.run(15, lambda: find_relay(mesh) == HUB and mesh.is_complete())
    assert stream.outage <= 3


@pytest.mark.parametrize("are_hubs_linked", [True, False])
def test_gossip_leaves_a_silent_relay_that_frames_avoid_already(are_hubs_linked):
    mesh = start_mesh(are_hubs_linked=are_hubs_linked)
    notes = {number: Notes(mesh, number) for number in mesh.nodes}
    mesh.stream(SENDER, RECEIVER, answered=False)
    mesh.partition([HUB])
    for _ in range(3):
        mesh.clock.run(4)
        notes[RECEIVER].channel.unicast(PeerName(SENDER), b"request")
    assert b"request" in notes[SENDER].received


@pytest.mark.parametrize("fault", ["loss", "suspension", "queue of the hub", "queue of the sender", "dead uplink"])
def test_relay_is_kept_if_it_is_only_slow_or_the_fault_is_ours(fault):
    mesh = start_mesh()
    mesh.stream(SENDER, RECEIVER, 0.5, answered=False)
    mesh.clock.run(2)
    if fault == "loss":
        mesh.loss = 0.2
    elif fault == "suspension":
        mesh.answers_without_router = False
        mesh.host(HUB).suspend()
    elif fault == "dead uplink":
        mesh.partition([SENDER])
    else:
        mesh.full_uplinks[HUB if "hub" in fault else SENDER] = 2.0, 0.0
    mesh.clock.run(120 if fault == "loss" else 20)
    assert not mesh.nodes[SENDER].router.failover.counts["withdrawn"]


def test_only_relay_stays_listed():
    mesh = ProbedMesh(Shape.CHAIN, 4)
    mesh.stream(2, 4)
    mesh.partition([3])
    mesh.clock.run(10)
    assert set(mesh.count_events()) == {"silent"}
