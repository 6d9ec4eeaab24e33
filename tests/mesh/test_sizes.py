"""Simulated meshes react to changes within the same time at every size, and beside routers of other releases."""

from collections.abc import Callable

import pytest

from mesh import handshakes
from mesh.base.errors import MeshError
from mesh.base.names import PeerName
from tests.mesh.faults import Mesh, Shape

FORMED_WITHIN_S = 15.0
REACTS_WITHIN_S = 5.0
_LONG = [pytest.mark.release, pytest.mark.timeout(1800)]


def measure(mesh: Mesh, limit: float, *conditions: Callable[[], bool]) -> float:
    """Seconds until these conditions have held, one after the other; fails at the limit."""
    began = mesh.clock.now()
    for condition in conditions:
        assert mesh.clock.run(began + limit - mesh.clock.now(), condition), condition
    return mesh.clock.now() - began


def fail_link(mesh: Mesh, one: int, other: int) -> None:
    mesh.tcp_drops |= {(one, other), (other, one)}
    mesh.udp_drops |= mesh.tcp_drops
    for here, there in ((one, other), (other, one)):
        mesh.host(here).router.connections[PeerName(there)].close(MeshError("the link has failed"))


@pytest.mark.release
@pytest.mark.parametrize(
    "size",
    [
        5,
        20,
        *(pytest.param(size, marks=_LONG) for size in (49, 52, 99, 104, 150, 200)),
    ],
)
def test_full_mesh_follows_changes_within_seconds(size: int) -> None:
    """The changes follow each other without a pause, so that any damping would show. `pytest -s` prints the times."""
    mesh = Mesh(Shape.FULL, size)
    mesh.checks_every_event = False
    times = {"formation": measure(mesh, FORMED_WITHIN_S, mesh.is_complete, mesh.delivers_floods)}
    fail_link(mesh, 2, 3)
    times["failed link"] = measure(mesh, REACTS_WITHIN_S, mesh.is_converged, mesh.delivers_floods)
    mesh.tcp_drops, mesh.udp_drops = set(), set()
    for turn in (1, 2):
        mesh.host(size - 1).die()
        times[f"dead peer {turn}"] = measure(mesh, REACTS_WITHIN_S, mesh.is_converged, mesh.delivers_floods)
        mesh.start(size - 1)
        times[f"restart {turn}"] = measure(mesh, REACTS_WITHIN_S, mesh.is_converged, mesh.delivers_floods)
    print(f"\n{size} routers:", ", ".join(f"{what} {seconds:.1f} s" for what, seconds in times.items()))


@pytest.mark.release
@pytest.mark.parametrize("has_extensions", [True, False])
def test_hub_passes_changes_to_all_its_neighbours(has_extensions: bool, monkeypatch: pytest.MonkeyPatch) -> None:
    """The hub has more neighbours than random gossip serves. Without extensions it uses Weave Net's messages only."""
    if not has_extensions:
        monkeypatch.setattr(handshakes, "EXTENSION_FEATURES", {})
    mesh = Mesh(Shape.STAR, 40)
    mesh.checks_every_event = False
    measure(mesh, REACTS_WITHIN_S, mesh.is_complete)
    mesh.clock.run(5)
    mesh.host(2).connect([mesh.host(3)])
    mesh.clock.run(0.2)
    measure(mesh, 1.5, mesh.is_complete)


def test_weave_net_gets_entries_of_others_without_a_request(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(handshakes, "EXTENSION_FEATURES", {})
    mesh = Mesh(Shape.CHAIN, 3)
    measure(mesh, REACTS_WITHIN_S, mesh.is_complete)
    monkeypatch.setattr(mesh.host(1).router._topology_gossip, "on_extension", lambda *arguments: None)
    mesh.start(4)
    measure(mesh, 1.0, mesh.is_complete)
