"""The choice between plain ESP and ESP in UDP: two forwarders with a virtual clock, kernel and network."""

import heapq
import itertools
import logging
from collections import Counter
from collections.abc import Callable
from concurrent.futures import Future
from dataclasses import dataclass, field
from random import Random
from types import SimpleNamespace
from unittest.mock import Mock

import pytest

from fastdp import esp, udp
from fastdp.codec import ControlTag
from fastdp.datapath import _resolve_link
from fastdp.diagnostics import _describe_esp
from fastdp.esp_link import MAX_WAITING_STEPS
from fastdp.esp_session import EspSession, IpsecError, TrafficSelector
from fastdp.esp_trials import ESP_RETURN_S
from fastdp.forwarder import HEALTH_FEATURE, FastForwarder
from fastdp.kernel_thread import KernelThread
from fastdp.maps import KernelPathKind, KernelRoute, LinkCounters
from fastdp.timing import TIMING
from linux.netlink.xfrm import XfrmState
from weave_py.router.links.problems.paths import find_blocked_esp
from weave_py.shared.runtime.check import CheckedHost

PLAIN, IN_UDP = "plain", "in UDP"
DELAY_S = 0.01


@dataclass
class Call:
    run: Callable[[], None]

    def cancel(self) -> None:
        self.run = lambda: None


class Clock:
    def __init__(self) -> None:
        self.now = 0.0
        self._calls: list[tuple[float, int, Call]] = []
        self._order = itertools.count()

    def time(self) -> float:
        return self.now

    def call_at(self, when: float, callback: Callable[[], None]) -> Call:
        heapq.heappush(self._calls, (when, next(self._order), call := Call(callback)))
        return call

    def call_soon_threadsafe(self, callback: Callable[[], None]) -> None:
        self.call_at(self.now, callback)

    def advance(self, seconds: float) -> None:
        end = self.now + seconds
        while self._calls and self._calls[0][0] <= end:
            when, _, call = heapq.heappop(self._calls)
            self.now = max(self.now, when)
            call.run()
        self.now = end


class Executor:
    """Runs the steps of a `KernelThread` a millisecond later, or when it no longer hangs."""

    def __init__(self, clock: Clock) -> None:
        self.hangs = False
        self._clock, self._steps = clock, []

    def submit(self, step: Callable[[], object]) -> Future:
        self._steps.append((step, future := Future()))
        self._clock.call_at(self._clock.now + 0.001, self._run_steps)
        return future

    def _run_steps(self) -> None:
        if self.hangs:
            self._clock.call_at(self._clock.now + 0.1, self._run_steps)
        while self._steps and not self.hangs:
            step, future = self._steps.pop(0)
            try:
                future.set_result(step())
            except Exception as error:
                future.set_exception(error)


@dataclass
class Kernel:
    """The associations of one host, in place of `Xfrm`."""

    states: dict[tuple[str, int], tuple[XfrmState, bytes]] = field(default_factory=dict)
    serials: itertools.count = field(default_factory=itertools.count)

    def allocate_spi(self, source: str, target: str, reqid: int, spis: range) -> int:
        return spis[next(self.serials)]

    def add_sa(self, state: XfrmState, key: bytes) -> None:
        self.states[state.target, state.spi] = state, key

    update_sa = add_sa

    def get_sa(self, state: XfrmState) -> XfrmState:
        return self.states[state.target, state.spi][0]

    def delete_sa(self, state: XfrmState) -> None:
        del self.states[state.target, state.spi]

    def set_policy(self, policy: object) -> None:
        pass


