"""The state machine of a fast link, with a virtual clock."""

from random import Random
from unittest.mock import Mock

import pytest

from fastdp.codec import ControlTag, HoldCause, encode_heartbeat
from fastdp.link import FastLink
from fastdp.timing import TIMING

# A repeated report of reception, which requests a heartbeat.
REQUEST = (ControlTag.HEALTH, b"\1")
UID = 0x10EB717196F92EFB
MTU = 1376


class Side:
    """One end of a link, with the effects that it has requested."""

    def __init__(self, *, weave_py: bool, esp: int | None = None) -> None:
        self.link = FastLink(self, UID, MTU, weave_py=weave_py, port=6784, esp_overhead=esp)
        self.events: list[object] = []
        self.heartbeats = 0
        self.now = 0.0
        self.limit: int | None = None
        self.route_mtu = 1500
        self.reported: bool | None = None

    def send_heartbeat(self, receiving: bool | None) -> int | None:
        self.heartbeats += 1
        self.reported = receiving
        return self.limit

    def send_control(self, tag: int, payload: bytes) -> None:
        self.events.append((tag, payload))

    def apply_mtu(self, mtu: int) -> None:
        assert mtu == MTU

    def on_established(self) -> None:
        self.events.append("established")

    def on_health_changed(self, health: bool) -> None:
        self.events.append(health)

    def read_path_mtu(self) -> int | None:
        return self.route_mtu

    def flush_path_mtu(self) -> None:
        self.events.append("fits again")

    def rekey(self) -> None:
        self.events.append("new key")

    def until(self, when: float) -> None:
        while (at := self.link.next_timer()) is not None and at <= when:
            self.now = at
            self.link.tick(at)
        self.now = when

    def receive(self, receiving: bool | None = None) -> None:
        self.link.on_heartbeat(encode_heartbeat(UID, MTU, receiving), self.now)

    def establish(self) -> None:
        self.link.confirm(self.now)
        self.receive()
        self.link.on_control(ControlTag.HEARTBEAT_ACK, b"", self.now)
        self.events.clear()
        self.heartbeats = 0


@pytest.fixture(params=[False, True], ids=["2.8", "weave_py"])
def side(request: pytest.FixtureRequest) -> Side:
    return Side(weave_py=request.param)


def test_link_is_established_by_a_heartbeat_and_an_acknowledgement(side: Side) -> None:
    side.link.confirm(0.0)
    side.until(1.6)
    assert side.heartbeats == 4, "at once, then every half a second"
    side.receive()
    side.receive()
    assert side.events == [(ControlTag.HEARTBEAT_ACK, b"")], "acknowledged once"
    side.link.on_control(ControlTag.HEARTBEAT_ACK, b"", side.now)
    side.link.on_control(ControlTag.HEARTBEAT_ACK, b"", side.now)
    assert side.events[1:] == ["established"] and side.link.reason == ""


def test_acknowledgement_without_a_received_heartbeat_establishes_nothing(side: Side) -> None:
    side.link.confirm(0.0)
    side.link.on_control(ControlTag.HEARTBEAT_ACK, b"", 0.1)
    side.until(5.0)
    assert not side.link.established and side.events == []
    side.receive()
    assert side.events == [(ControlTag.HEARTBEAT_ACK, b""), "established"]


@pytest.mark.parametrize("seconds", [11.0, 12.0, 30.0, 60.0, 120.0])
def test_suspended_router_does_not_declare_its_peer_silent(side: Side, seconds: float) -> None:
    side.establish()
    side.now = seconds
    side.link.tick(side.now)
    side.until(seconds + 1.0)
    side.receive()
    side.until(seconds + 6.0)
    assert side.link.health_changes == 0


def test_suspended_router_detects_a_peer_that_stays_silent(side: Side) -> None:
    side.establish()
    side.link.tick(120.0)
    side.until(135.0)
    assert "nothing is received" in side.link.reason


def test_answered_kernel_probes_keep_a_link_to_a_suspended_peer() -> None:
    side = Side(weave_py=True)
    side.establish()
    assert not side.link.is_overdue(2.5)
    for second in range(4, 60):
        side.until(second)
        assert side.link.is_overdue(second)
        side.link.on_probe_reply(second)
    assert side.link.health_changes == 0
    side.until(80.0)
    side.link.on_control(ControlTag.HEALTH, b"\0", 80.0)
    assert side.link.reason
    side.link.on_probe_reply(80.0)
    assert not side.link.reason
    side.receive()
    assert not side.link.is_overdue(81.0)


