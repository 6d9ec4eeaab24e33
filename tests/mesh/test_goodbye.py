"""Frames wait for a router that restarts, in simulated meshes whose hosts all send to each other."""

import itertools
from collections import Counter

import pytest

from mesh.base.errors import GoodbyeError
from mesh.base.extensions import EXTENSION_FEATURES, GOODBYE_FEATURE
from mesh.base.names import PeerName
from mesh.base.timing import TIMING
from mesh.overlay.forwarding import FrameRouter
from mesh.overlay.waiting import MAX_WAITING_BYTES, WaitingFrames
from mesh.session.messages import ExtensionTag
from tests.mesh.hosts import Host, HostNetwork, mac_of

STEP_S = 0.01
ONE, TWO, THREE = map(PeerName, (1, 2, 3))


class WaitingHost(Host):
    def __init__(self, network, number, uid, **changes):
        super().__init__(network, number, uid, **changes)
        self.frames = FrameRouter(
            self.router, self, self._find_link, clock=network.clock.now, log=network.log,
            marks_floods=lambda hop: True, awaited=self.router.awaited,
        )  # fmt: skip
        self.frames.on_mac_learned(mac_of(number), self.router.ourself)

    def inject(self, frame):
        if frame[:6] == mac_of(self.number):
            self.mesh.arrived[frame] += 1


class Mesh(HostNetwork):
    """Hosts with the peers that each one dials. A host's frames wait in its TAP while its router does not read them."""

    def __init__(self, peers, seed=1, **changes):
        super().__init__(seed)
        self.checks_every_event, self.base_latency = False, 0.001
        self.peers, self.changes = peers, changes
        self.sent, self.arrived = Counter(), Counter()
        self.taps, self.stopped, self.serials = {number: [] for number in peers}, set(), itertools.count()
        self.addresses = {number: self.add_as(WaitingHost, number, **changes) for number in peers}
        for number in peers:
            self.host(number).connect(map(self.addresses.get, peers[number]))
        self.clock.run(10)
        for one, other in itertools.permutations(peers, 2):
            self.host(one).frames.on_mac_learned(mac_of(other), PeerName(other))

    def send_for(self, seconds):
        for _ in range(round(seconds / STEP_S)):
            for one, other in itertools.permutations(self.peers, 2):
                self.taps[one].append(mac_of(other) + mac_of(one) + b"\x88\xb5" + next(self.serials).to_bytes(4))
                self.sent[self.taps[one][-1]] += 1
            self.clock.run(STEP_S)
            for number in self.peers.keys() - self.stopped:
                while self.taps[number]:
                    self.host(number).frames.on_captured(self.taps[number].pop(0))
            while self.in_flight:
                sender, hop, source, destination, frame = self.in_flight.popleft()
                if hop in self.nodes and sender in self.nodes[hop].router.connections:
                    self.host(hop).frames.on_received(source, destination, frame, sender)

    def stop(self, *numbers):
        self.stopped.update(numbers)
        informed = [link for number in numbers for link in self.host(number).router.say_goodbye()]
        self.send_for(0.05)
        assert all(link.closed for link in informed)
        for host in map(self.host, numbers):
            self.taps[host.number][:0] = host.frames.take_waiting_captured()
            host.die()

    def start(self, number, neighbours):
        host = self.add_as(WaitingHost, number, **self.changes)
        others = {mac_of(other): PeerName(other) for other in self.peers if other != number}
        host.router.awaited.on_started(others.values(), neighbours)
        host.frames.inherited_owners = others
        host.connect(map(self.addresses.get, self.peers[number]))
        self.stopped.remove(number)


@pytest.mark.parametrize("seed", range(3))
@pytest.mark.parametrize("number", [1, 2, 3])
def test_restart_in_a_full_mesh_delays_frames_only_briefly(number, seed):
    mesh = Mesh({1: [], 2: [1], 3: [1]}, seed)
    for _ in range(2):
        mesh.stop(number)
        mesh.send_for(1.2)
        assert all(host.router.states.list_restarting() == [number] for host in mesh.nodes.values())
        assert not any(host.router.connection_maker.list_errors() for host in mesh.nodes.values())
        mesh.start(number, {1, 2, 3})
        # A simulated router has no listener that outlives it, so its peers find it only at their next attempt.
        mesh.send_for(TIMING.dial_window + 0.3)
        assert mesh.arrived == mesh.sent
        assert not any(host.router.states.list_restarting() for host in mesh.nodes.values())


@pytest.mark.parametrize("seed", range(24, 36))
def test_dials_that_cross_after_a_restart_neither_lose_nor_delay_frames(seed):
    mesh = Mesh({1: [2, 3], 2: [1, 3], 3: [1, 2]}, seed)
    mesh.base_latency = 0.005
    mesh.stop(1)
    mesh.start(1, {2, 3})
    for maker in (mesh.host(number).router.connection_maker for number in (2, 3)):
        maker.retry_refused()
        mesh.clock.call_later(mesh.rng.random() * 0.02, maker.evaluate_targets)
    mesh.send_for(0.5)
    assert mesh.arrived == mesh.sent


