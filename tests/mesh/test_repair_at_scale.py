"""The repair of lost updates among 2,000 routers, on virtual time.

Whole routers would take too long, so each has only the real `Replica` and `QuickRepair`, and a model supplies the rest.
Links are fixed. Each router learns of a stop or start at a random time within `LEARNING_S`, and until then relays
broadcasts along its previous trees. So a broadcast is lost behind a stopped relay, and where two routers' trees differ.
"""

import gc
import math
from collections import Counter
from functools import cache, partial
from random import Random
from types import SimpleNamespace

import pytest

from mesh.base.names import PeerName
from mesh.base.timing import TIMING
from mesh.gossip.repair import REPAIR_CHANNEL, QuickRepair
from mesh.gossip.replication import Replica, Version
from mesh.overlay.bindings_wire import CHANNEL, BindingCodec
from tests.mesh.sim import Clock

DEGREE, PODS, LATENCY_S = 16, 30, 0.002
# An announcement's delay, and a recalculation's after it.
LEARNING_S = 1.0, 1.0 + TIMING.route_delay.maximum
RESTART_INTERVAL_S, DOWNTIME_S, KNOWN_WITHIN_S = 10, 5, 5.0
_LINK = SimpleNamespace(withdrawn=False, paused=False, is_asleep=False)
_STATE = {pod.to_bytes(4): b"\2" * 6 for pod in range(PODS)}


class ModelledRouter:
    """A replica and its repair, with all that they use: store, channel, incarnations and router."""

    name, mixed, timing = CHANNEL, False, TIMING
    convergence_time = TIMING.convergence_time.maximum

    def __init__(self, mesh: Mesh, name: PeerName) -> None:
        self.mesh, self.ourself, self.scheduler, self.incarnations = mesh, name, mesh.clock, self
        self.config, self.density = SimpleNamespace(name=name), SimpleNamespace(observers=[], older_peers={})
        self.density.is_sparse, self.view = True, mesh.views[-1]
        self.connections = self.neighbours = {other: _LINK for other in mesh.links[name] if self.view[other]}
        self.repair = QuickRepair(self, partial(self._send, REPAIR_CHANNEL), self)
        self.replica = Replica(CHANNEL, lambda *arguments, **options: self, BindingCodec(), self)
        self.epoch = len(mesh.views) - 1
        mesh.clock.call_later(mesh.rng.random(), self.density.observers[0])
        mesh.clock.call_later(mesh.rng.uniform(0, TIMING.heartbeat), self._beat)

    def _beat(self) -> None:
        if self.mesh.routers.get(self.ourself) is self:
            self.mesh.clock.call_later(TIMING.heartbeat, self._beat)
            self.replica.on_heartbeat()
            self.send_to_neighbours(self.replica.gossip())

    def learn_view(self, epoch: int, changed: PeerName) -> None:
        self.epoch, self.view = epoch, self.mesh.views[epoch]
        self.replica.on_peers([changed] if self.view[changed] else [], [changed])

    def incarnation_of(self, name: PeerName) -> int | None:
        return self.view[name]

    def congestion_delay(self) -> float:
        return 0.0

    def subscribe(self, channel, subscriber) -> None:
        """`learn_view` calls the replica."""

    # --- the channel ---

    def _send(self, channel: str, peer: PeerName, message: bytes) -> None:
        self.mesh.bytes[channel] += len(message)
        if other := self.mesh.routers.get(peer):
            gossiper = other.replica if channel == CHANNEL else other.repair
            self.mesh.clock.call_later(LATENCY_S, partial(gossiper.on_unicast, self.ourself, message))

    def unicast(self, peer: PeerName, message: bytes) -> None:
        self._send(CHANNEL, peer, message)

    def send_state(self, channel: str, peer: PeerName) -> None:
        if other := self.mesh.routers.get(peer):
            self.mesh.clock.call_later(LATENCY_S, partial(other.replica.on_gossip, self.replica.gossip()))

    def send_to_neighbours(self, message: bytes) -> None:
        for peer in self.connections:
            self.send_state(CHANNEL, peer)

    def broadcast_update(self, message: bytes) -> None:
        self.mesh.clock.call_later(-self.mesh.clock.now() % TIMING.update_tick, partial(self.broadcast, message))

    def broadcast(self, message: bytes, source: PeerName | None = None) -> None:
        if source is not None:
            self.replica.on_broadcast(source, message)
        source = self.ourself if source is None else source
        for child in self.mesh.find_children(self.epoch, source).get(self.ourself, ()):
            if other := self.mesh.routers.get(child):
                self.mesh.clock.call_later(LATENCY_S, partial(other.broadcast, message, source))

    # --- the store ---

    def apply(self, update) -> None:
        for version, published_at, waiting in self.mesh.updates.get(update.version.origin, ()):
            if version <= update.version and self.ourself in waiting:
                waiting.remove(self.ourself)
                self.mesh.delays.append(self.mesh.clock.now() - published_at)

    def full_state(self, origin: PeerName):
        return _STATE

    def drop(self, origin: PeerName) -> None:
        """The model keeps no content."""