class Host:
    """A forwarder and all that surrounds it. `blocked`, `loss` and `path_mtu` apply to the packets that it receives."""

    name, mtu, log = "fastdp", 1376, logging.getLogger("test.esp")
    has_link_mtus = False
    peer: Host

    def __init__(self, clock: Clock, number: int, *, supports_udp: bool) -> None:
        self.loop, self.ourself, self.xfrm = clock, number, Kernel()
        self.kernel_thread, self.sink = KernelThread(clock), Mock()
        self.executor = self.kernel_thread._executor = Executor(clock)
        self.blocked: set[str] = set()
        self.loss, self.path_mtu, self.rng = 0.0, 1500, Random(number)
        # Control messages for this host wait here while the path is down.
        self.backlog: list[tuple[int, bytes]] | None = None
        # The path MTU as far as the kernel knows it.
        self.known_mtu = 1500
        self.receiver_problem = ""
        self.sent_tags: Counter[int] = Counter()
        self.lost_heartbeats = self.outbound_spi = 0
        local, remote = f"10.0.0.{number}", f"10.0.0.{3 - number}"
        self.session = EspSession(
            self, TrafficSelector(local, remote, 6784), bytes(32), bytes(32), number, 3 - number, supports_udp
        )
        self.params = SimpleNamespace(
            remote=3 - number,
            remote_nickname="peer",
            local_address=(local, 1),
            remote_address=(remote, 6783),
            connection_uid=7,
            outbound=number == 1,
            is_weave_net=True,
            features={HEALTH_FEATURE: "1"},
        )

    def start(self) -> None:
        self.link_ports: set[int] = set()
        self.forwarder = FastForwarder(self, self.params, self, KernelRoute(KernelPathKind.FAST), self.session)
        self.forwarder.confirm()

    def transmit(self, spi: int, payload: bytes) -> None:
        state, key = self.xfrm.states[self.session.selector.remote, spi]
        self.loop.call_at(self.loop.now + DELAY_S, lambda: self.peer.receive(state, key, payload))

    def receive(self, sent: XfrmState, key: bytes, payload: bytes) -> None:
        size = 20 + 8 + len(payload) + esp.packet_overhead(self.mtu) + (8 if sent.udp_port else 0)
        state, own_key = self.xfrm.states.get((sent.target, sent.spi), (None, None))
        is_heartbeat = payload[0] == 0x08
        is_filtered = (IN_UDP if sent.udp_port else PLAIN) in self.blocked or size > self.path_mtu
        if is_filtered or self.rng.random() < self.loss or own_key != key or state.udp_port != sent.udp_port:
            self.lost_heartbeats += is_heartbeat
            return
        self.xfrm.add_sa(state._replace(packets=state.packets + 1), key)
        if is_heartbeat:
            self.forwarder.on_heartbeat(payload[8:])

    def cut(self) -> None:
        self.blocked, self.backlog = {PLAIN, IN_UDP}, []

    def heal(self) -> None:
        backlog, self.blocked, self.backlog = self.backlog, set(), None
        for message in backlog:
            self.forwarder.on_control_message(*message)

    # --- in place of the connection ---

    def send_control(self, tag: int, payload: bytes) -> None:
        self.sent_tags[tag] += 1
        if self.peer.backlog is not None:
            self.peer.backlog.append((tag, payload))
        else:
            self.loop.call_at(self.loop.now + DELAY_S, lambda: self.peer.forwarder.on_control_message(tag, payload))

    def on_failed(self, error: Exception) -> None:
        raise error

    # --- in place of `Ipsec` ---

    lifetime = 0

    def ensure_receiver(self, local: str) -> None:
        if self.receiver_problem:
            raise IpsecError(self.receiver_problem)

    def set_outbound_spi(self, session: EspSession, spi: int) -> None:
        self.outbound_spi = spi

    def after_linger(self, remove: Callable[[], None]) -> None:
        self.loop.call_at(self.loop.now + TIMING.grace, remove)

    # --- in place of the data path ---

    def choose_port(self, params: object) -> int:
        return 6784

    def short_id(self, name: int) -> int:
        return name

    def register(self, forwarder: FastForwarder) -> int:
        return 0

    def read_link_counters(self, index: int) -> LinkCounters:
        return LinkCounters()

    def ignore(self, *arguments: object) -> None:
        pass

    on_established = on_health_changed = add_session = end_session = unregister = ignore
    serves = open_port = send_by_device = is_device_blocked = set_link_mtu = on_unannounced_mtu = ignore


@dataclass
class Socket:
    host: Host
    spi: int | None

    def send(self, payload: bytes) -> None:
        self.host.transmit(self.spi or self.host.outbound_spi, payload)

    def sendmsg(self, buffers: list[bytes], ancillary: object) -> None:
        self.send(buffers[0])

    def __enter__(self) -> Socket:
        return self

    def close(self, *error: object) -> None:
        pass

    __exit__ = close