def test_heartbeat_before_confirm_is_ignored(side: Side) -> None:
    assert not side.link.on_heartbeat(encode_heartbeat(UID, MTU), 0.0)
    assert side.events == []


@pytest.mark.parametrize(
    "frame", [encode_heartbeat(UID + 1, MTU), encode_heartbeat(UID, MTU)[:-1], bytes(23), b"\1" + bytes(40)]
)
def test_foreign_or_truncated_heartbeat_is_ignored(side: Side, frame: bytes) -> None:
    side.link.confirm(0.0)
    assert not side.link.on_heartbeat(frame, 0.0) and side.events == []


def test_unknown_control_messages_are_ignored(side: Side) -> None:
    side.establish()
    for tag, payload in ((1, bytes(64)), (9, b"x"), (ControlTag.HEALTH, b"")):
        side.link.on_control(tag, payload, 1.0)
    assert side.events == []


def test_link_to_weave_net_is_held_after_a_minute_and_released_by_one_heartbeat() -> None:
    side = Side(weave_py=False)
    side.establish()
    side.until(59.9)
    assert side.events == [] and side.heartbeats == 5
    side.until(60.1)
    assert side.events == [False] and "nothing is received on UDP port 6784" in side.link.reason
    side.until(70.0)
    side.receive()
    assert side.events == [False, True], "its first heartbeat heals"


def test_link_to_weave_py_is_held_after_the_hold_time_and_released_by_two_heartbeats() -> None:
    side = Side(weave_py=True)
    side.establish()
    side.until(TIMING.hold_time / 2 - 0.1)
    assert side.events == []
    side.until(TIMING.hold_time + 0.1)
    assert side.events == [REQUEST] * 6 + [(ControlTag.HEALTH, b"\0"), False]
    side.events = side.events[6:]
    side.until(20.0)
    side.receive()
    assert len(side.events) == 2, "one heartbeat is chance"
    side.until(22.0)
    side.receive()
    assert side.events[2:] == [(ControlTag.HEALTH, b"\1"), True]


def test_heartbeat_requests_are_answered_with_a_rate_limit() -> None:
    side = Side(weave_py=True)
    side.establish()
    side.until(2.6)
    assert side.heartbeats == 1
    for _ in range(5):
        side.link.on_control(*REQUEST, 2.6)
        side.until(2.7)
    assert side.heartbeats == 2, "at once, but not as often as the peer requests"


def test_link_is_held_while_the_peer_reports_no_reception() -> None:
    side = Side(weave_py=True)
    side.establish()
    side.link.on_control(ControlTag.HEALTH, b"\0", 1.0)
    assert side.events == [False] and "the peer receives nothing" in side.link.reason
    side.link.on_control(ControlTag.HEALTH, b"\1", 2.0)
    assert side.events == [False, True]


def test_weave_py_routers_recover_by_heartbeats_while_control_messages_are_delayed() -> None:
    """After a fault, TCP backoff may delay the control connection for as long again."""
    one, other = Side(weave_py=True), Side(weave_py=True)
    for side in (one, other):
        side.establish()
        side.until(30.0)
        side.link.on_control(ControlTag.HEALTH, b"\0", 30.0)
        assert side.link.health_changes == 1 and side.reported is False
    for when in (32.0, 34.0, 36.0):
        for side in (one, other):
            side.until(when)
        for side, peer in ((one, other), (other, one)):
            side.receive(peer.reported)
    for side in (one, other):
        assert side.link.reason == "" and side.link.health_changes == 2
        # The delayed report arrives at last, and is out of date.
        side.link.on_control(ControlTag.HEALTH, b"\0", 36.5)
        assert side.link.health_changes == 2
        side.link.on_control(ControlTag.HEALTH, b"\0", 45.0)
        assert side.link.health_changes == 3, "no recent heartbeat contradicts it"


def test_heartbeat_that_reports_no_reception_holds_the_link() -> None:
    side = Side(weave_py=True)
    side.establish()
    side.receive(False)
    assert side.events == [False] and "the peer receives nothing" in side.link.reason
    side.receive(True)
    assert side.events == [False, True]


def test_link_to_weave_net_neither_sends_nor_accepts_health_reports() -> None:
    side = Side(weave_py=False)
    side.establish()
    side.link.on_control(ControlTag.HEALTH, b"\0", 1.0)
    side.until(100.0)
    assert (ControlTag.HEALTH, b"\0") not in side.events and False in side.events
    assert side.reported is None, "its heartbeats have zeros there"


