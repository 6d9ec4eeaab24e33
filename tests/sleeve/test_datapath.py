"""Two data paths over real sockets: establishment, all kinds of frames, path MTU, loss, faults, foreign senders."""

import asyncio
import os
import re
import socket
from unittest.mock import Mock

import pytest

from mesh.base.interfaces import ConnectionParams, OverlayError
from mesh.base.names import PeerName
from mesh.overlay.fragment import fragment
from mesh.overlay.frames import parse_ipv4_header
from sleeve import datapath
from sleeve.datagram import SealedSession, frame_header
from sleeve.timing import TIMING
from tests.namespaces import run
from tests.sleeve.nodes import (
    ADDRESSES,
    KEY,
    NO_CORE,
    PORT,
    UID,
    Node,
    frame,
    frame6,
    join,
    make,
    play,
    until,
    up,
)

pytestmark = pytest.mark.root


ENDS = [("python", "python"), ("native", "native"), ("native", "python"), ("python", "native")]


@pytest.fixture(params=ENDS, ids="-".join)
def packets(request: pytest.FixtureRequest) -> tuple[str, str]:
    """Which packet path each end has: plain Python and the C extension must behave the same."""
    ends: tuple[str, str] = request.param
    if "native" in ends:
        pytest.importorskip("sleeve._sleeve", reason=NO_CORE)
    return ends


def send(node: Node, payload: bytes, *, broadcast: bool = False) -> None:
    ends = (PeerName(1), PeerName(2)) if node.path.ourself == 1 else (PeerName(2), PeerName(1))
    node.forwarder.send(*ends, payload, broadcast)