class Pair:
    def __init__(self, monkeypatch: pytest.MonkeyPatch) -> None:
        self._monkeypatch = monkeypatch
        self.clock = Clock()
        self.hosts = self.one, self.two = [Host(self.clock, number, supports_udp=True) for number in (1, 2)]
        self.one.peer, self.two.peer = self.two, self.one

    def start(self, seconds: float) -> None:
        def connect_socket(local: str, remote: str, port: int, policy: XfrmState | None = None) -> Socket:
            return Socket(self.hosts[int(local[-1]) - 1], policy and policy.spi)

        self._monkeypatch.setattr(udp, "connect_socket", connect_socket)
        self._monkeypatch.setattr(udp, "refresh_route", lambda sock: None)
        self._monkeypatch.setattr(udp, "read_path_mtu", lambda sock: sock.host.known_mtu - esp.packet_overhead(1376))
        for host in self.hosts:
            host.start()
        self.clock.advance(seconds)

    def list_encapsulations(self) -> list[str]:
        """Return how each host receives, after checking that the link works and that its ends agree."""
        for host in self.hosts:
            assert host.forwarder.reason == "" and host.session.receives_in_udp == host.peer.session.sends_in_udp
        return [IN_UDP if host.session.receives_in_udp else PLAIN for host in self.hosts]

    def count_health_changes(self) -> int:
        return sum(host.forwarder.link.health_changes for host in self.hosts)


@pytest.fixture
def pair(monkeypatch: pytest.MonkeyPatch) -> Pair:
    return Pair(monkeypatch)


def test_mtu_fault_ends_while_the_socket_has_no_route(pair: Pair, monkeypatch: pytest.MonkeyPatch) -> None:
    def fail(sock: Socket) -> int:
        raise OSError("not connected")

    pair.start(3)
    assert pair.one.forwarder.link.on_too_long(1400)
    monkeypatch.setattr(udp, "read_path_mtu", fail)
    pair.clock.advance(10)
    assert pair.one.forwarder.reason == ""


def test_session_knows_whether_its_link_works(pair: Pair) -> None:
    pair.start(3)
    assert pair.one.session.link_works()
    pair.one.forwarder.stop()
    assert not pair.one.session.link_works()


def stall(host: Host) -> None:
    host.executor.hangs = True
    host.register, host.on_failed, host.transmit = Mock(return_value=0), Mock(), Mock(wraps=host.transmit)


@pytest.mark.parametrize("is_served", [False, True], ids=["new host", "retained host"])
def test_link_carries_nothing_until_cleartext_is_blocked(pair: Pair, is_served: bool) -> None:
    stall(pair.one)
    pair.one.serves = lambda forwarder: is_served
    pair.start(2)
    forwarder = pair.one.forwarder
    forwarder.send_probe_frame(bytes(60))
    assert pair.one.register.called == is_served and not (pair.one.transmit.called or pair.one.xfrm.states)
    assert _resolve_link(forwarder) is None and not forwarder.accepts(1, 2)
    pair.one.executor.hangs = False
    pair.clock.advance(2)
    assert pair.list_encapsulations() == [PLAIN, PLAIN] and pair.one.sink.rewrite_tables.called
    assert _resolve_link(forwarder) and forwarder.accepts(1, 2) and pair.one.register.call_count == 1
    assert pair.two.sent_tags[ControlTag.INIT_SA_REMOTE] == 1, "the key that arrived early is used"


def test_link_that_stops_while_the_kernel_hangs_never_starts(pair: Pair) -> None:
    stall(pair.one)
    pair.start(1)
    pair.one.forwarder.stop()
    pair.one.executor.hangs = False
    pair.clock.advance(1)
    assert not (pair.one.register.called or pair.one.on_failed.called or pair.one.sent_tags)


def test_link_whose_rules_are_refused_fails_without_a_key(pair: Pair) -> None:
    stall(pair.one)
    pair.one.add_session = Mock(side_effect=IpsecError("no memory"))
    pair.start(1)
    pair.one.executor.hangs = False
    pair.clock.advance(1)
    assert str(pair.one.on_failed.call_args_list[0].args[0]) == "no memory"
    assert not (pair.one.register.called or pair.one.xfrm.states)


@pytest.mark.parametrize("blocked", [set(), {PLAIN}], ids=["key", "key of a trial"])
def test_key_that_a_new_session_key_has_overtaken_is_not_sent(pair: Pair, blocked: set[str]) -> None:
    pair.start(10)
    pair.one.executor.hangs, pair.one.blocked = True, blocked
    pair.one.forwarder.rekey()
    pair.clock.advance(3.5)
    pair.two.session.peer_key = b"n" * 32
    pair.one.forwarder.accept_new_key(b"n" * 32)
    pair.one.sent_tags.clear()
    pair.one.executor.hangs = False
    pair.clock.advance(0.1)
    assert pair.one.sent_tags[ControlTag.INIT_SA_REMOTE] == 1
    pair.clock.advance(5)
    assert pair.list_encapsulations() == [IN_UDP if blocked else PLAIN, PLAIN]


