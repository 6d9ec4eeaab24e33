"""The state machine of a sleeve link on a simulated clock: heartbeats, hold timer and path MTU discovery."""

from math import inf
from random import Random
from typing import Any

import pytest
from hypothesis import given
from hypothesis import strategies as st

from mesh.base.names import PeerName
from sleeve.link import FRAGMENT_TEST_SIZE, HEARTBEAT_TIMEOUT_S, SLOW_HEARTBEAT_S, Control, SleeveLink
from sleeve.pmtu import MIN_MTU, PathMtu
from tests.mesh.overlay.fakes import document


class Effects:
    """What a link had done for it."""

    interface = cached = 1500

    def __init__(self) -> None:
        self.sent: list[tuple[bytes, bool]] = []
        self.controls: list[tuple[int, bytes]] = []
        self.events: list[Any] = []
        self.moves: list[tuple[str, int]] = []
        self.quiet_for = inf

    def send_special(self, frame: bytes, df: bool) -> None:
        self.sent.append((frame, df))

    def send_control(self, tag: int, payload: bytes) -> None:
        self.controls.append((tag, payload))

    def established(self) -> None:
        self.events.append("established")

    def healthy(self, health: bool) -> None:
        self.events.append(health)

    def kernel_mtus(self) -> tuple[int, int]:
        return self.interface, min(self.interface, self.cached)

    def mtu_verified(self, mtu: int) -> None:
        self.events.append(mtu)

    def moved(self, remote: tuple[str, int]) -> None:
        self.moves.append(remote)

    def silence(self) -> float:
        return self.quiet_for


UID = 0x0123456789ABCDEF
US, PEER, ELSEWHERE = ("10.0.0.1", 6783), ("10.0.0.2", 6783), ("10.9.9.9", 999)


def link(remote: tuple[str, int] | None) -> tuple[SleeveLink, Effects]:
    effects = Effects()
    return SleeveLink(effects, PeerName(2), UID, PathMtu(62, 28), remote), effects


def heartbeat(uid: int = UID) -> bytes:
    return bytes(14) + uid.to_bytes(8, "big")


def test_the_dialer_speaks_first() -> None:
    made, effects = link(PEER)
    made.confirm(0.0)
    assert effects.sent == [(heartbeat(), True)]
    made.tick(0.5)
    assert len(effects.sent) == 2
    made.special(heartbeat(), PEER, 0.6)
    made.control(1, b"", 0.6)
    made.tick(0.6)
    assert effects.events == ["established"]
    assert [(len(f), df) for f, df in effects.sent[2:]] == [(14 + 1438, True)]
    made.control(3, (1438).to_bytes(2, "big"), 0.6)
    assert (made.next_timer() or 0) > SLOW_HEARTBEAT_S, "from now on the data path sends them, for all links together"


def test_whether_fragments_pass_is_tried_once_one_is_needed() -> None:
    made, effects = link(PEER)
    establish(made)
    assert all(len(frame) != FRAGMENT_TEST_SIZE for frame, _ in effects.sent)
    for _ in range(3):
        made.fragmented(1.0)
    assert [df for frame, df in effects.sent if len(frame) == FRAGMENT_TEST_SIZE] == [False]
    made.control(2, b"", 1.1)
    assert made.fragments_pass


def test_the_first_heartbeats_come_soon_after_each_other() -> None:
    """One that comes before the peer knows the connection is lost, and containers wait for the next."""
    made, effects = link(PEER)
    made.confirm(0.0)
    at = []
    while len(at) < 7:
        timer = made.next_timer()
        assert timer is not None
        made.tick(timer)
        at.append(round(timer, 2))
    assert at == [0.02, 0.06, 0.14, 0.30, 0.62, 1.12, 1.62] and len(effects.sent) == 8


def test_probe_is_not_repeated_while_a_slow_peer_may_still_answer() -> None:
    made, effects = link(PEER)
    made.confirm(0.0)
    made.special(heartbeat(), PEER, 0.8)
    made.control(Control.ESTABLISHED, b"", 0.8)
    made.tick(0.8)
    assert made.next_timer() == pytest.approx(0.8 + 2.4)
    made.control(Control.MTU_VERIFIED, (1438).to_bytes(2, "big"), 1.6)
    made.check_mtu(10.0)
    made.tick(10.0)
    assert made.next_timer() == pytest.approx(10.1), "later checks must find a black hole quickly"
    assert effects.events == ["established", 1438]