class Mesh:
    """Routers of which `origins` have a state at first. `views` has the routers' UIDs after each stop and start."""

    def __init__(self, count: int, origins: int, seed: int = 1) -> None:
        self.clock, self.rng = Clock(), Random(seed)
        self.links: list[set[PeerName]] = [set() for _ in range(count)]
        for _ in range(DEGREE // 2):
            ring = self.rng.sample(range(count), count)
            for one, other in zip(ring, ring[1:] + ring[:1], strict=True):
                self.links[one].add(other)
                self.links[other].add(one)
        self.views: list[list[int | None]] = [[1] * count]
        self.updates, self.delays, self.bytes = {}, [], Counter()
        self.find_children = cache(self._find_children)
        self.routers = {name: ModelledRouter(self, name) for name in range(count)}
        first = self.routers[0].replica
        for origin in range(origins):
            first._set_version(Version(origin, 1, 1))
        for router in self.routers.values():
            router.replica._versions, router.replica._digest = dict(first._versions), first._digest
        self.origins = origins
        self.clock.run(3)
        self.bytes.clear()

    def _find_children(self, epoch: int, source: PeerName) -> dict[PeerName, list[PeerName]]:
        view, children, reached = self.views[epoch], {}, {source}
        queue = [source] if view[source] else []
        for parent in queue:
            if new := sorted(name for name in self.links[parent] - reached if view[name]):
                children[parent] = new
                reached.update(new)
                queue += new
        return children

    def _change_view(self, name: PeerName, uid: int | None) -> None:
        self.views.append([uid if other == name else known for other, known in enumerate(self.views[-1])])
        for router in self.routers.values():
            self.clock.call_later(self.rng.uniform(*LEARNING_S), partial(router.learn_view, len(self.views) - 1, name))

    def _stop(self, name: PeerName) -> None:
        self.routers.pop(name).repair.stop()
        self._change_view(name, None)
        for other in self.links[name]:
            del self.routers[other].connections[name]
        self.clock.call_later(DOWNTIME_S, partial(self._start, name))

    def _start(self, name: PeerName) -> None:
        self._change_view(name, 2)
        self.routers[name] = ModelledRouter(self, name)
        for other in self.links[name]:
            self.routers[other].connections[name] = _LINK
            self.routers[other].send_state(CHANNEL, name)
        self._add_pod(name)

    def _add_pod(self, name: PeerName) -> None:
        replica = self.routers[name].replica
        replica.publish({bytes(4): b"\2" * 6})
        self.updates.setdefault(name, []).append((replica.version, self.clock.now(), self._stable - {name}))

    def run_restarts(self, seconds: int, updates_per_s: int) -> None:
        """Restart routers, each with a new pod, while others add pods. `delays` has the routers that do not restart."""
        victims = self.rng.sample(range(self.origins), seconds // RESTART_INTERVAL_S)
        self._stable = self.routers.keys() - set(victims)
        publishers = [name for name in range(self.origins) if name not in victims]
        for index, name in enumerate(victims):
            self.clock.call_later(index * RESTART_INTERVAL_S, partial(self._stop, name))
        for _ in range(seconds * updates_per_s):
            self.clock.call_later(self.rng.uniform(0, seconds), partial(self._add_pod, self.rng.choice(publishers)))
        self.clock.run(seconds + KNOWN_WITHIN_S)
        self.delays += (math.inf for updates in self.updates.values() for *_, waiting in updates for _ in waiting)
        rates = {channel: round(size / len(self.routers) / self.clock.now()) for channel, size in self.bytes.items()}
        repaired = sum(delay > TIMING.repair_batch for delay in self.delays)
        print(f"{len(self.delays)} deliveries, {repaired} late, the last after {max(self.delays):.1f} s; B/s: {rates}")


@pytest.fixture(autouse=True)
def without_garbage_collection():
    """The collector would search millions of objects again and again."""
    gc.disable()
    yield
    gc.enable()


@pytest.mark.release
@pytest.mark.timeout(900)
def test_each_of_2000_routers_has_each_new_pod_within_5_s_during_restarts() -> None:
    mesh = Mesh(2000, 2000)
    mesh.run_restarts(30, 20)
    assert TIMING.repair_settle < max(mesh.delays) < KNOWN_WITHIN_S


@pytest.mark.release
def test_without_the_quick_repair_new_pods_are_missing_after_5_s(monkeypatch) -> None:
    monkeypatch.setattr(QuickRepair, "on_unicast", lambda *arguments: None)
    mesh = Mesh(2000, 2000)
    mesh.run_restarts(10, 5)
    assert max(mesh.delays) > KNOWN_WITHIN_S


@pytest.mark.release
@pytest.mark.timeout(900)
def test_cost_of_the_repair_follows_the_changes_and_not_the_tables() -> None:
    costs = {}
    for origins, updates_per_s in ((200, 1), (2000, 1), (2000, 4)):
        mesh = Mesh(2000, origins)
        mesh.run_restarts(20, updates_per_s)
        costs[origins, updates_per_s] = mesh.bytes[REPAIR_CHANNEL]
    assert costs[2000, 1] < 1.2 * costs[200, 1] and 2 * costs[2000, 1] < costs[2000, 4] < 4 * costs[2000, 1]