def test_link_is_held_while_the_path_mtu_is_too_small(side: Side) -> None:
    side.establish()
    side.limit = 1400
    side.until(10.1)
    side.receive()
    assert False in side.events and side.link.reason == "path MTU 1400 < 1426"
    side.limit = None
    for when in (12.2, 14.2, 16.2):
        side.until(when)
        side.receive()
    assert side.events.count(True) == 1 and "fits again" in side.events and side.link.reason == ""


def test_link_stays_healthy_with_thirty_percent_loss() -> None:
    rng = Random(4)
    side = Side(weave_py=True)
    side.establish()
    for second in range(1, 3600):
        side.until(float(second))
        sent = second % 2 == 0 or REQUEST in side.events
        side.events.clear()
        if sent and rng.random() > 0.3:
            side.receive()
    assert side.link.health_changes == 0, "an hour with every third heartbeat lost"


def test_ipv6_underlay_needs_twenty_bytes_more() -> None:
    side = Side(weave_py=True)
    assert side.link.required_mtu == 1426
    assert FastLink(side, UID, MTU, weave_py=True, port=6784, v6=True).required_mtu == 1446


@pytest.mark.parametrize("weave_py", [False, True], ids=["2.8", "weave_py"])
def test_encrypted_link_sends_nothing_before_it_has_the_key(weave_py: bool) -> None:
    side = Side(weave_py=weave_py, esp=34)
    side.link.confirm(0.0)
    side.link.on_control(ControlTag.HEARTBEAT_ACK, b"", 0.1)
    side.until(3.0)
    assert side.heartbeats == 0 and side.events == [] and "no key" in side.link.reason
    side.link.on_key_installed(3.0)
    assert side.heartbeats == 1 and side.link.required_mtu == 1460
    side.receive()
    side.link.on_control(ControlTag.HEARTBEAT_ACK, b"", 3.1)
    assert side.events == [(ControlTag.HEARTBEAT_ACK, b""), "established"] and side.link.reason == ""


def test_silent_encrypted_link_to_weave_py_is_rekeyed() -> None:
    side = Side(weave_py=True, esp=34)
    side.link.on_key_installed(0.0)
    side.establish()
    side.until(TIMING.hold_time * 2.5)
    assert side.events == [REQUEST] * 6 + [(ControlTag.HEALTH, b"\0"), False, "new key", "new key"]
    assert "IP protocol 50" in side.link.reason
    side.receive()
    side.until(TIMING.hold_time * 2.5 + 2)
    side.receive()
    side.until(TIMING.hold_time * 3.4)
    assert side.events[10:12] == [(ControlTag.HEALTH, b"\1"), True]


def test_stopped_link_has_no_timer(side: Side) -> None:
    side.establish()
    side.link.stop()
    assert side.link.next_timer() is None


def test_hold_cause_holds_and_releases_both_ends_at_once() -> None:
    """Both ends leave it at once, each with its reason, and come back to it at once."""
    one, other = Side(weave_py=True), Side(weave_py=True)
    for side in (one, other):
        side.establish()
    for cause, healthy in ((HoldCause.MUST_RELAY, False), (HoldCause.NONE, True)):
        one.link.set_hold_cause(cause)
        assert one.events[-1] is healthy
        message = one.events[-2]
        assert isinstance(message, tuple) and message[0] == ControlTag.HEALTH
        other.link.on_control(message[0], message[1], other.now)
        assert other.events == [healthy]
        other.events.clear()
        assert ("relay" in one.link.reason, "relay" in other.link.reason) == (not healthy, not healthy)


def send_next_heartbeat(side: Side, path_mtu: int | None) -> None:
    """Run until the link sends its next heartbeat, which the kernel refuses unless `path_mtu` is None."""
    side.limit, before = path_mtu, side.heartbeats
    while side.heartbeats == before:
        side.until(side.link.next_timer())
        side.receive()


def test_small_route_mtu_holds_the_link_although_heartbeats_pass_and_is_flushed_once(side: Side) -> None:
    side.establish()
    side.route_mtu = 1425
    for _ in range(6):
        send_next_heartbeat(side, None)
        assert side.link.reason == "path MTU 1425 < 1426"
    side.route_mtu = 1426
    send_next_heartbeat(side, None)
    assert side.link.path_mtu is None and side.events.count("fits again") == 1


