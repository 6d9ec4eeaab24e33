"""The BPF programs send the same packets as Weave Net 2.8's relays in captures."""

import json
import os
import socket
import time
from typing import Any
from unittest.mock import MagicMock, Mock

import pytest

from fastdp.codec import encode_packet, encode_probe_request, parse_probe_reply
from fastdp.datapath import EbpfDataPath
from fastdp.maps import (
    CPU_LINKS,
    KEY,
    MAX_HOPS,
    MAX_LINKS,
    ROUTER,
    FloodTree,
    KernelPathKind,
    KernelRoute,
    LinkCounters,
    UpcallReason,
    adopt_trees,
    mac_key,
    pack_deadline,
    pack_host,
    replace_tree,
)
from lab.net import run
from lab.router import wait_until
from linux.bpf import tc
from linux.netlink.rtnetlink import Rtnetlink
from tests.fastdp.hosts import FOUR, LOCAL, ONE, OURSELF, RELAY, THREE, Lab, read_link_counters, unicast
from tests.namespaces import within
from tests.vectors import ROOT
from weave_py.router.bridge.tap import TAP_NAME

SESSION = json.loads((ROOT / "overlay/fastdp-relay-session.json").read_text())


def captured() -> list[dict[str, Any]]:
    rows = SESSION["captures"][RELAY]
    return [row for row in rows if row["overlay"] == "fastdp" and "heartbeat" not in row["what"] and "hex" in row]


def test_relay_sends_the_same_packets_as_in_a_capture_of_weave_net(lab: Lab) -> None:
    """What arrived at 2.8's relay arrives here; what it sent on is sent on, byte for byte, to the same hosts."""
    expected = [
        (row["dst"].partition(":")[0], bytes.fromhex(row["hex"]))
        for row in captured()
        if row["src"].startswith("10.99.0.2:") and row["src_short_id"] != OURSELF
    ]
    arrived = [row for row in captured() if row["dst"].startswith("10.99.0.2:")]
    sent = []
    for row in arrived:
        lab.send(row["src"].partition(":")[0], bytes.fromhex(row["hex"]))
        sent += lab.read_sent(0.02)
    sent += lab.read_sent()
    assert len(expected) > 20 and sorted(sent) == sorted(expected)
    counts = lab.kernel.read_counts()
    assert counts["relayed"] > 20 and counts["flooded-on"] >= 2
    peers = dict(lab.kernel.pop_learned_macs())
    assert peers[bytes.fromhex("02aa00000100")] == ONE


BROADCAST = b"\xff" * 6 + bytes.fromhex("02aa00000100") + b"\x08\x06" + bytes(46)


def test_traffic_is_counted_by_link(lab: Lab) -> None:
    """Relayed and flooded copies count; heartbeats do not."""
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, BROADCAST))
    lab.send("10.99.0.1", encode_packet(ONE, THREE, unicast("02aa00000300", "02aa00000100")))
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, bytes(1000)))
    assert len(lab.read_sent()) == 2
    assert read_link_counters(lab.kernel, 1) == LinkCounters(frames_in=2, bytes_in=120)
    assert read_link_counters(lab.kernel, 3) == LinkCounters(frames_out=2, bytes_out=120)


def test_links_beyond_the_per_cpu_counters_have_their_own(lab: Lab) -> None:
    hop = KernelRoute(KernelPathKind.FAST, pack_host("10.99.0.3"), pack_host("10.99.0.2"), lab.kernel.vxlan_ifindex)
    lab.write("peers", THREE, hop._replace(link=MAX_LINKS - 1).pack())
    lab.write("peers", ONE, hop._replace(next_hop=pack_host("10.99.0.1"), link=CPU_LINKS).pack())
    lab.send("10.99.0.1", encode_packet(ONE, THREE, unicast("02aa00000300", "02aa00000100")))
    assert len(lab.read_sent()) == 1
    counted = {link: read_link_counters(lab.kernel, link) for link in (0, CPU_LINKS - 1, CPU_LINKS, MAX_LINKS - 1)}
    assert list(counted.values()) == [(0, 0, 0, 0), (0, 0, 0, 0), (0, 0, 1, 60), (1, 60, 0, 0)]


