"""The data path `tcp` on one connection: its messages, its activation, and its share of the stream."""

from types import SimpleNamespace

import pytest

from mesh.base.names import PeerName, parse_peer_name
from mesh.overlay.datapath_selection import DataPathSelection
from mesh.overlay.tcp_path import MAX_BACKLOG, MAX_FRAME, TcpDataPath, decode_frame, encode_frame, has_room
from tests.mesh.overlay.fakes import LOG, FakePath, Recorder, arp, ip, mac, params
from tests.vectors import vectors

REQUEST, ACCEPT = b"\1\1\1", b"\1\1\2"


class Link:
    """A connection to a peer with sleeve and tcp, and the stream and frame router around it."""

    def __init__(self, **features):
        self.stream = SimpleNamespace(paused=False, wire=SimpleNamespace(unsent=lambda: 0))
        self.received, self.prepared = [], []
        self.path, self.sleeve, self.events = TcpDataPath(self), FakePath("sleeve"), Recorder()
        self.path.attach(self)
        selection = DataPathSelection([FakePath("fastdp"), self.sleeve, self.path], log=LOG, peer_gone=print)
        self.connection = selection.prepare_connection(params({"Overlays": "sleeve tcp", **features}), self.events)
        self.connection.confirm()
        self.forwarder = self.path.forwarders[2]

    def has_room(self, peer):
        return has_room(self.stream)

    def prepare_for_frames(self, peer):
        self.prepared.append(peer)

    def on_received(self, *arguments):
        self.received.append(arguments)

    def activate(self):
        self.connection.on_control_message(7, REQUEST)
        self.events.recorded.clear()

    def send(self, frame, *, broadcast=False):
        self.connection.send(PeerName(1), PeerName(2), frame, broadcast)


def test_request_takes_effect_when_the_peer_accepts_it():
    link = Link()
    link.forwarder.set_requested(True)
    assert link.events.recorded == [(7, REQUEST)] and link.connection.attrs()["name"] == "sleeve"
    link.connection.on_control_message(7, ACCEPT)
    assert link.connection.attrs()["name"] == "tcp" and "established" in link.events.recorded and link.prepared == [2]
    link.forwarder.set_requested(False)
    assert link.connection.attrs()["name"] == "sleeve"


def test_peers_request_is_accepted_and_outranks_an_established_sleeve():
    link = Link()
    link.sleeve.events.on_established()
    link.connection.on_control_message(7, REQUEST)
    assert (7, ACCEPT) in link.events.recorded and link.connection.attrs()["name"] == "tcp"


def test_standby_does_not_keep_a_connection_without_udp_alive():
    link = Link()
    link.sleeve.events.on_health_changed(False)
    assert link.events.recorded == ["no working forwarders to 00:00:00:00:00:02(two)"]


@pytest.mark.parametrize(("paused", "unsent"), [(False, MAX_BACKLOG), (True, 0)], ids=["backlog", "gossip waits"])
def test_frames_are_dropped_while_the_stream_is_behind(paused, unsent):
    link = Link()
    link.activate()
    link.stream.paused, link.stream.wire.unsent = paused, lambda: unsent
    link.send(arp(mac(1)))
    link.forwarder.send_keepalive()
    assert link.events.recorded == [(7, ACCEPT)] and link.path.counts["queue-full"] == 1


@pytest.mark.parametrize(
    ("features", "frame", "broadcast", "destination"),
    [
        ({"Extensions": ""}, ip(mac(2), mac(1)), True, 0),
        ({"Extensions": ""}, ip(mac(2), mac(1)), False, 2),
        ({"Extensions": ""}, arp(mac(1)), True, 2),
        ({}, ip(mac(2), mac(1)), True, 2),
    ],
    ids=["flooded unicast", "unicast", "broadcast", "older peer"],
)
def test_only_flooded_unicast_is_marked(features, frame, broadcast, destination):
    link = Link(**features)
    link.activate()
    link.send(frame, broadcast=broadcast)
    assert link.events.recorded == [(7, b"\1\2" + encode_frame(PeerName(1), PeerName(destination), frame))]


def test_received_frame_names_its_neighbour_for_the_reverse_path_check():
    link = Link()
    for frame in (arp(mac(3)), bytes(13), bytes(MAX_FRAME + 1)):
        link.connection.on_control_message(7, b"\1\2" + encode_frame(PeerName(3), PeerName(1), frame))
    assert link.received == [(3, 1, arp(mac(3)), 2)] and link.path.counts["malformed"] == 2


@vectors("overlay", "tcp-frames.json")
def test_frame_message_has_the_documented_bytes(vector):
    message = *map(parse_peer_name, (vector["source"], vector["destination"])), bytes.fromhex(vector["frame"])
    link = Link()
    link.activate()
    link.connection.send(*message, False)
    assert link.events.recorded == [(7, bytes.fromhex(vector["message"])[1:])]
    assert decode_frame(bytes.fromhex(vector["message"])[3:]) == message