def test_flood_of_keys_ends_the_link_instead_of_growing_the_queue(pair: Pair) -> None:
    pair.start(3)
    stall(pair.one)
    for _ in range(MAX_WAITING_STEPS + 1):
        assert not pair.one.on_failed.called
        pair.one.forwarder.on_control_message(ControlTag.INIT_SA_REMOTE, bytes(64))
    assert pair.one.on_failed.called


def test_packets_are_counted_anew_under_a_new_session_key(pair: Pair) -> None:
    pair.start(10)
    pair.one.forwarder.count_encrypted_packets()
    pair.clock.advance(1)
    assert pair.one.forwarder.count_encrypted_packets() > 0
    pair.two.session.peer_key = b"n" * 32
    pair.one.forwarder.accept_new_key(b"n" * 32)
    pair.clock.advance(0.005)
    assert pair.one.forwarder.count_encrypted_packets() == 0


def test_working_link_runs_no_trial(pair: Pair) -> None:
    pair.start(300)
    assert pair.list_encapsulations() == [PLAIN, PLAIN] and not pair.one.sent_tags[ControlTag.TRIAL_KEY]


def test_esp_blocked_from_the_start_moves_to_udp_within_three_seconds(pair: Pair) -> None:
    pair.one.blocked = pair.two.blocked = {PLAIN}
    pair.start(3)
    assert pair.list_encapsulations() == [IN_UDP, IN_UDP] and pair.one.forwarder.link.required_mtu == 1468


def test_esp_blocked_later_in_one_direction_moves_only_that_one_and_keeps_the_link(pair: Pair) -> None:
    pair.start(20)
    pair.one.blocked = {PLAIN}
    pair.clock.advance(4)
    assert pair.list_encapsulations() == [IN_UDP, PLAIN]
    assert [host.forwarder.link.required_mtu for host in pair.hosts] == [1460, 1468]
    pair.clock.advance(60)
    assert pair.count_health_changes() == 0


def test_failed_trials_of_plain_esp_and_the_return_to_it_lose_nothing(pair: Pair) -> None:
    pair.one.blocked = {PLAIN}
    pair.start(3)
    pair.one.lost_heartbeats = 0
    pair.clock.advance(600)
    assert pair.list_encapsulations() == [IN_UDP, PLAIN]
    assert pair.one.sent_tags[ControlTag.TRIAL_KEY] <= 2 + 600 / ESP_RETURN_S
    pair.one.blocked = set()
    pair.clock.advance(ESP_RETURN_S + 1)
    assert pair.list_encapsulations() == [PLAIN, PLAIN] and pair.one.lost_heartbeats == 0
    pair.clock.advance(TIMING.grace)
    assert [len(host.xfrm.states) for host in pair.hosts] == [2, 2], "no key of a trial or of UDP is left"


def test_rekeying_keeps_the_encapsulation(pair: Pair) -> None:
    pair.one.blocked = {PLAIN}
    pair.start(10)
    before, pair.one.lost_heartbeats = pair.two.outbound_spi, 0
    pair.two.session.peer_key = b"n" * 32
    pair.one.forwarder.accept_new_key(b"n" * 32)
    pair.clock.advance(10)
    assert pair.two.outbound_spi != before and pair.one.lost_heartbeats == 0
    assert pair.list_encapsulations() == [IN_UDP, PLAIN]


def test_link_in_udp_returns_to_plain_esp_when_udp_is_blocked_instead(pair: Pair) -> None:
    pair.one.blocked = {PLAIN}
    pair.start(10)
    pair.one.blocked = {IN_UDP}
    pair.clock.advance(4)
    assert pair.list_encapsulations() == [PLAIN, PLAIN] and pair.count_health_changes() == 0


@pytest.mark.parametrize(("blocked", "path_mtu"), [({PLAIN, IN_UDP}, 1500), ({PLAIN}, 1467)])
def test_reason_names_both_encapsulations_until_one_works(pair: Pair, blocked: set[str], path_mtu: int) -> None:
    pair.one.blocked, pair.one.path_mtu = blocked, path_mtu
    pair.start(3)
    for _ in range(200):
        assert pair.one.forwarder.reason == (
            "nothing is received by ESP, IP protocol 50, or by ESP in UDP on port 6784: "
            "are both blocked, or the path MTU < 1468?"
        )
        pair.clock.advance(0.2)
    assert not pair.one.session.receives_in_udp
    pair.one.blocked, pair.one.path_mtu = {PLAIN}, 1468
    pair.clock.advance(12)
    assert pair.list_encapsulations() == [IN_UDP, PLAIN]