@pytest.mark.parametrize(
    ("source", "ends", "reason"),
    [
        ("10.99.0.3", (OURSELF, ONE), "from-ourself"),
        ("10.99.0.3", (7, OURSELF), "unknown-peer"),
        ("10.99.0.3", (ONE, 7), "no-route"),
        ("10.99.0.3", (FOUR, THREE), "hairpin"),
        ("10.99.0.1", (FOUR, THREE), "reverse-path"),
        ("10.99.0.1", (FOUR, OURSELF), "duplicate"),
    ],
    ids=lambda value: str(value),
)
def test_invalid_packet_is_dropped_and_counted(lab: Lab, source: str, ends: tuple[int, int], reason: str) -> None:
    lab.send(source, encode_packet(*ends, BROADCAST))
    assert lab.read_sent() == [] and lab.read_upcalls() == []
    assert lab.kernel.read_counts()[reason] == 1


@pytest.mark.parametrize("kind", [KernelPathKind.FAST, KernelPathKind.SLEEVE])
def test_floods_are_accepted_from_the_parent_only(lab, kind):
    """The parent need not be the next hop towards the source, and our own frames may use another data path."""
    lab.write("peers", FOUR, KernelRoute(kind, pack_host("10.99.0.3"), link=3, upstream=1).pack())
    lab.write("trees", FOUR, FloodTree((THREE,), False).pack())
    lab.send("10.99.0.3", encode_packet(FOUR, OURSELF, BROADCAST))
    assert lab.read_sent() == [] and lab.kernel.read_counts()["duplicate"] == 1
    lab.send("10.99.0.3", encode_packet(FOUR, OURSELF, unicast("02aa00000999", "02aa00000100")))
    assert lab.read_sent() == [] and lab.kernel.read_counts()["in-unicast"] == 1
    lab.send("10.99.0.1", encode_packet(FOUR, OURSELF, BROADCAST))
    assert lab.read_sent() == [("10.99.0.3", encode_packet(FOUR, THREE, BROADCAST))]


@pytest.mark.parametrize("count", [31, 32, 33, 256, 257, MAX_HOPS])
def test_flood_reaches_the_first_and_the_last_hop_of_a_large_tree(lab, count):
    trees, longest = lab.kernel.maps["trees"], FloodTree((THREE,) * MAX_HOPS, False)
    tree = FloodTree((THREE, *[OURSELF] * (count - 2), FOUR), False)
    replace_tree(trees, ONE, None, longest)
    replace_tree(trees, ONE, longest, tree)
    assert adopt_trees(trees)[ONE] == tree
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, BROADCAST))
    assert lab.read_sent() == [("10.99.0.3", encode_packet(ONE, hop, BROADCAST)) for hop in (THREE, FOUR)]


def test_hold_down_drops_floods_but_not_unicast(lab):
    # A hold-down lasts at most one second, so an attempt that stalled for longer proves nothing.
    for _ in range(10):
        before, deadline = lab.kernel.read_counts()["duplicate"], time.monotonic() + 0.99
        lab.write("hold_downs", ONE, pack_deadline(deadline))
        for frame in (BROADCAST, unicast("02aa00000999", "02aa00000100")):
            lab.send("10.99.0.1", encode_packet(ONE, OURSELF, frame))
        sent = lab.read_sent()
        if time.monotonic() < deadline:
            break
    assert sent == [("10.99.0.3", encode_packet(ONE, THREE, frame))]
    assert lab.kernel.read_counts()["duplicate"] == before + 1


@pytest.mark.parametrize("remaining", [-0.001, 3600], ids=["expired", "another clock"])
def test_hold_down_ends_without_the_router(lab, remaining):
    lab.write("hold_downs", ONE, pack_deadline(time.monotonic() + remaining))
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, BROADCAST))
    assert lab.read_sent() == [("10.99.0.3", encode_packet(ONE, THREE, BROADCAST))]


def test_unicast_of_a_peer_on_sleeve_is_delivered_from_any_relay(lab):
    """The peer goes on using its relay until it learns that its new link is established."""
    lab.write("peers", FOUR, KernelRoute(KernelPathKind.SLEEVE, upstream=1).pack())
    lab.write("trees", FOUR, FloodTree((ONE,), False).pack())
    lab.send("10.99.0.3", encode_packet(FOUR, OURSELF, unicast("02aa00000999", "02aa00000100")))
    assert lab.read_sent() == [] and lab.kernel.read_counts()["in-unicast"] == 1
    lab.send("10.99.0.1", encode_packet(FOUR, OURSELF, BROADCAST))
    assert lab.read_sent() == [("10.99.0.1", encode_packet(FOUR, ONE, BROADCAST))]