@pytest.mark.parametrize(
    ("family", "key", "mtu"),
    [(4, None, 1438), (4, KEY, 1414), (6, None, 1418), (6, KEY, 1394)],
    ids=["ipv4", "ipv4-sealed", "ipv6", "ipv6-sealed"],
)
def test_a_link_comes_up_and_carries_frames(packets: tuple[str, str], family: int, key: bytes | None, mtu: int) -> None:
    async def scenario(one: Node, two: Node) -> None:
        for node in (one, two):
            expected = {"name": "sleeve", "mtu": mtu}
            assert node.forwarder.attrs() == (expected | {"encrypted": True} if key else expected)
            assert node.events == ["established"]
            assert [tag for tag, _ in node.controls].count(1) == 1, "sent once"
        assert not one.forwarder.link.fragments_pass, "nobody asked yet"
        send(one, frame(8000, df=False))
        await until(lambda: one.forwarder.link.fragments_pass)
        await until(lambda: sum(len(got) > mtu // 2 for _, _, got in two.frames) >= 8000 // mtu)
        two.frames.clear()
        kinds = [frame(mtu), frame(mtu, df=False), frame(8000, df=False), frame(60000, df=False), frame6(100)]
        for payload in kinds:
            send(one, payload)
        await until(lambda: len(two.frames) == len(kinds))
        assert sorted(two.frames) == sorted((1, 2, payload) for payload in kinds)
        send(two, frame(100, source=2, destination=1))
        await until(lambda: one.frames)
        assert one.frames == [(2, 1, frame(100, source=2, destination=1))]

    play(scenario, packets, family=family, key=key)


def test_established_link_keeps_sending_heartbeats(packets: tuple[str, str], monkeypatch: pytest.MonkeyPatch) -> None:
    """The data path sends them for all its links together."""
    monkeypatch.setattr(datapath, "TIMING", TIMING._replace(heartbeat=0.1))

    async def scenario(one: Node, two: Node) -> None:
        for node in (one, two):
            before = node.forwarder.counts["datagrams-in"]
            await until(lambda node=node, before=before: node.forwarder.counts["datagrams-in"] >= before + 3)

    play(scenario, packets)


def test_silent_link_goes_on_hold_though_its_timer_is_armed_late(packets, monkeypatch) -> None:
    timing = TIMING._replace(heartbeat=0.1, round_deadline=0.3, hold_time=2.0, hold_grace=0.5)
    monkeypatch.setattr(datapath, "TIMING", timing)
    monkeypatch.setattr("sleeve.link.TIMING", timing)

    async def scenario(one: Node, two: Node) -> None:
        two.forwarder.stop()
        await until(lambda: len(one.events) > 1)
        assert one.events == ["established", "timed out waiting for UDP heartbeat"]

    play(scenario, packets)


def test_rekeying_loses_no_frame(packets: tuple[str, str]) -> None:
    """The acceptor knows the new key first and uses it last; datagrams under way are sealed by either."""

    async def scenario(one: Node, two: Node) -> None:
        arrived = 0

        async def both_ways() -> None:
            nonlocal arrived
            arrived += 1
            send(one, frame(100))
            send(two, frame(100, source=2, destination=1))
            await until(lambda: len(one.frames) == len(two.frames) == arrived)

        for number in range(1, 4):
            two.forwarder.accept_new_key(bytes((number,)) * 32)
            await both_ways()
            one.forwarder.accept_new_key(bytes((number,)) * 32)
            one.forwarder.send_with_new_key()
            assert one.forwarder.count_encrypted_packets() == 0
            await both_ways()
            two.forwarder.send_with_new_key()
            await both_ways()
            assert one.forwarder.count_encrypted_packets() == 4
        one.forwarder.channel.forget_key()
        one.forwarder.accept_new_key(bytes(32))
        one.forwarder.send_with_new_key()
        await both_ways_fails(one, two)

    async def both_ways_fails(one: Node, two: Node) -> None:
        """A key that the peer does not have."""
        send(one, frame(100))
        await until(lambda: two.forwarder.counts["malformed"])
        assert len(two.frames) == 9

    play(scenario, packets)


def test_new_link_has_the_maximum_mtu_and_waits_for_contact(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        assert one.forwarder.attrs() == {"name": "sleeve", "mtu": 65535, "encrypted": True}
        send(two, frame(100, source=2, destination=1))
        assert two.forwarder.counts == {"awaiting-contact": 1}, "the acceptor does not know where to send"

    play(scenario, packets, wait=False)


def test_small_frames_travel_together_and_large_runs_in_order(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        before = one.forwarder.counts["datagrams-out"]
        for number in range(40):
            send(one, frame(60, number=number))
        await until(lambda: len(two.frames) == 40)
        # 14 + 74 bytes each: 16 of them fit 1472 bytes.
        assert one.forwarder.counts["datagrams-out"] - before == 3
        for number in range(300):
            send(one, frame(1376, number=40 + number))
        await until(lambda: len(two.frames) == 340)
        assert [int.from_bytes(got[34:38], "big") for _, _, got in two.frames] == list(range(340))
        assert "no-send-offload" not in one.path.counts

    play(scenario, packets)


@pytest.mark.parametrize("broadcast", [False, True])
def test_oversize_frame_with_df_gets_an_icmp_error_unless_flooded(packets: tuple[str, str], broadcast: bool) -> None:
    async def scenario(one: Node, two: Node) -> None:
        send(one, frame(1415), broadcast=broadcast)
        if broadcast:
            await until(lambda: [got for _, _, got in two.frames] == fragment(frame(1415), 1414))
            assert not one.frames, "a flood is carried instead"
            return
        source, destination, answer = one.frames.pop()
        assert (source, destination) == (2, 1), "as if the peer had sent it"
        assert parse_ipv4_header(answer) is not None
        assert answer[34:36] == b"\3\4"
        assert int.from_bytes(answer[40:42], "big") == 1414
        send(one, frame6(1415))
        _, _, answer = one.frames.pop()
        assert answer[54:56] == b"\2\0"
        assert int.from_bytes(answer[58:62], "big") == 1414
        await until(lambda: two.frames)
        assert two.frames == [(1, 2, frame6(1415))], "the underlay fragments it all the same"

    play(scenario, packets)


def test_frames_are_fragmented_where_the_underlay_drops_fragments(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        one.forwarder.link.fragments_pass = False
        send(one, frame(3000, df=False))
        await until(lambda: len(two.frames) == 3)
        assert max(len(got) for _, _, got in two.frames) <= 1414 + 14
        assert "over-path-mtu" not in one.forwarder.counts

    play(scenario, packets)


def test_a_path_that_shrinks_is_noticed_and_measured_anew(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        run("ip", "link", "set", "lo", "mtu", "1400")
        send(one, frame(1414))
        await until(lambda: one.forwarder.mtu.mtu == 1314 and one.forwarder.mtu.verified)
        assert not two.frames, "the frame that found it out is lost"
        send(one, frame(1314))
        send(one, frame(1315))
        await until(lambda: two.frames)
        assert two.frames == [(1, 2, frame(1314))]
        assert one.frames[0][2][34:36] == b"\3\4"
        assert [line for line in one.log.lines if line.endswith("Effective MTU verified at 1314")]

    play(scenario, packets)


def drop_above(size: int) -> None:
    """Drop larger packets on arrival, before reassembly and without an ICMP error."""
    # The rule would see a run of datagrams as one large packet.
    run("ip", "link", "set", "lo", "gso_max_segs", "1")
    chain = "add table inet t; add chain inet t c { type filter hook prerouting priority -500; }; "
    run("nft", f"{chain} add rule inet t c meta length > {size} drop")


@pytest.mark.parametrize("family", [4, 6])
def test_healed_path_carries_the_first_large_frame_without_an_icmp_error(packets: tuple[str, str], family: int) -> None:
    async def scenario(one: Node, two: Node) -> None:
        full = one.forwarder.mtu.mtu
        drop_above(1400)
        one.forwarder.on_selected()
        await until(lambda: one.forwarder.mtu.mtu == full - 100 and not one.forwarder.mtu.probing)
        run("nft", "flush ruleset")
        send(one, frame(1376))
        send(one, frame6(1376))
        await until(lambda: len(two.frames) == 2)
        assert not one.frames and one.forwarder.mtu.mtu == full

    play(scenario, packets, family=family)


def test_link_below_the_minimum_of_ipv6_fragments_and_reports_that_minimum(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        drop_above(1200)
        one.forwarder.on_selected()
        await until(lambda: one.forwarder.mtu.mtu == 1114 and not one.forwarder.mtu.probing)
        send(one, frame6(1280))
        await until(lambda: len(two.frames) == 2)
        assert b"".join(piece[62:] for _, _, piece in two.frames) == frame6(1280)[54:] and not one.frames
        send(one, frame6(1281))
        await until(lambda: one.frames)
        assert int.from_bytes(one.frames[0][2][58:62], "big") == 1280

    play(scenario, packets)


@pytest.mark.parametrize("in_use", [False, True])
def test_round_checks_the_path_mtu_only_of_links_in_use(in_use: bool) -> None:
    async def scenario(one: Node, two: Node) -> None:
        send(one, frame(1000 if in_use else 60))
        await until(lambda: two.frames and not one.forwarder.mtu.probing)
        one.path._run_round()
        assert one.forwarder.mtu.probing == in_use

    play(scenario, ("python", "python"))


@pytest.mark.parametrize(("rounds", "missed"), [(1, False), (2, True)])
def test_round_reports_a_missed_heartbeat_to_failure_detection(rounds: int, missed: bool) -> None:
    async def scenario(one: Node, two: Node) -> None:
        events = Mock()
        one.forwarder.list_probers()[0].attach(events)
        one.forwarder.send_round_heartbeat(
            one.forwarder.link._received_at + (rounds + 0.1) * TIMING.heartbeat, includes_slow=True
        )
        assert events.on_heartbeat_missed.called is missed

    play(scenario, ("python", "python"))


def test_link_comes_up_and_keeps_order_with_half_of_all_packets_lost(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        rules = "add table ip t; add chain ip t c { type filter hook input priority 0; }; "
        run("nft", rules + "add rule ip t c numgen random mod 2 == 0 drop")
        for node in (one, two):
            node.forwarder.confirm()
        await until(lambda: all(node.events and node.forwarder.mtu.verified for node in (one, two)), 30.0)
        for number in range(200):
            send(one, frame(1000, number=number))
            one.path.flush()
        await until(lambda: len(two.frames) > 50)
        numbers = [int.from_bytes(got[34:38], "big") for _, _, got in two.frames]
        assert numbers == sorted(set(numbers)), "late, lost, but never twice"
        run("nft", "flush ruleset")

    play(scenario, packets, wait=False)


def test_sending_that_fails_for_a_while_does_not_end_the_link(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        run("nft", "add table ip t; add chain ip t c { type filter hook output priority 0; policy drop; }")
        for number in range(5):
            send(one, frame(100, number=number))
            one.path.flush()
        assert one.forwarder.counts["refused-by-firewall"] == 5
        complaint = "sleeve ->[127.0.0.2:6783|00:00:00:00:00:02(two)]: cannot send (refused by firewall); still trying"
        assert one.log.lines.count(complaint) == 1
        run("nft", "flush ruleset")
        send(one, frame(100, number=9))
        await until(lambda: two.frames)
        assert one.events == ["established"]

    play(scenario, packets)


def test_replayed_datagram_is_counted_and_dropped(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        outsider = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        outsider.bind(("127.0.0.7", 0))
        sealed = SealedSession(PeerName(1), KEY, outbound=True)
        sealed._sequence[False] = 5000
        datagram = sealed.seal(frame_header(PeerName(1), PeerName(2), 114) + frame(100), False)
        for _ in range(3):
            outsider.sendto(datagram, ("127.0.0.2", PORT))
        await until(lambda: two.frames and two.forwarder.counts["replayed"] == 2)
        assert two.frames == [(1, 2, frame(100))], "the sender's address is nobody's business"
        assert two.forwarder.link.remote == ("127.0.0.1", PORT), "only a heartbeat moves it"
        before = two.path.counts["unknown-sender"]
        for garbage in (datagram[:-1], datagram[:12], datagram[:6], os.urandom(500), b"", b"x"):
            outsider.sendto(garbage, ("127.0.0.2", PORT))
        await until(lambda: two.path.counts["unknown-sender"] == before + 3)
        await until(lambda: two.forwarder.counts["malformed"] == 3)
        assert len(two.frames) == 1
        outsider.close()

    play(scenario, packets)


def test_a_peer_whose_address_changes_is_followed(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        moved = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        moved.bind(("127.0.0.8", 7777))
        heartbeat = bytes(14) + UID.to_bytes(8, "big")
        moved.sendto(
            bytes(5) + b"\1" + frame_header(PeerName(1), PeerName(2), len(heartbeat)) + heartbeat, ("127.0.0.2", PORT)
        )
        await until(lambda: two.forwarder.link.remote == ("127.0.0.8", 7777))
        payload = frame(100, source=2, destination=1)
        send(two, payload)
        two.path.flush()
        expected = bytes(5) + b"\2" + frame_header(PeerName(2), PeerName(1), len(payload)) + payload
        # Probes of the new path's MTU arrive, too.
        await until(lambda: select_readable(moved) and moved.recv(2000) == expected)
        moved.close()

    play(scenario, packets, key=None)


def find_log_lines(node: Node, text: str) -> list[str]:
    return [line for line in node.log.lines if text in line]


def select_readable(sock: socket.socket) -> bool:
    try:
        return bool(sock.recv(1, socket.MSG_PEEK))
    except BlockingIOError:
        return False


def test_stopped_link_receives_and_sends_nothing(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        two.forwarder.stop()
        two.forwarder.on_control_message(1, b"")
        send(two, frame(100, source=2, destination=1))
        before = two.path.counts["unknown-sender"]
        send(one, frame(100))
        one.path.flush()
        # The search for the path MTU may still send probes, which count as well.
        await until(lambda: two.path.counts["unknown-sender"] > before)
        assert not two.frames
        assert not two.path.links()
        assert two.forwarder._link_timer._timer is None

    play(scenario, packets)


def test_newer_link_to_the_same_peer_replaces_the_older_one(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        older = two.forwarder
        params = ConnectionParams(PeerName(1), "one", UID + 1, None, ADDRESSES[4][1], ("127.0.0.1", 1), False, {})
        younger = two.path.prepare(params, two)
        younger.confirm()
        older.stop()
        assert two.path.links() == [younger], "the older one's end does not touch it"
        younger.stop()

    play(scenario, packets, key=None)


def test_foreign_special_frames_are_counted_and_dropped(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        send(one, bytes(22))
        assert one.forwarder.counts["foreign-special"] == 1
        # From a third peer over this link: neither a heartbeat of the link, nor a frame for anybody.
        raw = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        sealed = SealedSession(PeerName(1), KEY, outbound=True)
        sealed._sequence[False] = 5000
        special = bytes(14) + UID.to_bytes(8, "big")
        datagram = sealed.seal(frame_header(PeerName(3), PeerName(2), 22) + special, False)
        raw.sendto(datagram, ("127.0.0.2", PORT))
        await until(lambda: two.forwarder.counts["foreign-special"] == 1)
        assert two.forwarder.link.remote == ("127.0.0.1", PORT)
        assert not two.frames
        raw.close()

    play(scenario, packets)


def test_unencrypted_link_accepts_only_its_peers_address(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        outsider = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        outsider.bind(("127.0.0.7", PORT))
        neighbour = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        neighbour.bind(("127.0.0.1", 0))

        def send_frames(sock: socket.socket, *frames: bytes) -> None:
            body = b"".join(frame_header(PeerName(1), PeerName(2), len(each)) + each for each in frames)
            sock.sendto(bytes(5) + b"\1" + body, ("127.0.0.2", PORT))

        heartbeat = bytes(14) + UID.to_bytes(8, "big")
        # A repeated test of the path may still be on its way. It is answered before this one.
        one.forwarder.send_special(bytes(14 + 600), df=True)
        await until(lambda: two.controls[-1][1] == (600).to_bytes(2, "big"))
        controls_before = len(two.controls)
        # A frame; a test of the path; another connection's heartbeat; a frame behind the right one.
        for sock in (outsider, neighbour):
            for frames in ((frame(100),), (bytes(1000),), (bytes(14) + bytes(8),), (heartbeat, frame(100))):
                send_frames(sock, *frames)
        await until(lambda: two.forwarder.counts["foreign-address"] == 8)
        assert not two.frames
        assert len(two.controls) == controls_before
        assert two.forwarder.link.remote == ("127.0.0.1", PORT)
        assert "malformed" not in two.forwarder.counts
        await until(lambda: find_log_lines(two, "has another address"))
        lines = find_log_lines(two, "has another address")
        assert len(lines) == 1
        assert re.search(r"from 127\.0\.0\.[17]:\d+ \(1 so far\)", lines[0]), lines[0]
        assert two.forwarder.foreign_before_move == 0
        send_frames(outsider, heartbeat)
        await until(lambda: two.forwarder.link.remote == ("127.0.0.7", PORT))
        assert two.forwarder.foreign_before_move == 8
        send_frames(outsider, frame(100))
        await until(lambda: two.frames)
        assert two.frames == [(1, 2, frame(100))], "a peer that moved is accepted from there"
        outsider.close()
        neighbour.close()

    play(scenario, packets, key=None)


def test_bad_datagrams_are_logged_once_a_minute(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, two: Node) -> None:
        garbage = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
        for number in range(3000):
            garbage.sendto(bytes(5) + b"\1" + bytes(40), ("127.0.0.2", PORT))
            if number % 50 == 0:
                await asyncio.sleep(0.001)
        await until(lambda: two.forwarder.counts["malformed"] >= 2000)
        await until(lambda: find_log_lines(two, "decryption failed"))
        assert len(find_log_lines(two, "decryption failed")) == 1
        garbage.close()

    play(scenario, packets)


def test_multihomed_host_answers_from_the_dialled_address(packets: tuple[str, str]) -> None:
    async def scenario(_one: Node, _two: Node) -> None:
        one = make(1, "127.0.0.1", 7000, packets[0])
        two = make(2, "", 7001, packets[1])
        join(one, two, (("127.0.0.1", 7000), ("127.0.0.9", 7001)), KEY)
        for node in (one, two):
            node.forwarder.confirm()
        await until(lambda: up(one) and up(two))
        assert one.forwarder.link.remote == ("127.0.0.9", 7001)
        # An address that went away is no reason to be silent.
        link = two.forwarder
        link.channel._local = "192.0.2.1"
        link.channel.set_remote(link.link.remote)
        send(two, frame(100, source=2, destination=1))
        await until(lambda: one.frames)
        # It is used again once it is back, since a NAT passes no other.
        run("ip", "addr", "add", "192.0.2.1/32", "dev", "lo")
        link.send_special(link.link.heartbeat, df=True)
        await until(lambda: one.forwarder.link.remote == ("192.0.2.1", 7001))
        for node in (one, two):
            node.forwarder.stop()
            node.path.close()

    play(scenario, packets, wait=False)


def test_datagrams_are_the_same_with_and_without_offload() -> None:
    async def scenario(one: Node, two: Node) -> None:
        listener = socket.socket(socket.AF_INET, socket.SOCK_DGRAM | socket.SOCK_NONBLOCK)
        listener.bind(("127.0.0.5", 5555))
        listener.setsockopt(socket.SOL_SOCKET, socket.SO_RCVBUF, 1 << 20)
        udp = one.path.packets.socket_for("127.0.0.5")  # type: ignore[attr-defined]
        runs = [
            [bytes((n,)) * 1400 for n in range(60)],
            [b"a" * 1000, b"b" * 1000, b"c" * 10, b"d" * 1000, b"e", b"f", b"g" * 2000, b"h" * 3000],
        ]
        for segments in (True, False):
            udp._gso = segments
            for payload in runs:
                for df in (True, False):
                    fitting = [datagram for datagram in payload if not df or len(datagram) <= 1472]
                    assert udp.send(fitting, ("127.0.0.5", 5555), df, None, 1472) is None
                    await asyncio.sleep(0.01)
                    assert [listener.recv(4000) for _ in fitting] == fitting
            assert not select_readable(listener)
        refused = udp.send([b"x" * 1473] * 3, ("127.0.0.5", 5555), True, None, 65507)
        assert (refused.reason, refused.path_mtu) == ("over-path-mtu", 1500)
        listener.close()

    play(scenario, ("python", "python"), wait=False)


def test_an_address_of_a_family_that_is_not_bound_is_refused(packets: tuple[str, str]) -> None:
    async def scenario(one: Node, _two: Node) -> None:
        params = ConnectionParams(PeerName(9), "", 1, None, ("fd00::1", 1), ("fd00::2", PORT), True, {})
        with pytest.raises(OverlayError, match="no UDP socket of ours reaches fd00::2"):
            one.path.prepare(params, one)

    play(scenario, packets, wait=False)


def test_link_local_peer_has_the_minimum_mtu_of_ipv6() -> None:
    async def scenario(one: Node, _two: Node) -> None:
        one.forwarder.link.remote = ("fe80::2", PORT)
        assert one.forwarder.query_kernel_mtus() == (1280, 1280)

    play(scenario, ("python", "python"), family=6, wait=False)