@pytest.mark.parametrize("pause", [0, 0.3])
def test_two_restarts_at_once_lose_no_frame(pause):
    mesh = Mesh({1: [], 2: [1], 3: [1]})
    for numbers in ([2], [3]) if pause else ([2, 3],):
        mesh.stop(*numbers)
        mesh.send_for(pause)
    for number in (3, 2):
        mesh.start(number, {1, 2, 3})
        mesh.send_for(pause)
    mesh.send_for(1)
    assert mesh.arrived == mesh.sent


def test_first_dial_that_the_other_routers_stop_cuts_off_is_repeated_soon():
    mesh = Mesh({1: [], 2: [1]})
    mesh.stop(2)
    mesh.start(2, {1})
    assert mesh.clock.run(1, lambda: bool(mesh.host(2).router.handshaking), 0.0005)
    mesh.stop(1)
    mesh.start(1, {2})
    mesh.send_for(TIMING.dial_window + 0.3)
    assert mesh.arrived == mesh.sent


@pytest.mark.parametrize("lifetime", [0.01 * step for step in range(1, 12)])
def test_router_that_stops_just_after_its_start_loses_no_frame(lifetime):
    mesh = Mesh({1: [2, 3], 2: [1, 3], 3: [1, 2]})
    for seconds in (lifetime, 1):
        mesh.stop(1)
        mesh.start(1, {2, 3})
        mesh.send_for(seconds)
    assert mesh.arrived == mesh.sent


@pytest.mark.parametrize(("number", "neighbours"), [(1, {2}), (2, {1, 3})], ids=["end", "relay"])
def test_restart_in_a_chain_loses_no_frame(number, neighbours):
    mesh = Mesh({1: [], 2: [1], 3: [2]}, discovery=False)
    mesh.stop(number)
    mesh.send_for(2)
    mesh.start(number, neighbours)
    mesh.send_for(2)
    assert mesh.arrived == mesh.sent


def test_dead_neighbour_delays_no_other_and_its_frames_are_dropped_after_the_grace():
    mesh, gone = Mesh({1: [], 2: [1], 3: [1]}), []
    mesh.stop(2, 3)
    mesh.start(2, {1, 3})
    mesh.host(2).router.states.on_gone = gone.append
    mesh.send_for(0.3)
    assert mesh.arrived == Counter(frame for frame in mesh.sent if mac_of(3) not in (frame[:6], frame[6:12]))
    assert mesh.host(2).router.states.is_resuming(has_gossip=True) and mesh.host(2).router.states.is_kept(THREE)
    mesh.clock.run(TIMING.restart_grace)
    assert gone == [THREE] and not mesh.host(1).router.states.is_restarting(THREE)
    for host in mesh.nodes.values():
        assert host.frames.counts["no-route"] >= 30 and not host.frames.take_waiting_captured()


def test_router_that_does_not_return_is_reported_after_the_grace():
    mesh, reasons = Mesh({1: [], 2: [1]}), []
    mesh.host(2).router.on_link_ended = lambda name, error: reasons.append(type(error))
    mesh.stop(1)
    mesh.clock.run(TIMING.restart_grace - 1)
    assert (reasons, mesh.host(2).router.connection_maker.list_errors()) == ([GoodbyeError], {})
    mesh.clock.run(3)
    assert "connection refused" in str(mesh.host(2).router.connection_maker.list_errors())


def test_crash_is_no_planned_restart():
    mesh = Mesh({1: [], 2: [1]})
    mesh.host(1).die()
    mesh.clock.run(1)
    assert not mesh.host(2).router.states.is_restarting(ONE) and mesh.host(2).router.connection_maker.list_errors()


def test_peer_without_the_feature_gets_no_goodbye(monkeypatch):
    monkeypatch.delitem(EXTENSION_FEATURES, GOODBYE_FEATURE)
    mesh = Mesh({1: [], 2: [1]})
    assert mesh.host(1).router.say_goodbye() == []
    mesh.clock.run(1)
    assert ONE in mesh.host(2).router.connections


def test_payload_of_a_goodbye_is_ignored():
    mesh = Mesh({1: [], 2: [1]})
    mesh.host(1).router.connections[TWO].send(ExtensionTag.GOODBYE, b"of a later release")
    mesh.clock.run(0.02)
    assert mesh.host(2).router.states.is_restarting(ONE)


def test_full_queues_cost_only_the_peer_with_the_longest():
    waiting, frame = WaitingFrames(), bytes(1400)
    assert sum(waiting.add(ONE, TWO, frame) for _ in range(5000)) > 0
    for serial in range(100):
        waiting.add(ONE, THREE, frame + bytes((serial,)))
    assert [frame[-1] for _, frame in waiting.take(THREE)] == list(range(100))
    assert 0.8 * MAX_WAITING_BYTES < len(waiting.take(TWO)) * len(frame) < MAX_WAITING_BYTES
    assert waiting.add(ONE, TWO, bytes(MAX_WAITING_BYTES - 100)) == 0