def test_the_acceptor_learns_where_the_peer_is() -> None:
    made, effects = link(None)
    made.confirm(0.0)
    assert not effects.sent
    made.special(heartbeat(UID ^ 1), ELSEWHERE, 1.0)
    assert made.remote is None, "a heartbeat of another connection is nobody's"
    made.special(heartbeat(), PEER, 1.0)
    assert made.remote == PEER
    assert effects.sent == [(heartbeat(), True)]
    assert effects.controls == [(1, b"")]
    made.special(heartbeat(), ELSEWHERE, 2.0)
    assert made.remote == ELSEWHERE, "the peer moved"
    assert effects.moves == [PEER, ELSEWHERE]
    assert effects.controls == [(1, b"")], "said once"


def test_tests_are_answered_every_time() -> None:
    made, effects = link(PEER)
    for _ in range(2):
        made.special(bytes(FRAGMENT_TEST_SIZE), PEER, 0.0)
        made.special(bytes(14 + 1438), PEER, 0.0)
    assert effects.controls == [(2, b""), (3, (1438).to_bytes(2, "big"))] * 2


@given(st.lists(st.tuples(st.integers(0, 6), st.binary(max_size=40)), max_size=30))
def test_a_link_survives_anything(steps: list[tuple[int, bytes]]) -> None:
    made, effects = link(None)
    made.confirm(0.0)
    for now, (what, data) in enumerate(steps):
        if what < 4:
            made.control(what, data, float(now))
        elif what == 4:
            made.special(bytes(14) + data, ELSEWHERE, float(now))
        elif what == 5:
            effects.interface = len(data) * 40
            made.read_kernel_mtus(float(now))
        else:
            made.tick(float(now))


class Path(Effects):
    """An established link, its path, and a peer that acknowledges probes as every release does.

    `limit`: the largest IP packet that arrives. Until `stalled_until` acknowledgements wait, as they do behind a
    stopped peer or a stalled TCP connection. `mtus`: every size that the link has used.
    """

    def __init__(self, *, limit: int = 1500, overhead: int = 62, rtt: float = 0.001, seed: int = 0) -> None:
        super().__init__()
        self.limit, self.overhead, self.rtt, self.rng = limit, overhead, rtt, Random(seed)
        self.loss = self.stalled_until = self.now = 0.0
        self.acknowledgements: list[tuple[float, int]] = []
        self.mtus: set[int] = set()
        self.round_at = SLOW_HEARTBEAT_S
        self.quiet_for = 0.0
        self.link = SleeveLink(self, PeerName(2), UID, PathMtu(overhead, 28), PEER)
        establish(self.link)

    def send_special(self, frame: bytes, df: bool) -> None:
        super().send_special(frame, df)
        size = len(frame) - 14
        if frame != heartbeat() and size + self.overhead <= self.limit and self.rng.random() >= self.loss:
            self.acknowledgements.append((max(self.now + self.rtt, self.stalled_until), size))

    def run(self, seconds: float) -> int:
        """Let time pass; returns the MTU at the end."""
        end = self.now + seconds
        while True:
            timer = self.link.next_timer()
            arrival = self.acknowledgements[0][0] if self.acknowledgements else inf
            at = min(arrival, self.round_at, inf if timer is None else timer)
            self.now = max(self.now, min(at, end))
            if at > end:
                return self.link.path.mtu
            if at == arrival:
                self.link.control(Control.MTU_VERIFIED, self.acknowledgements.pop(0)[1].to_bytes(2, "big"), self.now)
            elif at == self.round_at:
                self.round_at += SLOW_HEARTBEAT_S
                self.link.heartbeat_round(self.now)
                self.link.check_mtu(self.now)
            else:
                self.link.tick(self.now)
            self.mtus.add(self.link.path.mtu)


def establish(made: SleeveLink) -> None:
    made.confirm(0.0)
    made.special(heartbeat(), PEER, 0.0)
    made.control(Control.ESTABLISHED, b"", 0.0)


def test_link_that_receives_nothing_is_not_established() -> None:
    made, effects = link(PEER)
    made.confirm(0.0)
    made.control(Control.ESTABLISHED, b"", 0.1)
    made.tick(1.0)
    assert not effects.events and effects.sent == [(heartbeat(), True)] * 2
    made.special(heartbeat(), PEER, 1.1)
    assert effects.events == ["established"]


