"""A sparse mesh of simulated routers repairs lost updates within 5 s, at a cost that follows the changes."""

import math
from collections import Counter
from functools import partial

import pytest

from mesh.base.config import LIMITS
from mesh.base.errors import ProtocolError
from mesh.base.names import PeerName
from mesh.base.timers import ScaledWait
from mesh.base.timing import TIMING
from mesh.gossip.repair import REPAIR_CHANNEL, QuickRepair, RepairKind, RepairMessage, decode_repair, encode_repair
from mesh.gossip.replication import Replica, Version
from mesh.overlay.bindings import BindingTable
from mesh.overlay.bindings_wire import CHANNEL, BindingCodec
from mesh.session.messages import Tag, decode_gossip, decode_gossip_unicast
from tests.mesh.sim import Network

KNOWN_WITHIN_S, DOWNTIME_S = 5.0, 5.0
# The waits of a mesh of 2,000, for one that is small enough to simulate.
_WAITS = ("announce_delay", "route_delay", "evaluation_delay", "convergence_time")
LARGE_TIMING = TIMING._replace(**{name: ScaledWait(getattr(TIMING, name).for_peers(2000), 0.0) for name in _WAITS})


class Mesh:
    """Routers that replicate bindings. `received` has the bytes of each channel's unicasts."""

    def __init__(self, count: int, degree: int, *, sparse_above: int = 2, seed: int = 1) -> None:
        limits = LIMITS._replace(sparse_above=sparse_above)
        self.network = Network(seed, latency=0.001, timing=LARGE_TIMING, limits=limits)
        self.clock, self.rng, self.degree = self.network.clock, self.network.rng, degree
        self.replicas, self.arrived, self.published, self.received = {}, {}, {}, Counter()
        # The routers that drop all broadcasts of bindings.
        self.deaf: set[int] = set()
        for number in range(1, count + 1):
            self.start(number)
        assert self.clock.run(300, self.network.agree, 1.0)
        self.clock.run(15)

    def start(self, number: int) -> None:
        others = list(self.network.nodes.values())
        node = self.network.add(number, mesh_degree=self.degree, conn_limit=0)
        arrived = self.arrived[number] = {}
        table = BindingTable(PeerName(number), lambda address: arrived.setdefault(address, self.clock.now()))
        self.replicas[number] = Replica(CHANNEL, node.router.open_channel, BindingCodec(), table), table
        node.router.on_message = partial(self._receive, number, node.router.on_message)
        node.connect(self.rng.sample(others, min(len(others), max(self.degree // 2, 1))))

    def _receive(self, number, deliver, connection, tag, payload) -> None:
        if tag == Tag.GOSSIP_UNICAST:
            channel, *_, message = decode_gossip_unicast(payload)
            self.received[channel] += len(message)
        if not (number in self.deaf and tag == Tag.GOSSIP_BROADCAST and decode_gossip(payload)[0] == CHANNEL):
            deliver(connection, tag, payload)

    def restart(self, number: int) -> None:
        self.network.nodes[number].die()
        self.clock.call_later(DOWNTIME_S, partial(self.start, number))

    def add_pod(self, number: int) -> bytes:
        replica, table = self.replicas[number]
        address = (len(self.published) + 1).to_bytes(4)
        self.published[address] = self.clock.now()
        replica.publish(table.set_own({**table.own(), address: b"\2\0" + address}))
        return address

    def measure_delay(self, address: bytes, routers=None) -> float:
        """The time until the last router had an address."""
        times = (self.arrived[number].get(address, math.inf) for number in routers or self.network.nodes)
        return max(times) - self.published[address]


@pytest.mark.parametrize("deaf", [{5}, set(range(1, 13))], ids=["one router", "all routers"])
def test_lost_broadcast_is_repaired_within_5_s(deaf) -> None:
    mesh = Mesh(12, 3)
    mesh.deaf = deaf
    address = mesh.add_pod(1)
    mesh.clock.run(10)
    assert TIMING.repair_settle < mesh.measure_delay(address) < KNOWN_WITHIN_S


@pytest.mark.parametrize(("sparse_above", "is_one_burst"), [(2, True), (100, False)], ids=["sparse", "small"])
def test_updates_of_all_origins_arrive_in_one_burst_only_in_a_sparse_mesh(sparse_above, is_one_burst) -> None:
    mesh, tick = Mesh(6, 3, sparse_above=sparse_above), TIMING.update_tick
    mesh.clock.run(tick - mesh.clock.now() % tick)
    for number in range(2, 6):
        mesh.clock.call_later(tick * number / 7, partial(mesh.add_pod, number))
    mesh.clock.run(2 * tick)
    times = [mesh.arrived[1][address] for address in mesh.published]
    assert (max(times) - min(times) < tick / 10) is is_one_burst
    assert max(map(mesh.measure_delay, mesh.published)) < (tick if is_one_burst else tick / 10)


def test_router_that_stops_sends_its_last_update_before_the_tick() -> None:
    mesh = Mesh(6, 3)
    address = mesh.add_pod(1)
    mesh.network.nodes[1].router.say_goodbye()
    mesh.clock.run(TIMING.update_tick / 10)
    assert mesh.measure_delay(address) < TIMING.update_tick / 10


def test_origin_that_changes_all_the_time_is_repaired_too() -> None:
    mesh = Mesh(5, 2)
    mesh.deaf = {3}
    for tick in range(100):
        mesh.clock.call_later(tick / 10, partial(mesh.add_pod, 1))
    mesh.clock.run(15)
    assert max(map(mesh.measure_delay, mesh.published)) < KNOWN_WITHIN_S


def test_restarted_router_and_its_peers_have_each_others_pods_within_5_s() -> None:
    mesh = Mesh(12, 3)
    old = mesh.add_pod(1)
    mesh.clock.run(20)
    mesh.restart(5)
    mesh.clock.run(DOWNTIME_S)
    new = mesh.add_pod(5)
    mesh.clock.run(KNOWN_WITHIN_S)
    assert old in mesh.arrived[5] and mesh.measure_delay(new) < KNOWN_WITHIN_S


def test_only_a_sparse_mesh_polls_and_an_idle_one_gets_no_answers() -> None:
    mesh = Mesh(4, 3, sparse_above=4)
    mesh.add_pod(1)
    mesh.clock.run(60)
    assert not mesh.received[REPAIR_CHANNEL]
    mesh.start(5)
    mesh.clock.run(30)
    mesh.received.clear()
    mesh.clock.run(20)
    assert mesh.received == {REPAIR_CHANNEL: 5 * 20}
    for number in (4, 5):
        mesh.network.nodes[number].die()
    mesh.clock.run(100)
    mesh.received.clear()
    mesh.add_pod(1)
    mesh.clock.run(60)
    assert not mesh.received


def test_older_neighbour_is_not_polled() -> None:
    mesh = Mesh(2, 1, sparse_above=1)
    for node in mesh.network.nodes.values():
        node.router.density.older_peers = {name: link.features.uid for name, link in node.router.connections.items()}
    mesh.clock.run(1)
    mesh.received.clear()
    mesh.clock.run(40)
    assert not mesh.received and all(node.router.density.is_sparse for node in mesh.network.nodes.values())


def test_neighbour_that_floods_requests_gets_few_answers() -> None:
    mesh = Mesh(3, 2)
    mesh.add_pod(1)
    mesh.clock.run(20)
    request = encode_repair(RepairMessage(RepairKind.REQUEST, {CHANNEL: [mesh.replicas[1][0].version]}))
    sizes = []
    for count in (1, 1000):
        mesh.received.clear()
        for _ in range(count):
            mesh.network.nodes[2].router._channels.unicast(REPAIR_CHANNEL, PeerName(1), request)
        mesh.clock.run(2)
        sizes.append(mesh.received[CHANNEL])
    assert 0 < sizes[1] <= 32 * sizes[0]


def test_message_has_the_documented_bytes_and_a_truncated_one_is_refused() -> None:
    message = RepairMessage(RepairKind.VERSIONS, {"view": [Version(PeerName(0x020000000001), 111, 1)]})
    encoded = bytes.fromhex("02 04 76696577 0001 0000020000000001 000000000000006f 00000001")
    assert encode_repair(message) == encoded and decode_repair(encoded) == message
    assert decode_repair(b"\x09" + encoded) == (9, {})
    for size in (0, *range(2, len(encoded))):
        with pytest.raises(ProtocolError):
            decode_repair(encoded[:size])


def run_restarts(mesh: Mesh, seconds: int, interval: int, pods_per_s: int) -> list[float]:
    """Restart routers while the others add pods. Return the time until each pod was known to all those."""
    victims = mesh.rng.sample(sorted(mesh.network.nodes), seconds // interval)
    stable, first = sorted(mesh.network.nodes.keys() - set(victims)), len(mesh.published)
    for index, number in enumerate(victims):
        mesh.clock.call_later(index * interval, partial(mesh.restart, number))
    for _ in range(seconds * pods_per_s):
        mesh.clock.call_later(mesh.rng.uniform(0, seconds), partial(mesh.add_pod, mesh.rng.choice(stable)))
    mesh.clock.run(seconds + 10)
    return [mesh.measure_delay(address, stable) for address in list(mesh.published)[first:]]


@pytest.mark.release
@pytest.mark.timeout(600)
def test_new_pods_are_known_everywhere_within_5_s_during_restarts(monkeypatch) -> None:
    mesh = Mesh(100, 6)
    assert max(run_restarts(mesh, 40, 5, 5)) < KNOWN_WITHIN_S
    monkeypatch.setattr(QuickRepair, "on_unicast", lambda *arguments: None)
    assert max(run_restarts(mesh, 40, 5, 5)) > KNOWN_WITHIN_S
