"""Both ends of a fastdp link follow the MTU of each direction of their path, with a virtual clock."""

import pytest

from fastdp.codec import OVERHEAD_BYTES, encode_heartbeat, encode_heartbeat_probe
from fastdp.link import FastLink
from fastdp.link_probes import FastProber
from mesh.base.probing import MTU_TRIAL, ProbeKind
from mesh.overlay.frames import ETHERNET_HEADER

UID, JUMBO, STEP_S = 7, 8950, 0.1


class End:
    """`path` is the largest outer packet that reaches the peer, and `route` what the kernel believes it to be."""

    def __init__(self):
        self.link = FastLink(self, UID, JUMBO, weave_py=True, port=6784, can_narrow=True)
        self.prober = FastProber(self, self.link, UID, peer_detects=True, kernel_answers=False)
        self.path = self.route = 9000
        self.frames, self.messages, self.applied, self.flushes = [], [], [], 0
        self.apply_mtu = self.applied.append
        self.on_established = self.on_health_changed = lambda *arguments: None

    def send_probe_frame(self, frame):
        if len(frame) - ETHERNET_HEADER + OVERHEAD_BYTES <= self.path:
            self.frames.append(frame)

    def send_heartbeat(self, receiving):
        self.send_probe_frame(encode_heartbeat(UID, self.link.mtu.current, receiving))

    def send_mtu_trial(self):
        self.send_probe_frame(encode_heartbeat_probe(UID, JUMBO, self.link.receiving, ProbeKind.REQUEST, MTU_TRIAL))

    def send_control(self, tag, payload):
        self.messages.append((tag, payload))

    def read_path_mtu(self):
        return self.route

    def flush_path_mtu(self):
        self.flushes += 1


class Pair:
    def __init__(self):
        self.ends = self.one, self.two = End(), End()
        self.now = 0.0

    def run(self, seconds):
        """Return the MTUs that each end has applied so far."""
        for end in self.ends if not self.now else ():
            end.link.confirm(0.0)
        for _ in range(round(seconds / STEP_S)):
            self.now += STEP_S
            for sender, receiver in (self.ends, self.ends[::-1]):
                sender.link.tick(self.now)
                while sender.frames:
                    frame = sender.frames.pop(0)
                    assert receiver.link.on_heartbeat(frame, self.now)
                    receiver.prober.on_heartbeat(frame, self.now)
                while sender.messages:
                    receiver.link.on_control(*sender.messages.pop(0), self.now)
        return [end.applied for end in self.ends]


@pytest.fixture
def pair():
    return Pair()


@pytest.mark.parametrize(("path", "route", "mtu"), [(1500, 9000, 1376), (1500, 1500, 1376), (1400, 1400, 1350)])
def test_link_begins_narrow_and_widens_with_its_path(pair, path, route, mtu):
    for end in pair.ends:
        end.path, end.route = path, route
    assert pair.run(3) == [[mtu]] * 2
    assert pair.run(60) == [[mtu]] * 2
    for end in pair.ends:
        end.path = end.route = 9000
    assert pair.run(3) == [[mtu, JUMBO]] * 2 and not pair.one.link.health_changes


def test_black_hole_in_one_direction_narrows_only_that(pair):
    pair.run(3)
    pair.one.path = 1500
    assert pair.run(60) == [[JUMBO, 1376], [JUMBO]] and pair.one.link.works


def test_end_without_icmp_errors_follows_the_peers_heartbeats_without_a_fault(pair):
    pair.run(3)
    pair.one.path = pair.one.route = pair.two.path = 1400
    assert pair.run(5) == [[JUMBO, 1350]] * 2 and not pair.two.link.health_changes


def test_configured_route_mtu_is_obeyed_and_flushes_the_cache_once(pair):
    pair.one.route = 1500
    assert pair.run(60) == [[1376], [JUMBO]] and pair.one.flushes == 1


@pytest.mark.parametrize("seconds", [20, 20.7, 21.4])
def test_outage_leaves_no_small_mtu(pair, seconds):
    pair.run(3)
    pair.one.path = pair.two.path = 0
    pair.run(seconds)
    pair.one.path = pair.two.path = 9000
    assert pair.run(10) == [[JUMBO]] * 2 and pair.one.link.health_changes == 2


def test_path_that_is_too_narrow_for_ipv6_is_a_fault(pair):
    pair.one.path = pair.one.route = 1300
    assert pair.run(10)[0] == [] and pair.one.link.reason.startswith("path MTU 1300 <")