def test_flooded_unicast_is_marked_and_accepted_from_the_parent_only(lab):
    frame = unicast("02aa00000999", "02aa00000100")
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, frame))
    assert lab.read_sent() == [("10.99.0.3", encode_packet(ONE, THREE, frame))] and lab.ttl == 128
    for ttl in (128, 65, 64, 129):
        lab.senders["10.99.0.3"].setsockopt(socket.IPPROTO_IP, socket.IP_TTL, ttl)
        lab.send("10.99.0.3", encode_packet(ONE, OURSELF, frame))
        assert lab.read_sent() == []
    counts = lab.kernel.read_counts()
    assert (counts["duplicate"], counts["in-unicast"]) == (2, 2)


@pytest.mark.parametrize("destination", [OURSELF, THREE], ids=["flood", "relay"])
def test_relays_decrement_the_ttl(lab, destination):
    def relayed(ttl):
        lab.senders["10.99.0.1"].setsockopt(socket.IPPROTO_IP, socket.IP_TTL, ttl)
        lab.send("10.99.0.1", encode_packet(ONE, destination, BROADCAST))
        return lab.ttl if lab.read_sent() else None

    assert [relayed(ttl) for ttl in (200, 2, 1)] == [199, 1, None]
    lab.write("peers", ONE, KernelRoute(KernelPathKind.FAST, pack_host("10.99.0.1"), link=1, is_neighbour=True).pack())
    assert relayed(1) == 255, "the first relay sets it"


def test_leaf_delivers_unknown_unicast_without_flooding(lab: Lab) -> None:
    frame = unicast("02aa00000999", "02aa00000100")
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, frame))
    assert lab.read_sent() == [("10.99.0.3", encode_packet(ONE, THREE, frame))]
    route = KernelRoute(
        KernelPathKind.FAST, pack_host("10.99.0.1"), pack_host("10.99.0.2"), lab.kernel.vxlan_ifindex, 1
    )
    lab.write("peers", ONE, route.pack(leaf=True))
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, frame))
    assert lab.read_sent() == []
    counts = lab.kernel.read_counts()
    assert (counts["in-flood"], counts["in-unicast"]) == (1, 1)


def test_an_unknown_sender_is_dropped(lab: Lab) -> None:
    lab.kernel.maps["sources"].delete(pack_host("10.99.0.1"))
    lab.route(ONE, KernelPathKind.FAST, "10.99.0.3")
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, BROADCAST))
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, bytes(100)))
    assert lab.read_sent() == [] and lab.read_upcalls() == []
    assert lab.kernel.read_counts()["bad-source"] == 2


def test_heartbeats_and_frames_for_sleeve_reach_the_daemon_as_upcalls(lab: Lab) -> None:
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, bytes(24)))
    time.sleep(0.1)
    assert lab.read_upcalls() == [(UpcallReason.HEARTBEAT, ONE | OURSELF << 12, bytes(24))]
    lab.route(FOUR, KernelPathKind.SLEEVE)
    frame = unicast("02aa00000400", "02aa00000100")
    lab.send("10.99.0.1", encode_packet(ONE, FOUR, frame))
    time.sleep(0.1)
    assert lab.read_upcalls() == [(UpcallReason.RELAY, ONE | FOUR << 12, frame)]
    lab.write("trees", ONE, FloodTree((THREE,), True).pack())
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, BROADCAST))
    assert lab.read_sent() == [("10.99.0.3", encode_packet(ONE, THREE, BROADCAST))]
    assert lab.read_upcalls() == [(UpcallReason.FLOOD_SLEEVE, ONE | OURSELF << 12, BROADCAST)]
    lab.kernel.maps["trees"].delete(KEY.pack(ONE))
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, BROADCAST))
    assert lab.read_sent() == []
    assert lab.read_upcalls() == [(UpcallReason.FLOOD_ALL, ONE | OURSELF << 12, BROADCAST)]


