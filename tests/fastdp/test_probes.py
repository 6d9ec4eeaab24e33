"""What the reply to a kernel probe means for a retained peer whose router is back."""

import struct
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from fastdp.codec import ControlTag, encode_heartbeat, encode_probe_request, parse_probe_reply
from fastdp.link import FastLink
from fastdp.maps import KernelPathKind, KernelRoute, count_new_frames, pack_host
from fastdp.probes import KernelProbes
from fastdp.retention import RetainedEntry, Retention
from fastdp.timing import TIMING
from mesh.base.names import PeerName

PEER, SHORT_ID, UID, MTU, ADDRESS = PeerName(2), 7, 99, 1376, pack_host("10.99.0.2")


def build_link(state):
    effects = Mock(send_heartbeat=lambda receiving: None, read_path_mtu=lambda: None)
    link = FastLink(effects, UID, MTU, weave_py=True, port=6784)
    link.confirm(0.0)
    if state == "established":
        link.on_heartbeat(encode_heartbeat(UID, MTU), 0.0)
        link.on_control(ControlTag.HEARTBEAT_ACK, b"", 0.0)
    elif state == "silent":
        for second in range(2 * int(TIMING.hold_time)):
            link.tick(second)
    return SimpleNamespace(peer=PEER, route=KernelRoute(KernelPathKind.FAST, ADDRESS), link=link, poll_reply=Mock())


@pytest.mark.parametrize(
    ("state", "stays"), [("pending", True), ("established", False), ("silent", False), ("", False)]
)
def test_entry_gives_way_to_another_route_unless_its_link_is_being_established(state, stays):
    retention, links = Retention(), {PEER: build_link(state)} if state else {}
    retention.entries[SHORT_ID] = RetainedEntry(PEER, frozenset(), has_detour=True)
    kernel, table = SimpleNamespace(maps={"router": {}}), SimpleNamespace(retention=retention)
    probes = KernelProbes(Mock(time=lambda: 0.0), PeerName(1), kernel, table, links, MTU)
    expired = []
    for _ in range(10):
        expired.append(retention.count_round())
        probes.on_reply(SHORT_ID, ADDRESS, PEER, router_away=False)
    assert any(expired) != stays


def test_probe_request_is_not_taken_for_a_reply() -> None:
    assert parse_probe_reply(encode_probe_request(1376)) is None


@pytest.mark.parametrize("count", [5, 500])
def test_reply_visits_only_the_link_of_its_peer(count):
    # Any attribute of another link would raise an error.
    links = {PeerName(10 + number): object() for number in range(count)} | {PEER: build_link("established")}
    kernel, table = SimpleNamespace(maps={"router": {}}), SimpleNamespace(retention=Retention())
    KernelProbes(Mock(time=lambda: 60.0), PeerName(1), kernel, table, links, MTU).on_reply(
        SHORT_ID, ADDRESS, PEER, router_away=False
    )
    links[PEER].poll_reply.assert_called_once_with()


@pytest.mark.parametrize("count", [5, 500])
def test_only_links_with_new_frames_are_visited(count):
    def pack_cpu(links, changed):
        return b"".join(struct.pack("=4Q", *changed.get(link, (7, 700, 7, 700))) for link in range(links))

    after = [
        pack_cpu(count + 1, {3: (9, 900, 7, 700)}),
        pack_cpu(count + 1, {1: (7, 700, 8, 800), 3: (8, 800, 7, 700)}),
    ]
    assert count_new_frames([pack_cpu(count, {})] * 2, after) == {1: (0, 1), 3: (3, 0)}
    assert count_new_frames([], after) == {}