def test_first_heartbeat_is_acknowledged_after_a_round_has_read_its_time() -> None:
    made, effects = link(PEER)
    made.confirm(0.0)
    effects.quiet_for = 0.1
    made.heartbeat_round(1.0)
    made.special(heartbeat(), PEER, 1.1)
    assert effects.controls == [(Control.ESTABLISHED, b"")]


def test_silent_link_is_put_on_hold_and_returns() -> None:
    path = Path()
    path.run(1.0)
    path.quiet_for = inf
    path.run(HEARTBEAT_TIMEOUT_S - 2.0)
    assert path.events == ["established", 1438]
    path.run(1.1)
    assert path.events[2:] == [False] and path.link.trouble == "timed out waiting for UDP heartbeat"
    path.sent.clear()
    path.run(30.0)
    assert path.sent == [(heartbeat(), True)] * 10
    path.link.special(heartbeat(), PEER, path.now)
    assert path.events[2:] == [False, True] and not path.link.trouble


@pytest.mark.parametrize("seconds", [59.0, 60.0, 120.0])
def test_suspended_router_does_not_declare_its_peer_silent(seconds: float) -> None:
    made, effects = link(PEER)
    establish(made)
    made.tick(seconds)
    made.tick(seconds + 1.0)
    effects.quiet_for = 4.0
    made.tick(seconds + 5.0)
    assert effects.events == ["established"]


@pytest.mark.parametrize("case", document("pmtu-search.json")["runs"], ids=lambda case: str(case["final"]))
def test_search_finds_the_size_that_weave_net_finds(case: dict[str, Any], monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(Effects, "interface", case["kernel_reported_pmtu"])
    path = Path(limit=case["largest_underlay_packet_that_gets_through"], overhead=case["overheadDF"])
    assert {"mtu": path.run(9.0), "maxPayload": path.link.path.max_payload} == case["final"]


def test_unchanged_path_costs_one_probe_for_each_check() -> None:
    path = Path()
    path.run(35.0)
    assert [len(frame) for frame, _ in path.sent if frame != heartbeat()] == [14 + 1438] * 4


@pytest.mark.parametrize("rtt", [0.0002, 0.05, 0.6])
def test_black_hole_is_detected_and_its_end_too(rtt: float) -> None:
    path = Path(rtt=rtt)
    assert path.run(1.0) == 1438
    path.limit = 1400
    assert path.run(45.0) == 1338 and path.link.path.verified
    path.limit = 1500
    assert path.run(SLOW_HEARTBEAT_S + 4 * rtt) == 1438
    assert min(path.mtus) == 1338, "no smaller size is used, and reported to containers, during the search"


def test_mtu_follows_the_interface_despite_the_cached_path_mtu() -> None:
    path = Path()
    path.run(1.0)
    path.interface = path.cached = path.limit = 1300
    path.link.read_kernel_mtus(path.now)
    assert path.link.path.mtu == path.run(5.0) == 1238
    path.interface = path.limit = 1500
    assert path.run(SLOW_HEARTBEAT_S) == 1438


@pytest.mark.parametrize("limit", [1500, 1400])
@pytest.mark.parametrize("start", [0.0, 0.25, 0.4])
def test_late_acknowledgements_are_no_lost_probes(limit: int, start: float) -> None:
    path = Path(limit=limit)
    path.run(start)
    path.stalled_until = 30.0
    assert path.run(35.0) == min(path.mtus) == limit - 62 and path.link.path.verified


def test_outage_does_not_lower_the_mtu() -> None:
    path = Path()
    path.loss = 1.0
    path.run(50.0)
    path.loss = 0.0
    path.run(2.0)
    assert path.mtus == {1438} and path.link.path.verified


@pytest.mark.parametrize("seed", range(20))
def test_random_loss_does_not_lower_the_mtu(seed: int) -> None:
    path = Path(seed=seed)
    path.loss = 0.6
    path.run(600.0)
    assert path.mtus == {1438}
    path.limit = 1400
    assert path.run(60.0) == 1338


def test_path_below_the_minimum_is_not_verified() -> None:
    path = Path(limit=500)
    assert path.run(9.0) == MIN_MTU and not path.link.path.verified
    path.limit = 1500
    assert path.run(SLOW_HEARTBEAT_S) == 1438 and path.link.path.verified


def test_fragments_are_tested_again_when_the_path_shrinks() -> None:
    path = Path()
    path.run(1.0)
    path.link.control(Control.FRAGMENTED, b"", path.now)
    path.limit = 1400
    path.run(15.0)
    assert not path.link.fragments_pass