def test_moved_mac_is_learned_from_its_first_frame_and_reported_once(lab: Lab) -> None:
    frame = unicast(LOCAL.hex(), "02aa00000900")
    for source, short in (("10.99.0.1", ONE), ("10.99.0.3", THREE)):
        for _ in range(2):
            lab.send(source, encode_packet(short, OURSELF, frame))
    time.sleep(0.1)
    assert list(lab.kernel.pop_learned_macs()) == [(frame[6:12], ONE), (frame[6:12], THREE)]
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, unicast("02aa00000900", LOCAL.hex())))
    time.sleep(0.1)
    assert list(lab.kernel.pop_learned_macs()) == [(LOCAL, ONE)]
    assert lab.kernel.maps["locals"].list_keys() == []
    assert lab.kernel.read_counts()["moved"] == 2


def test_forged_addresses_push_out_no_local_one(lab: Lab) -> None:
    for number in range(1500):
        lab.send("10.99.0.1", encode_packet(ONE, OURSELF, unicast(LOCAL.hex(), f"02bb{number:08x}")))
        if number % 100 == 0:
            time.sleep(0.01)
    time.sleep(0.3)
    assert lab.kernel.maps["locals"].list_keys() == [mac_key(LOCAL)]
    assert lab.kernel.read_counts()["in-unicast"] == lab.kernel.read_counts()["new-remote"] > 500


def test_the_kernel_answers_and_relays_probes_without_the_daemon(lab):
    def reply():
        lab.send("10.99.0.1", encode_packet(ONE, OURSELF, encode_probe_request(1376)))
        ((receiver, payload),) = lab.read_sent()
        assert (receiver, payload[:8], len(payload)) == ("10.99.0.1", encode_packet(OURSELF, ONE, b""), 8 + 14 + 1376)
        return parse_probe_reply(payload[8:])

    for alive, away in ((time.monotonic() + 600, False), (0, True)):
        lab.write("router", 0, ROUTER.pack(int(alive * 1e9), bytes(8), bytes.fromhex("020000000002")))
        assert reply() == (0x020000000002, away)
    lab.send("10.99.0.1", encode_packet(ONE, THREE, encode_probe_request(1376)))
    assert lab.read_sent() == [("10.99.0.3", encode_packet(ONE, THREE, encode_probe_request(1376)))]
    assert lab.read_upcalls() == []


def test_frames_from_sleeve_do_not_leave_again_when_its_port_is_not_isolated(lab):
    run("ip", "-n", lab.underlay.host(2).namespace, "link", "set", TAP_NAME, "type", "bridge_slave", "isolated", "off")
    os.write(lab.tap, bytes(10) + BROADCAST)
    assert lab.read_sent() == [] and lab.kernel.read_counts()["reflected"] == 1


def test_further_vxlan_device_has_its_programs_before_it_is_up(lab, monkeypatch):
    programs, set_up = [], Rtnetlink.set_up

    def count_programs(netlink, index):
        programs.append(len(tc.list_program_ids(index)))
        set_up(netlink, index)

    monkeypatch.setattr(Rtnetlink, "set_up", count_programs)
    within(lab.underlay.host(2).namespace, lambda: lab.kernel.ensure_device(7001))
    assert programs == [2]


@pytest.mark.parametrize("count", [16, 17])
def test_floods_count_as_traffic_of_links_but_as_activity_only_of_few(lab: Lab, count: int) -> None:
    link = Mock()
    path = Mock(kernel=lab.kernel, _links=range(count), _counted_links=4, _traffic=[], _links_by_index={3: [link]})
    EbpfDataPath._count_frames(path)
    lab.send("10.99.0.1", encode_packet(ONE, OURSELF, unicast("ffffffffffff", "02aa00000100")))
    wait_until("the flood is passed on", lambda: lab.kernel.read_counts()["flooded-on"] == 1, 10)
    assert read_link_counters(lab.kernel, 1).frames_in == 1 and read_link_counters(lab.kernel, 3).frames_out
    EbpfDataPath._count_frames(path)
    assert [call.kwargs for call in link.prober.add_frames.mock_calls] == [{"only_floods": True}] * (count == 16)


def test_poll_counts_frames_unless_failure_detection_has_just_found_some() -> None:
    path = MagicMock(_traffic=[bytes(32)], _links=[ONE], _links_by_index={0: [Mock()]})
    path.kernel.read_traffic.return_value, path.loop.time.return_value = [b"\1" * 32], 0.0
    EbpfDataPath._count_frames(path)
    for now, counts in ((0.2, False), (0.25, True)):
        path.loop.time.return_value = now
        EbpfDataPath._poll_kernel(path)
        assert path._count_frames.called == counts