def test_mtu_fault_ends_only_after_two_consecutive_heartbeats_fit(side: Side) -> None:
    side.establish()
    faults = []
    for path_mtu in (1400, None, 1400, None, None):
        send_next_heartbeat(side, path_mtu)
        faults.append(side.link.path_mtu)
    assert faults == [1400, 1400, 1400, 1400, None]
    assert side.events.count("fits again") == 1 and side.link.health_changes == 2


@pytest.mark.parametrize(("path_mtu", "held"), [(1425, True), (1426, False)])
def test_path_mtu_is_a_fault_only_below_the_required_size(side: Side, path_mtu: int, held: bool) -> None:
    side.establish()
    send_next_heartbeat(side, path_mtu)
    assert bool(side.link.reason) == held


@pytest.mark.parametrize(("gap", "released"), [(5.0, True), (5.25, False)])
def test_two_heartbeats_end_a_silence_only_within_five_seconds(gap: float, released: bool) -> None:
    side = Side(weave_py=True)
    side.establish()
    for when in (20.0, 20.0 + gap):
        side.until(when)
        side.receive()
    assert (side.link.reason == "") == released


@pytest.mark.parametrize(("age", "held"), [(5.0, False), (5.25, True)])
def test_heartbeat_overrules_a_health_report_for_five_seconds(age: float, held: bool) -> None:
    side = Side(weave_py=True)
    side.establish()
    side.receive(True)
    side.link.on_control(ControlTag.HEALTH, b"\0", age)
    assert bool(side.link.reason) == held


def test_only_a_link_to_weave_py_is_overdue_after_three_seconds() -> None:
    weave_py, weave_net = Side(weave_py=True), Side(weave_py=False)
    for side in (weave_py, weave_net):
        side.establish()
    assert [weave_py.link.is_overdue(now) for now in (3.0, 3.25)] == [False, True]
    assert not weave_net.link.is_overdue(50.0)


@pytest.fixture
def slow_side() -> Side:
    """Both ends have sent their last fast heartbeat at 2 s."""
    side = Side(weave_py=True)
    side.establish()
    side.link.set_slow_heartbeats(True)
    side.until(2.0)
    side.receive()
    side.heartbeats = 0
    return side


def test_slow_heartbeats_keep_a_link_without_requests_or_probes(slow_side: Side) -> None:
    for at in range(32, 303, 30):
        slow_side.until(at + 0.5)
        assert not slow_side.link.is_overdue(slow_side.now)
        slow_side.receive()
    assert (slow_side.heartbeats, slow_side.events) == (10, [])


def test_missing_slow_heartbeat_is_requested_before_the_link_is_put_on_hold(slow_side: Side) -> None:
    slow_side.until(41.5)
    assert slow_side.link.works and slow_side.link.is_overdue(41.5) and slow_side.events == [REQUEST] * 6
    slow_side.until(42.5)
    assert not slow_side.link.works


@pytest.mark.parametrize("end", [lambda link: link.set_unanswered(True), lambda link: link.set_slow_heartbeats(False)])
def test_fault_or_withdrawn_offer_ends_slow_heartbeats_at_once(slow_side: Side, end) -> None:
    end(slow_side.link)
    slow_side.until(8.5)
    assert slow_side.heartbeats == 3


@pytest.mark.parametrize(("acknowledged", "heartbeats"), [(False, 2), (True, 1)])
def test_first_heartbeat_is_answered_unless_ours_was_acknowledged(acknowledged: bool, heartbeats: int) -> None:
    effects = Mock(**{"send_heartbeat.return_value": None, "read_path_mtu.return_value": None})
    link = FastLink(effects, UID, MTU, weave_py=False, port=6784, esp_overhead=None)
    link.confirm(0.0)
    link.tick(0.0)
    if acknowledged:
        link.on_control(ControlTag.HEARTBEAT_ACK, b"", 0.001)
    link.on_heartbeat(encode_heartbeat(UID, MTU, None), 0.002)
    link.tick(0.002)
    assert effects.send_heartbeat.call_count == heartbeats


def test_only_the_first_heartbeat_is_answered_at_once() -> None:
    """Otherwise two links whose acknowledgements are delayed would answer each other without a pause."""
    effects = Mock(**{"send_heartbeat.return_value": None, "read_path_mtu.return_value": None})
    link = FastLink(effects, UID, MTU, weave_py=False, port=6784, esp_overhead=None)
    link.confirm(0.0)
    for now in (0.001, 0.002, 0.003):
        link.on_heartbeat(encode_heartbeat(UID, MTU, None), now)
        link.tick(now)
    assert effects.send_heartbeat.call_count == 2, "one on confirmation, and one answer"