def test_reason_and_doctor_name_the_mtu_that_esp_in_udp_needs(pair: Pair) -> None:
    pair.one.blocked, pair.one.path_mtu, pair.one.known_mtu = {PLAIN}, 1460, 1460
    pair.start(20)
    assert pair.one.forwarder.reason.endswith("ESP in UDP does not fit the path: it needs --mtu 1368")
    link = {"Address": "10.0.0.2", "ESP": _describe_esp(pair.one.forwarder, pair.one.session.read_associations())}
    assert link["ESP"]["Blocked"]
    (finding,) = find_blocked_esp(CheckedHost({"Router": {"Fastdp": {"Links": [link]}}}))
    assert "blocked from 10.0.0.2" in finding.what and finding.remedy.endswith("launch all hosts with --mtu 1368")


def test_path_that_is_down_is_reported_as_such_and_keeps_plain_esp(pair: Pair) -> None:
    pair.start(10)
    for host in pair.hosts:
        host.cut()
    pair.clock.advance(40)
    assert pair.one.forwarder.reason == "nothing is received, not even on the control connection: is the path down?"
    assert pair.one.sent_tags[ControlTag.TRIAL_KEY] == 1
    for host in pair.hosts:
        host.heal()
    pair.clock.advance(6)
    assert pair.list_encapsulations() == [PLAIN, PLAIN]


def test_heartbeats_that_return_during_the_trial_of_udp_keep_plain_esp(pair: Pair) -> None:
    pair.start(10)
    pair.one.blocked = {PLAIN}
    while pair.one.sent_tags[ControlTag.TRIAL_KEY] < 2:
        pair.clock.advance(DELAY_S)
    pair.one.forwarder.on_probe_reply()
    pair.one.blocked = set()
    pair.clock.advance(5)
    assert pair.list_encapsulations() == [PLAIN, PLAIN]


def test_lossy_path_ends_on_plain_esp_without_a_hold(pair: Pair) -> None:
    pair.one.loss = 0.3
    pair.start(600)
    pair.one.loss = 0.0
    pair.clock.advance(ESP_RETURN_S + 1)
    assert pair.list_encapsulations() == [PLAIN, PLAIN] and pair.count_health_changes() == 0


def test_host_without_a_socket_for_udp_gives_the_reason(pair: Pair) -> None:
    pair.one.blocked, pair.one.receiver_problem = {PLAIN}, "no free port"
    pair.start(20)
    assert pair.one.forwarder.reason.endswith("IP protocol 50, and ESP in UDP cannot be tried: no free port")


def test_peer_without_the_feature_gets_no_trial(pair: Pair) -> None:
    for host in pair.hosts:
        host.session.supports_udp, host.blocked = False, {PLAIN}
    pair.start(60)
    assert set(pair.one.sent_tags) == {ControlTag.INIT_SA_REMOTE, ControlTag.HEALTH}
    assert pair.one.forwarder.reason.startswith("nothing is received by ESP, IP protocol 50: is it blocked")


def test_malformed_and_unsolicited_messages_of_trials_change_nothing(pair: Pair) -> None:
    pair.start(10)
    pair.one.forwarder.on_control_message(ControlTag.TRIAL_KEY, b"short")
    pair.one.forwarder.on_control_message(ControlTag.TRIAL_SENT, b"")
    pair.clock.advance(10)
    assert pair.list_encapsulations() == [PLAIN, PLAIN] and pair.one.sent_tags[ControlTag.TRIAL_SENT] == 1


def test_stopped_link_runs_no_trial(pair: Pair) -> None:
    pair.start(10)
    pair.one.forwarder.stop()
    pair.clock.advance(60)
    assert not pair.one.sent_tags[ControlTag.TRIAL_KEY]


@pytest.mark.parametrize("known_mtu", [1500, 9000], ids=["ICMP", "black hole"])
@pytest.mark.parametrize("way", [PLAIN, IN_UDP])
def test_jumbo_link_works_on_a_narrow_path_and_widens_with_it(pair: Pair, known_mtu: int, way: str) -> None:
    for host in pair.hosts:
        host.mtu, host.has_link_mtus, host.known_mtu, host.blocked = 8908, True, known_mtu, {PLAIN} - {way}
        host.params.is_weave_net = False
        host.params.features |= {"BridgeMTU": "8908"}
    pair.start(60)
    assert pair.list_encapsulations() == [way, way]
    assert [host.forwarder.attrs()["mtu"] for host in pair.hosts] == [1376, 1376]
    for host in pair.hosts:
        host.path_mtu = host.known_mtu = 9000
    pair.clock.advance(2 * TIMING.heartbeat)
    assert [host.forwarder.attrs()["mtu"] for host in pair.hosts] == [8908, 8908]
